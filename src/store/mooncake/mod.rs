//! Reads and attaches Mooncake's storage directories, whether they hold a file per key or buckets (files of many values).
//! The files per key lie in a subdirectory, which Mooncake calls the *fsdir*.
//!
//! An attached directory is served in place. Its keys move into records of the store as they are rewritten, and
//! removals clear the directory too. The location of an attached value can be computed from its key (`Tree::find`),
//! so the daemon keeps only the value's node in memory, plus a digest and a position if the value is in a bucket. Reads
//! go through the daemon, because the value is only part of a file, which passthrough cannot serve. Once a value has
//! been copied into the store (migrated), handles that were already open read the new record.
//!
//! No checkpoint is written or loaded while a directory is attached, because changes to the directory cannot
//! be detected.
//!
//! An outdated value never reappears, because of the order of deletions. A *shadow* is a legacy file hidden by a newer
//! record of its key. The record is made visible before its shadow is deleted. The shadow is deleted before the record
//! is unlinked; if the shadow cannot be deleted, the operation fails. If one key has several legacy files, the file
//! that takes precedence is deleted last.

pub(crate) mod attach;
pub(super) mod attached;
mod clear;
mod deferred;
pub(crate) mod entry;
mod packs;
mod recognise;
mod staging;
mod take_out;
pub(crate) mod tenant_map;
pub mod tree;
mod unlink;
