//! Writing values: staging, publication, and edits in place.

pub mod attributes;
pub mod checksum;
pub mod edit;
mod growth;
mod inherit;
pub(super) mod orphaned_writers;
pub mod publish;
mod staged;
mod staged_state;
mod sync;
mod unnamed;
mod write_watch;
pub(super) mod writes;

pub(crate) use staged_state::StagedState;
pub(super) use writes::Writes;
