//! Open files: from an open or a create through reading and writing to the close that publishes.

mod close;
pub(super) mod create;
pub(super) mod cut_off;
pub(super) mod deferred;
mod ending;
mod guards;
mod handles;
mod io;
mod link_batch;
pub(super) mod mapped_pages;
mod open;
mod overwrite;
mod parts;
mod pending_close;
pub(super) mod pending_write;
mod progress;
mod publish;
mod read_ahead;
pub(super) mod request;
pub(super) mod retried_lookups;
mod scanner;
mod stale_retry;
mod sync;
pub(super) mod table;
mod transfer;
mod unnamed;
mod write_behind;
