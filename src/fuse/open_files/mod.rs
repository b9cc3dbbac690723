//! Open files: from an open or a create through reading and writing to the close that publishes.

mod audience;
mod clients;
mod close;
mod create;
mod guards;
mod io;
mod lock_files;
pub(super) mod name_locks;
pub(super) mod open;
mod overwrite;
mod pending_close;
pub(super) mod pending_write;
mod publish;
mod reopen;
pub(super) mod retried_lookups;
pub(super) mod stale_retry;
mod sync;
pub(super) mod table;
pub(super) mod transfer;
