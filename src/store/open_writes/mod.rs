//! The table of the values that are being written. The module `writing` fills it, and `space` reads it.

mod growth_history;
mod staged_state;
mod table;

pub(super) use growth_history::Measurement;
pub(super) use staged_state::Claim;
pub(crate) use staged_state::StagedState;
pub(super) use table::{CutOff, Write, Writes};
