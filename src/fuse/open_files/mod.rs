//! `OpenFileTable` owns what is open: inodes, handles, and the data that was read ahead. This folder also has the files
//! that are being written, and those that are kept open until the kernel retries an open. It calls no other component.

mod activity;
pub(super) mod batch;
pub(super) mod mapped_pages;
pub(super) mod opened;
pub(super) mod parts;
pub(super) mod pending_write;
pub(super) mod progress;
pub(super) mod request;
pub(super) mod table;
pub(super) mod value_file;
