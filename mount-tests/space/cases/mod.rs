//! The cases of mount-tests/cases.md about capacity and eviction.

mod capacity;
mod eviction;
mod scale;
