//! A value from its staged file to its record, and changes in place.

pub mod attributes;
pub mod checksum;
pub mod edit;
mod inherit;
pub(super) mod orphaned_writers;
pub mod publish;
mod staged_state;
mod write_watch;
mod writes;

pub(crate) use staged_state::StagedState;
pub(super) use writes::Writes;
