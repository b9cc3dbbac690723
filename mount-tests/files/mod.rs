//! What programs do with one key: names, writing, reading, locks, attributes.

mod access;
mod by_key;
mod cases;
mod checksum;
mod early_names;
mod inplace;
mod last_close;
#[cfg(feature = "failpoints")]
mod lasting_locks;
#[cfg(feature = "failpoints")]
mod late_listings;
mod layered;
mod listings;
mod locks;
mod lost_data;
mod names;
mod other_programs;
mod overwrite;
mod own_value;
mod plain;
mod pools;
mod posix;
mod publish;
mod renamed_directories;
mod shared_locks;
pub mod temporary;
mod together;
mod unnamed;
mod unpublished;
mod xattrs;
