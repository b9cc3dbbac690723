//! The system calls that the store makes, each below one directory descriptor.
//!
//! Every path is resolved with openat2 (beneath the directory, no symbolic links, no other mount), so a link that somebody
//! plants in the store leads nowhere. This module does not depend on the format of records.

pub mod access;
pub mod acl;
pub(crate) mod backing;
mod below;
pub(crate) mod block_progress;
pub(crate) mod calling_thread;
pub(crate) mod descriptor_shares;
pub mod device;
mod dir;
pub(crate) mod direct;
mod failed;
mod file;
pub(crate) mod file_locks;
pub mod fusermount;
mod handle;
pub(crate) mod idmap;
mod immutable;
mod in_place;
pub(crate) mod inheritance;
pub mod kernel;
mod lease;
pub(crate) mod lending;
pub(crate) mod memory;
pub(crate) mod mountinfo;
pub(crate) mod mounts;
pub mod name_service;
pub mod namespace;
pub(crate) mod notify;
pub(crate) mod other_process;
mod owner;
pub(crate) mod privileges;
pub mod process;
mod quota;
mod ranges;
mod reopen;
pub(crate) mod shared_words;
mod spare;
mod speculation;
mod superblock;
mod thread_status;
mod waited;
mod write_out;

pub use below::Below;
pub use dir::{Dir, DirEntry, EntryType, OpenFor, RenameHow};
pub use file::{
    Attr, FsSpace, Hole, SetTime, Timespec, XattrMode, born, chmod, chown, copy_range, fallocate,
    lock_exclusive, memory_file, seek_hole, set_times, stat, stat_unsettled, sync_data, sync_file, truncate,
    unlinked_bytes, xattr_get, xattr_list, xattr_remove, xattr_set,
};
pub(crate) use file::{has_excess_blocks, has_hole, is_ext4, stat_and_birth_time};
#[cfg(test)]
pub(crate) use handle::can_open_by_handle;
pub use handle::{FileHandle, Handles};
pub(crate) use immutable::set_immutable;
pub use in_place::{frees_late, is_moved_by_changes, keep_in_place};
pub use lease::{RangeLock, is_open_elsewhere, is_written, lock_range};
pub(crate) use quota::has_quota_invisible_to_statfs;
pub(crate) use ranges::{copy_between, copy_with_holes, read_range};
pub use reopen::{read_all, reopen_to_write};
pub(crate) use spare::{is_xfs, needs_spare_blocks, reserve_blocks};
pub(crate) use superblock::superblock_instance_id;
pub use waited::Pace;
pub use write_out::write_out;
pub(crate) use write_out::{may_have_unwritten_pages, take_write_error, write_back};
