//! Open files: from an open or a create through reading and writing to the close that publishes.

mod activity;
mod batch;
mod close;
mod create;
pub(super) mod cut_off;
mod handles;
mod io;
mod link_batch;
pub(super) mod mapped_pages;
mod open;
pub(super) mod opened;
mod overwrite;
mod parts;
pub(super) mod pending_write;
mod progress;
mod read_ahead;
pub(super) mod request;
pub(super) mod retried_lookups;
mod scanner;
mod sync;
pub(super) mod table;
#[cfg(test)]
mod tests;
mod transfer;
mod unnamed;
mod value_file;
mod write_behind;
