//! A store that is full, or should not be.

mod accounting;
mod bursts;
mod cases;
pub(crate) mod eviction;
mod finished;
pub(crate) mod full_disk;
mod neighbours;
mod never_evict;
mod pins;
mod quota;
mod redirection;
mod refusals;
mod runaway;
mod ttl;
