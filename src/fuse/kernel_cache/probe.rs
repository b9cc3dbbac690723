//! Tries at the start whether the kernel's invalidations have an effect.
//!
//! The answer to an invalidation does not tell: ENOENT also means that nothing was cached. So the daemon mounts a
//! tiny filesystem of its own, lets the kernel cache an answer, invalidates it, and sees whether the kernel asks again.
//!
//! | Notification | How a failure shows | Fallback |
//! |---|---|---|
//! | The entry of a missing name | here | Misses are not cached. |
//! | The entry of a file, or an inode | here | No names or attributes are cached. |
//! | A new epoch | here | Entries are invalidated one by one. |
//! | Pruning | No FORGET comes (`removed.rs`). | Entries are invalidated one by one. |
//! | Resending | The kernel refuses it. | Waiting calls fail at a hand-over. |

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use fuser::{
    Config, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, ReplyAttr, ReplyEntry, Request,
    Session, SessionACL,
};
use rustix::fs::{AtFlags, Mode, OFlags};

use crate::config::MountSettings;
use crate::error::{Error, Result};
use crate::fuse::CACHE_TTL;
use crate::fuse::reply::negative;
use crate::os::device::{self, Number};
use crate::os::kernel::{self, Feature};
use crate::os::{mounts, notify};

const FILE: &str = "file";
const FILE_INODE: INodeNo = INodeNo(2);
const MISSING: &str = "missing";

/// A filesystem with one file. It counts the requests about everything but its root.
struct Counting(Arc<AtomicU32>);

fn attr_of(ino: INodeNo) -> FileAttr {
    let kind = if ino == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile };
    FileAttr { ino, kind, perm: 0o555, nlink: 1, ..negative() }
}

impl Filesystem for Counting {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.0.fetch_add(1, Ordering::SeqCst);
        let attr = if name == FILE { attr_of(FILE_INODE) } else { negative() };
        reply.entry(&CACHE_TTL, &attr, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.0.fetch_add(u32::from(ino == FILE_INODE), Ordering::SeqCst);
        reply.attr(&CACHE_TTL, &attr_of(ino));
    }
}

/// Notes the invalidations that have no effect. If they cannot be tried, that of misses is not trusted, since
/// released kernels are known to lack it.
pub(in crate::fuse) fn note_ineffective_invalidations() {
    let lacking = probe().unwrap_or_else(|e| {
        log::warn!("cannot test the kernel's cache, so misses are not cached: {e}");
        vec![Feature::MissInvalidation]
    });
    lacking.into_iter().for_each(kernel::note_missing);
}

fn failed(e: impl Into<std::io::Error>) -> Error {
    Error::os("cannot use a filesystem for the test", e.into())
}

fn probe() -> Result<Vec<Feature>> {
    let requests = Arc::new(AtomicU32::new(0));
    let counting = || Counting(Arc::clone(&requests));
    let (session, root) = mount_nowhere(counting()).or_else(|_| mount_and_detach(counting()))?;
    let notifier = session.notifier();
    let device = device::duplicate(&session)?;
    // The session ends when `root` is closed.
    let server = std::thread::Builder::new().spawn(move || session.run()).map_err(failed)?;
    let asks_again = |name: &str, invalidate: &dyn Fn() -> bool| -> Result<bool> {
        stat(&device, &root, name)?;
        let before = requests.load(Ordering::SeqCst);
        let is_sent = invalidate();
        stat(&device, &root, name)?;
        Ok(is_sent && requests.load(Ordering::SeqCst) > before)
    };
    let entry = |name: &str| {
        fail::fail_point!("kernel.keeps_misses", name == MISSING, |_| true);
        fail::fail_point!("kernel.keeps_entries", |_| true);
        notifier.inval_entry(INodeNo::ROOT, name.as_ref()).is_ok()
    };
    let inode = || notifier.inval_inode(FILE_INODE, -1, 0).is_ok();
    let epoch = || notify::raise_epoch(device.as_fd()).is_ok();
    let results = [
        (Feature::MissInvalidation, asks_again(MISSING, &|| entry(MISSING))?),
        (Feature::Invalidation, asks_again(FILE, &|| entry(FILE))? && asks_again(FILE, &inode)?),
        (Feature::Epoch, asks_again(FILE, &epoch)? && asks_again(MISSING, &epoch)?),
    ];
    drop(root);
    drop(server.join());
    Ok(results.into_iter().filter(|(_, works)| !works).map(|(feature, _)| feature).collect())
}

/// Calls stat(2) on a thread that does not share the daemon's descriptors. If the daemon were killed meanwhile, any
/// other thread would keep the connection open, and wait for its answer for ever.
fn stat(device: &OwnedFd, root: &OwnedFd, name: &str) -> Result<()> {
    let call = || {
        // Before Linux 5.9 the thread cannot close its copies, and goes on with them.
        drop(Number::of(device.as_fd()).part_keeping(Number::of(root.as_fd())));
        _ = rustix::fs::statat(root, name, AtFlags::empty());
    };
    std::thread::scope(|threads| {
        let thread = std::thread::Builder::new().spawn_scoped(threads, call).map_err(failed)?;
        drop(thread.join());
        Ok(())
    })
}

/// Makes a mount that has no place, which needs root. Returns it with its root directory.
fn mount_nowhere(filesystem: Counting) -> Result<(Session<Counting>, OwnedFd)> {
    let device = device::open_device()?;
    let root = mounts::detached(&device, Path::new("probe"), &MountSettings::default()).map_err(failed)?;
    let session = Session::from_fd(filesystem, device, SessionACL::All, Config::default());
    Ok((session.map_err(failed)?, root))
}

/// The same for any user, by way of a temporary directory.
fn mount_and_detach(filesystem: Counting) -> Result<(Session<Counting>, OwnedFd)> {
    let place = std::env::temp_dir().join(format!("fencefs-probe-{}", uuid::Uuid::new_v4()));
    rustix::fs::mkdir(&place, Mode::RWXU).map_err(failed)?;
    let mounted = Session::new(filesystem, &place, &Config::default()).map_err(failed).and_then(|session| {
        let root = rustix::fs::open(&place, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(failed)?;
        mounts::detach_as_any_user(&place, mounts::number_of(&root).map_err(failed)?)?;
        Ok((session, root))
    });
    rustix::fs::rmdir(&place).map_err(failed)?;
    mounted
}
