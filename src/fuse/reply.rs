//! Answers to the kernel: errnos, attributes, entries.

use std::borrow::Cow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fuser::{Errno, FileAttr, FileType, Generation, INodeNo};
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::key::RecordKind;
use crate::os::direct::AlignedBuffer;
use crate::os::{Attr, Timespec};
use crate::store::service::disk_check::DiskCheck;

/// Receives the disk errors that [`errno`] sees. It is global because a process serves only one store.
static DISK_CHECK: Mutex<Weak<DiskCheck>> = Mutex::new(Weak::new());

/// Makes [`errno`] report disk errors to `disk_check`.
pub(in crate::fuse) fn report_disk_errors_to(disk_check: &Arc<DiskCheck>) {
    *DISK_CHECK.lock() = Arc::downgrade(disk_check);
}

/// The errno of an error. An error of the disk is also reported to the store.
pub(in crate::fuse) fn errno(e: &Error) -> Errno {
    if let Some(disk_check) = e.is_of_disk().then(|| DISK_CHECK.lock().upgrade()).flatten() {
        disk_check.note_disk_error(e);
    }
    Errno::from_i32(e.errno())
}

/// A reply that carries a value or an errno.
pub(in crate::fuse) trait Answer<T>: Send + 'static {
    fn answer(self, result: Result<T>);
}

macro_rules! answers {
    ($($reply:ty, $value:ty: $send:expr;)*) => {$(
        impl Answer<$value> for $reply {
            fn answer(self, result: Result<$value>) {
                let send: fn($reply, $value) = $send;
                match result {
                    Ok(value) => send(self, value),
                    Err(e) => self.error(errno(&e)),
                }
            }
        }
    )*};
}

answers! {
    fuser::ReplyEmpty, (): |reply, ()| reply.ok();
    fuser::ReplyData, Vec<u8>: |reply, data| reply.data(&data);
    fuser::ReplyData, AlignedBuffer: |reply, data| reply.data(&data);
    fuser::ReplyData, Cow<'_, [u8]>: |reply, data| reply.data(&data);
    fuser::ReplyEntry, AttrWithTtl: |reply, found| reply.entry(&found.ttl, &found.attr, Generation(0));
    fuser::ReplyAttr, AttrWithTtl: |reply, found| reply.attr(&found.ttl, &found.attr);
    fuser::ReplyWrite, u32: |reply, bytes| reply.written(bytes);
    fuser::ReplyLseek, u64: |reply, offset| reply.offset(offset);
    fuser::ReplyCopyFileRange, u64: |reply, bytes| reply.copied(bytes);
    fuser::ReplyIoctl, Vec<u8>: |reply, argument| reply.ioctl(0, &argument);
}

/// Attributes, and how long the kernel may cache them and the entry that led to them.
#[derive(Clone, Copy)]
pub(crate) struct AttrWithTtl {
    pub(crate) attr: FileAttr,
    pub(crate) ttl: Duration,
}

impl AttrWithTtl {
    pub(crate) fn uncached(attr: FileAttr) -> AttrWithTtl {
        AttrWithTtl { attr, ttl: Duration::ZERO }
    }

    /// Whether this is a negative entry, which says that the name does not exist.
    pub(crate) fn is_negative_entry(&self) -> bool {
        self.attr.ino == INodeNo(0)
    }

    pub(crate) fn with_ttl_capped(self, ttl: Duration) -> AttrWithTtl {
        AttrWithTtl { ttl: self.ttl.min(ttl), ..self }
    }
}

/// The attributes of a negative entry.
pub(in crate::fuse) fn negative_entry_attr() -> FileAttr {
    FileAttr { nlink: 0, ..fuse_attr_without_overrides(INodeNo(0), FileType::RegularFile, &Attr::default()) }
}

/// Converts the store's attributes to FUSE's, without any of the mount's overrides of owner and mode.
pub(in crate::fuse) fn fuse_attr_without_overrides(ino: INodeNo, kind: FileType, a: &Attr) -> FileAttr {
    let mtime = a.mtime.to_system_time();
    FileAttr {
        ino,
        size: a.size_bytes,
        blocks: a.blocks,
        atime: a.atime.to_system_time(),
        mtime,
        ctime: a.ctime.to_system_time(),
        crtime: mtime,
        kind,
        perm: (a.mode & 0o7777) as u16,
        nlink: 1,
        uid: a.uid,
        gid: a.gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// Attributes of a virtual file, whose times are always now.
pub(in crate::fuse) fn attr_with_current_times(ino: INodeNo, kind: FileType, attr: Attr) -> FileAttr {
    let now = Timespec::now();
    let nlink = if kind == FileType::Directory { 2 } else { 1 };
    FileAttr {
        nlink,
        ..fuse_attr_without_overrides(ino, kind, &Attr { atime: now, mtime: now, ctime: now, ..attr })
    }
}

pub(in crate::fuse) fn fuse_file_type_of(kind: RecordKind) -> FileType {
    match kind {
        RecordKind::File => FileType::RegularFile,
        RecordKind::Symlink => FileType::Symlink,
        RecordKind::Directory => FileType::Directory,
    }
}
