//! Mooncake's formats on disk, byte for byte: a record's path, the content of its file, and its tenant and key.
//!
//! Mooncake has three backends. One keeps a file for each key (`place`, `record`). Two keep many values in a file, each
//! after its key: in buckets with an index each (`bucket`), or in one pool (`pool`).
//!
//! Released versions of Mooncake wrote these formats, so they never change. Two keys can share a legacy path, so only the
//! *storage key* (tenant and key) inside a file tells whose record it is. Nothing here opens, renames or deletes a file. A
//! damaged record yields a [`Malformed`], and only a failed read yields an I/O error.

mod backend;
pub mod bucket;
mod encode;
mod fields;
mod malformed;
mod packed;
mod place;
pub mod pool;
mod record;
mod storage_key;
#[cfg(test)]
mod tests;
mod wire;

pub use backend::{Pack, Part};
pub use encode::head;
pub use fields::Span;
pub use malformed::Malformed;
pub use packed::{Packed, Place};
pub use place::{FSDIR, LegacyPath, STAGING, canonical_path, fits, path};
#[cfg(any(test, feature = "fuzzing"))]
pub use record::locate_bytes;
pub use record::{Record, locate};
pub use storage_key::{StorageKey, Unowned};
