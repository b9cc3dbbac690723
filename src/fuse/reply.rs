//! Answers to the kernel: errnos, attributes, entries.

use std::time::{Duration, SystemTime};

use fuser::{Errno, FileAttr, FileType, Generation, INodeNo, ReplyData, ReplyEmpty, ReplyEntry};
use parking_lot::Mutex;

use crate::error::{Error, Kind, Result};
use crate::key::RecordKind;
use crate::os::Attr;

/// What the disk did wrong last, until the status has it. One process serves one store.
pub(in crate::fuse) static WRONG: Mutex<Option<String>> = Mutex::new(None);

/// The errno of an error; what the disk did wrong is also said in the log and in the status.
pub(in crate::fuse) fn errno(e: &Error) -> Errno {
    if e.is_of_disk() {
        log::error!("{e}");
        // Everybody may read the status: what the disk says, and not of which key.
        let said =
            std::error::Error::source(e).map_or_else(|| "a record is damaged".to_owned(), |e| e.to_string());
        let advice = match e.is_full_disk() || e.kind() == Kind::Corrupt {
            true => "",
            false => " (the kernel's log says more; once the disk is well, umount and mount again)",
        };
        *WRONG.lock() = Some(format!("{said}{advice}"));
    }
    Errno::from_i32(e.errno())
}

pub(in crate::fuse) fn answer_empty(reply: ReplyEmpty, done: Result<()>) {
    match done {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(errno(&e)),
    }
}

pub(in crate::fuse) fn answer_data(reply: ReplyData, read: Result<impl std::ops::Deref<Target = [u8]>>) {
    match read {
        Ok(data) => reply.data(&data),
        Err(e) => reply.error(errno(&e)),
    }
}

pub(in crate::fuse) fn answer_entry(reply: ReplyEntry, made: Result<(FileAttr, Duration)>) {
    match made {
        Ok((attr, ttl)) => reply.entry(&ttl, &attr, Generation(0)),
        Err(e) => reply.error(errno(&e)),
    }
}

/// The attributes of nothing.
pub(in crate::fuse) fn negative() -> FileAttr {
    let never = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: never,
        mtime: never,
        ctime: never,
        crtime: never,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// Attributes without any of the mount's overrides.
pub(in crate::fuse) fn plain(ino: INodeNo, kind: FileType, a: &Attr) -> FileAttr {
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

/// The kernel's word for a kind of record.
pub(in crate::fuse) fn kind_of(kind: RecordKind) -> FileType {
    match kind {
        RecordKind::File => FileType::RegularFile,
        RecordKind::Symlink => FileType::Symlink,
        RecordKind::Directory => FileType::Directory,
    }
}
