//! A store that is full, or should not be.

pub(crate) mod eviction;
pub(crate) mod full_disk;
mod never_evict;
mod quota;
mod runaway;
mod ttl;
