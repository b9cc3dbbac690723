//! Writing values: staging, publication, and edits in place.

pub mod attributes;
pub mod checksum;
pub mod edit;
mod growth;
mod inherit;
pub mod publish;
mod staged;
mod sync;
mod unnamed;
mod write_watch;
