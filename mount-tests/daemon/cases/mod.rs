//! The cases of mount-tests/cases.md about the daemon and its control file.

mod control;
mod lifecycle;
