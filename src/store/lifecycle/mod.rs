//! DOC

pub(super) mod opening;
mod running;
