//! The table of the values that are being written. `writing` fills it, and `metering` and `write_watch` read it.

mod growth_history;
mod staged_state;
mod table;

pub(in crate::store) use growth_history::FileSizeSample;
pub(in crate::store) use staged_state::PublicationClaim;
pub(crate) use staged_state::StagedState;
pub(in crate::store) use table::{DisableDescriptorsCallback, OpenWriteTable, ValueBeingWritten};
