//! The table of the values that are being written. The writer fills it, and the meter and the write watch read it.

mod growth_history;
mod staged_state;
mod table;

pub(in crate::store) use growth_history::FileSizeSample;
pub(in crate::store) use staged_state::PublicationClaim;
pub(crate) use staged_state::StagedState;
pub(crate) use table::DescriptorDisablingMethod;
pub(in crate::store) use table::{DisableDescriptorsCallback, OpenWriteTable, ValueBeingWritten};
