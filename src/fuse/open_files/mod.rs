//! `OpenFileTable` owns what is open: inodes, handles, and the parts that were read ahead. The files that are being
//! written, and those that are kept open for a retry, are here too. Nothing here calls a room.

mod activity;
pub(super) mod batch;
pub(super) mod mapped_pages;
pub(super) mod opened;
pub(super) mod parts;
pub(super) mod pending_write;
pub(super) mod progress;
pub(super) mod request;
pub(super) mod retried_lookups;
pub(super) mod table;
pub(super) mod value_file;
