//! Open files: from an open or a create through reading and writing to the close that publishes.

mod activity;
pub(super) mod batch;
mod create;
mod handles;
pub(super) mod mapped_pages;
mod open;
pub(super) mod opened;
mod overwrite;
pub(super) mod parts;
pub(super) mod pending_write;
pub(super) mod progress;
pub(super) mod request;
pub(super) mod retried_lookups;
mod scanner;
pub(super) mod table;
#[cfg(test)]
mod tests;
mod unnamed;
pub(super) mod value_file;
