//! Tries at the start whether the kernel's invalidations have an effect, and what its limits are.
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
//!
//! The same filesystem shows the kernel's [`FuseKernelBehavior`], which distributions change by backports.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyXattr, Request, Session,
    SessionACL,
};
use rustix::fs::{AtFlags, Mode, OFlags};

use crate::config::MountSettings;
use crate::error::{Error, Result};
use crate::fuse::CACHE_TTL;
use crate::fuse::reply::negative_entry_attr;
use crate::os::device::{self, Number};
use crate::os::kernel::{self, FuseKernelBehavior, FuseKernelFeature};
use crate::os::{mounts, notify};

const PROBE_FILE_NAME: &str = "file";
const PROBE_FILE_INODE: INodeNo = INodeNo(2);
const MISSING_FILE_NAME: &str = "missing";

/// The file's length, which is twice the kernel's default window for reading ahead.
const PROBE_FILE_BYTES: u32 = 256 << 10;

/// Counts the requests that the kernel has sent to the probe's filesystem.
#[derive(Default)]
struct RequestCounts {
    /// The number of LOOKUP requests, plus the number of GETATTR requests for the test filesystem's only file.
    entries: AtomicU32,
    root_acls: AtomicU32,
    longest_read_bytes: AtomicU32,
}

/// A filesystem with one file, which counts the requests that it gets.
struct CountingFilesystem(Arc<RequestCounts>);

fn attr_of(ino: INodeNo) -> FileAttr {
    let kind = if ino == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile };
    // Use another owner than the daemon's user, since the kernel asks for no ACL when the caller is the owner.
    let uid = rustix::process::geteuid().as_raw() ^ 1;
    FileAttr { ino, kind, perm: 0o555, nlink: 1, size: PROBE_FILE_BYTES.into(), uid, ..negative_entry_attr() }
}

impl Filesystem for CountingFilesystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // If the kernel lacks this feature, it asks for no ACL, which is a valid result too.
        _ = config.add_capabilities(InitFlags::FUSE_POSIX_ACL);
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.0.entries.fetch_add(1, Ordering::SeqCst);
        let attr = if name == PROBE_FILE_NAME { attr_of(PROBE_FILE_INODE) } else { negative_entry_attr() };
        reply.entry(&CACHE_TTL, &attr, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.0.entries.fetch_add(u32::from(ino == PROBE_FILE_INODE), Ordering::SeqCst);
        reply.attr(&CACHE_TTL, &attr_of(ino));
    }

    fn getxattr(&self, _: &Request, ino: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        self.0.root_acls.fetch_add(u32::from(ino == INodeNo::ROOT), Ordering::SeqCst);
        reply.error(Errno::ENODATA);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.0.longest_read_bytes.fetch_max(size, Ordering::SeqCst);
        reply.data(&[]);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }
}

/// Probes the kernel, and records its limits and the invalidations that have no effect. If the probe fails, the
/// invalidation of missing names counts as broken, since some released kernels are known to lack it.
pub(in crate::fuse) fn probe_and_record_kernel_features() {
    match probe() {
        Ok((lacking, limits)) => {
            lacking.into_iter().for_each(kernel::mark_feature_missing);
            kernel::set_probed_fuse_behavior(limits);
        }
        Err(e) => {
            log::warn!("cannot test the kernel's cache, so misses are not cached: {e}");
            kernel::mark_feature_missing(FuseKernelFeature::MissInvalidation);
        }
    }
}

fn probe_error(e: impl Into<std::io::Error>) -> Error {
    Error::os("cannot use a filesystem for the test", e.into())
}

fn probe() -> Result<(Vec<FuseKernelFeature>, FuseKernelBehavior)> {
    let counts = Arc::new(RequestCounts::default());
    let counting = || CountingFilesystem(Arc::clone(&counts));
    let (session, root) = mount_without_mountpoint(counting()).or_else(|_| mount_and_detach(counting()))?;
    let notifier = session.notifier();
    let device = device::duplicate(&session)?;
    // The session ends when `root` is closed.
    let server = std::thread::Builder::new().spawn(move || session.run()).map_err(probe_error)?;
    let asks_again = |name: &str, invalidate: &dyn Fn() -> bool| -> Result<bool> {
        stat(&root, name)?;
        let before = counts.entries.load(Ordering::SeqCst);
        let is_sent = invalidate();
        stat(&root, name)?;
        Ok(is_sent && counts.entries.load(Ordering::SeqCst) > before)
    };
    let entry = |name: &str| {
        fail::fail_point!("kernel.keeps_misses", name == MISSING_FILE_NAME, |_| true);
        fail::fail_point!("kernel.keeps_entries", |_| true);
        notifier.inval_entry(INodeNo::ROOT, name.as_ref()).is_ok()
    };
    let inode = || notifier.inval_inode(PROBE_FILE_INODE, -1, 0).is_ok();
    let epoch = || notify::increment_dentry_epoch(device.as_fd()).is_ok();
    let results = [
        (FuseKernelFeature::MissInvalidation, asks_again(MISSING_FILE_NAME, &|| entry(MISSING_FILE_NAME))?),
        (
            FuseKernelFeature::Invalidation,
            asks_again(PROBE_FILE_NAME, &|| entry(PROBE_FILE_NAME))? && asks_again(PROBE_FILE_NAME, &inode)?,
        ),
        (
            FuseKernelFeature::Epoch,
            asks_again(PROBE_FILE_NAME, &epoch)? && asks_again(MISSING_FILE_NAME, &epoch)?,
        ),
    ];
    let limits = measure_kernel_limits(&root, &counts)?;
    drop(root);
    drop(server.join());
    let lacking = results.into_iter().filter(|(_, works)| !works).map(|(feature, _)| feature).collect();
    Ok((lacking, limits))
}

fn measure_kernel_limits(root: &OwnedFd, counts: &RequestCounts) -> Result<FuseKernelBehavior> {
    let causes_request = |name: &str, count: &AtomicU32| -> Result<bool> {
        let before = count.load(Ordering::SeqCst);
        stat(root, name)?;
        Ok(count.load(Ordering::SeqCst) > before)
    };
    let takes_long_names =
        causes_request(&"n".repeat(kernel::PORTABLE_FUSE_NAME_BYTES + 1), &counts.entries)?;
    let asks_for_root_acl = causes_request(PROBE_FILE_NAME, &counts.root_acls)?;
    call_on_isolated_thread(root, || {
        fail::fail_point!("kernel.short_reads", |_| ());
        if let Ok(file) =
            rustix::fs::openat(root, PROBE_FILE_NAME, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        {
            _ = rustix::io::read(file, vec![0; PROBE_FILE_BYTES as usize].as_mut_slice());
        }
    })?;
    let sends_long_reads = counts.longest_read_bytes.load(Ordering::SeqCst) == PROBE_FILE_BYTES;
    Ok(FuseKernelBehavior { takes_long_names, sends_long_reads, asks_for_root_acl })
}

fn stat(root: &OwnedFd, name: &str) -> Result<()> {
    call_on_isolated_thread(root, || _ = rustix::fs::statat(root, name, AtFlags::empty()))
}

/// Makes calls on a thread that does not share the daemon's descriptors. If the daemon were killed meanwhile, any
/// other thread would keep the connection open, and wait for its answer for ever.
fn call_on_isolated_thread(root: &OwnedFd, calls: impl FnOnce() + Send) -> Result<()> {
    let call = || {
        // Ignore a failure: before Linux 5.9 the thread cannot close its copies of the daemon's descriptors.
        drop(Number::of(root.as_fd()).unshare_fd_table_and_close_other_fds());
        calls();
    };
    std::thread::scope(|threads| {
        let thread = std::thread::Builder::new().spawn_scoped(threads, call).map_err(probe_error)?;
        drop(thread.join());
        Ok(())
    })
}

/// Mounts the filesystem without a mountpoint, which needs root. Returns the session and the root directory.
fn mount_without_mountpoint(
    filesystem: CountingFilesystem,
) -> Result<(Session<CountingFilesystem>, OwnedFd)> {
    let device = device::open_device()?;
    let root = mounts::create_detached_mount(&device, Path::new("probe"), &MountSettings::default())
        .map_err(probe_error)?;
    let session = Session::from_fd(filesystem, device, SessionACL::All, Config::default());
    Ok((session.map_err(probe_error)?, root))
}

/// Like `mount_without_mountpoint`, but for any user: mounts on a temporary directory, and detaches the mount again.
fn mount_and_detach(filesystem: CountingFilesystem) -> Result<(Session<CountingFilesystem>, OwnedFd)> {
    let place = std::env::temp_dir().join(format!("fencefs-probe-{}", uuid::Uuid::new_v4()));
    rustix::fs::mkdir(&place, Mode::RWXU).map_err(probe_error)?;
    let mounted =
        Session::new(filesystem, &place, &Config::default()).map_err(probe_error).and_then(|session| {
            let root = rustix::fs::open(&place, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
                .map_err(probe_error)?;
            mounts::detach_as_any_user(&place, mounts::connection_number_of(&root).map_err(probe_error)?)?;
            Ok((session, root))
        });
    rustix::fs::rmdir(&place).map_err(probe_error)?;
    mounted
}
