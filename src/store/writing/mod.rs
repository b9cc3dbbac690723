//! Writing values: staging, publication, and edits in place.

pub mod attributes;
pub mod edit;
mod growth;
mod inherit;
pub mod publish;
mod staged;
mod sync;
mod unnamed;
mod write_watch;

pub use crate::store::disk::checksum;
