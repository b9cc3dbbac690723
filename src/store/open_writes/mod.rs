//! The table of the values that are being written. `writing` fills it, and `metering` and `write_watch` read it.

mod growth_history;
mod staged_state;
mod table;

pub(super) use growth_history::FileSizeSample;
pub(super) use staged_state::PublicationClaim;
pub(crate) use staged_state::StagedState;
pub(super) use table::{DisableDescriptorsCallback, OpenWriteTable, ValueBeingWritten};
