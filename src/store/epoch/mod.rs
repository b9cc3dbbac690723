//! A tenant's state under one epoch: its directories, its fence, the evidence of its ownership, and a directory rename
//! that is under way.

pub(super) mod evidence;
pub mod fence;
pub mod home;
pub mod relocation;
