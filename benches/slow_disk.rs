//! A disk that takes its time, for `scripts/bench`: what is read of it and synced to it waits, any number of requests at once.
//!
//! `slow_disk IMAGE READ_US SYNC_US` is mounted over the file IMAGE itself, which a loop device then makes a disk of, until it is
//! unmounted. Writes wait for nothing, as in the cache that every disk has.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use fencefs::internal::{Error, Kind, Result};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, WriteFlags,
};

/// Requests that it works on at once, as a disk with a queue does.
const QUEUE: u16 = 64;

struct SlowDisk {
    image: File,
    read: Duration,
    sync: Duration,
}

fn main() -> Result<()> {
    let usage = || Error::new(Kind::Invalid, "usage: slow_disk IMAGE READ_US SYNC_US");
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path, read, sync] = &arguments[..] else { return Err(usage()) };
    let duration = |text: &str| text.parse().map(Duration::from_micros).map_err(|_| usage());
    let image = File::options().read(true).write(true).open(path);
    let image = image.map_err(|e| Error::os(format!("cannot open {path}"), e))?;
    let disk = SlowDisk { image, read: duration(read)?, sync: duration(sync)? };
    let mut config = Config::default();
    config.n_threads = Some(usize::from(QUEUE));
    fuser::mount(disk, Path::new(path), &config)
        .map_err(|e| Error::os(format!("cannot mount over {path}"), e))
}

impl Filesystem for SlowDisk {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // Without the first the kernel sends one request after another.
        let is_offered = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(QUEUE).is_ok();
        is_offered
            .then_some(())
            .ok_or_else(|| std::io::Error::other("this kernel asks for one thing at a time"))
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let Ok(image) = self.image.metadata() else { return reply.error(Errno::EIO) };
        let attr = FileAttr {
            ino,
            size: image.len(),
            blocks: image.len().div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::MAX, &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        sleep(self.read);
        let mut data = vec![0; size as usize];
        match self.image.read_at(&mut data, offset) {
            Ok(read) => reply.data(&data[..read]),
            Err(e) => reply.error(e.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.image.write_at(data, offset) {
            Ok(written) => reply.written(written as u32),
            Err(e) => reply.error(e.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        sleep(self.sync);
        reply.ok();
    }
}
