//! A tenant's state under one epoch: its directories, the fence that blocks its mutations during a removal, the checksums
//! over its proven records, and a directory rename that is under way.

pub(in crate::store) mod evidence;
pub mod fence;
pub mod relocation;
pub mod tenant_epoch;
