//! What each FUSE request and control command does in a stand-in, the small store that serves while the real one cannot.
//!
//! To a client, a stand-in behaves like a full cache, which may evict values and refuse puts. Any other change is either
//! carried into the store whole (`store/service/stand_in/change_back.rs`), or waits, or fails.
//!
//! A stand-in writes nothing to the root disk. In a fleet it polls for removals, but none waits for it. A removal takes its
//! values and leaves its directories, since an engine may have made them after the request. A directory that was made on
//! demand can return after a miss of its own name, with the keys that nobody asked for.
//!
//! While the store opens, a waiting change of a directory, or a listing that does not use opendir(3), holds up the other
//! calls in that directory. Before Linux 6.9, so does a waiting write. After a crash, the first call in a tenant waits while
//! the kernel drops the names that it has cached there, which takes seconds for a million directories.
//!
//! # The stand-in (docs/reference/operations.md)
//!
//! [A stand-in](../operators.md#the-stand-in) shows a quota of 1 PiB, and its ioctls that look keys up fail with ENODEV.
//! When the store takes over, it keeps up to 2,048 new directories of each tenant and 1,024 small files in all.
//! A put that spans that change can fail with ENOENT or ESTALE.
//! A miss by a 32-bit program, or by one outside the daemon's PID namespace, costs all stored values below the
//! first name that was missed.
//!
//! These limits apply while the store is being opened:
//!
//! - A tenant can write 4,096 keys, and further puts fail with ENOSPC.
//! - The creation of a Kubernetes volume waits.
//! - A get finds up to 1,024 stored files of each tenant, of at most 16 KiB, but none with a time to live or in a fleet.
//!
//! These limits apply without the drive:
//!
//! - The stand-in knows the 1,024 directories nearest to the top of each tenant, and 4,096 in all.
//!   Another directory that a program still uses gets the owner and mode of its parent, and a returning drive keeps its own
//!   settings for it.
//! - After a crash, it can lack the last minute's pins and changes of directories.
//!   Such a pinned key misses, and returns with the drive.
//! - If it has admitted a user to a directory that the store closes to that user, all descriptors, working directories and
//!   volumes below it fail with ESTALE once the store serves.
//! - ENODEV also answers setting a directory's `user.*` attribute, reading `.fencefs/requests` or `.fencefs/fleet`, and a
//!   miss in the mount's root after 1,024 others.
//!   After a boot without the drive, it answers a write that names an epoch.
//! - In a tenant that never evicts, a volume needs a directory that the stand-in knows.
//! - A program that keeps its whole cache in
//!   [one large file](../clients.md#a-tier-that-is-one-large-file) must be restarted.
//! - On a smaller drive, a tenant whose reserve no longer fits gets none, and can be evicted.

use crate::control::command::{Command, ControlLine};
use crate::error::{Error, Kind};
use crate::store::base::disk::Disk;
use crate::store::{StandInCause, Store};

/// A FUSE request or a control command.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequestKind<'a> {
    Access,
    /// SETXATTR or REMOVEXATTR.
    ChangeXattr(XattrKind),
    Control(&'a ControlLine),
    CopyRange,
    Create,
    Fallocate,
    Flush,
    Fsync,
    Fsyncdir,
    Getattr,
    /// GETXATTR or LISTXATTR.
    Getxattr,
    /// An ioctl that only reads, or that carries a control command.
    Ioctl,
    Link,
    /// The ioctl that links unnamed files.
    LinkBatch,
    Lookup,
    /// An ioctl that looks many keys up.
    LookupBatch,
    Lseek,
    Mkdir,
    Mknod,
    Open,
    Poll,
    Read,
    Readdir,
    Readlink,
    Release,
    Rename,
    /// The ioctl that protects keys from eviction until a deadline.
    RetainBatch,
    Rmdir,
    Setattr,
    Statfs,
    Symlink,
    Tmpfile,
    Unlink,
    Write,
}

/// A kind of extended attribute.
#[derive(Debug, Clone, Copy)]
pub(crate) enum XattrKind {
    Pin,
    Retention,
    Epoch,
    /// An ACL, or an attribute that configures a tenant. A temporary stand-in store gets a saved copy of these.
    Setting,
    Other,
}

/// The kind of file, directory or name that a request is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestTargetKind {
    Directory,
    /// A directory of a tenant that never evicts.
    UnevictableDirectory,
    /// Any name or file, other than a directory, in a tenant that never evicts.
    Unevictable,
    /// A name under which the real store has something that its temporary stand-in must neither replace nor deny.
    Protected,
    /// A name that the temporary stand-in store lacks, and that the real store may have.
    Unseen,
    ControlFile,
    /// `.fencefs/requests` or `.fencefs/fleet`.
    LedgerFile,
    Other,
}

/// What a stand-in, which serves while the real store cannot, does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandInTreatment {
    Serve,
    /// Serves the request, and warns that the return of the missing drive can undo the change.
    Warn,
    /// Keeps the request waiting until the real store serves.
    Wait,
    /// Fails with ENOSPC, as a full cache does.
    Refuse,
    /// Fails with ENODEV.
    Fail,
}

/// Whether a temporary stand-in store serves, delays or refuses a request. The real store serves everything.
pub(crate) fn look_up_treatment(
    disk: &Disk,
    asked: RequestKind<'_>,
    subject: RequestTargetKind,
) -> StandInTreatment {
    let drive = disk.missing_drive();
    let (in_scan, without_drive) =
        treatments_if_store_opening_or_missing(asked, subject, drive.is_some_and(|drive| drive.knows_epochs));
    match drive {
        Some(_) => without_drive,
        None if disk.is_stand_in_store() => in_scan,
        None => StandInTreatment::Serve,
    }
}

/// Returns what a stand-in store does with a request while the real store is being opened, and what it does without the
/// drive. Every kind of request is listed, without a wildcard.
fn treatments_if_store_opening_or_missing(
    asked: RequestKind<'_>,
    subject: RequestTargetKind,
    knows_epochs: bool,
) -> (StandInTreatment, StandInTreatment) {
    use RequestKind::*;
    use RequestTargetKind::*;
    use StandInTreatment::*;
    let with_epochs = if knows_epochs { Serve } else { Fail };
    match (asked, subject) {
        // A cache may answer any get with a miss, except in a tenant that never evicts.
        (Lookup | Getattr | Access | Readlink | Getxattr | Open, Unevictable) => (Wait, Fail),
        // The store would not drop this key, so it must not seem absent. An engine's get must not wait for it either.
        (Lookup, Protected) => (Fail, Fail),
        (Unlink | Rmdir | Readdir, Protected) => (Wait, Fail),
        (Open, ControlFile) => (Wait, Serve),
        (Open, LedgerFile) => (Wait, Fail),
        (Lookup | Getattr | Access | Readlink | Getxattr | Open, _) => (Serve, Serve),
        // The client library then looks each key up by its path.
        (LookupBatch, _) => (Fail, Fail),
        (Readdir, Unevictable | UnevictableDirectory) => (Wait, Fail),
        (Readdir, _) => (Wait, Serve),
        (Statfs, Unevictable | UnevictableDirectory) => (Wait, Serve),
        (Statfs, _) => (Serve, Serve),

        // A new name evicts the real store's value of that key. A link cannot wait: its O_TMPFILE dies with this daemon.
        (Link, Protected) | (LinkBatch, _) => (Refuse, Refuse),
        (Create | Mknod | Symlink | Link | Mkdir | Rename, Unevictable | Protected) => (Wait, Fail),
        (Rename | Rmdir, UnevictableDirectory) => (Wait, Fail),
        (Rename, Directory) | (Rmdir, _) => (Wait, Serve),
        (Create | Mknod | Symlink | Link | Mkdir | Rename, _) => (Serve, Serve),
        (Unlink, Unevictable) => (Wait, Fail),
        (Unlink, _) => (Serve, Serve),
        (Tmpfile | Fsyncdir | Ioctl, Unevictable | UnevictableDirectory) => (Wait, Fail),
        (Tmpfile | Fsyncdir | Ioctl, _) => (Serve, Serve),

        // These calls do not wait for the real store, since a file opened in the stand-in ends with this daemon.
        (Read | Write | Fsync | Fallocate | Lseek | CopyRange, Unevictable) => (Serve, Fail),
        (Read | Write | Fsync | Fallocate | Lseek | CopyRange | Flush | Release | Poll, _) => (Serve, Serve),

        // The switch back to the real store may evict any file, so no pin is promised. A pin with a deadline fails at once,
        // because an inference engine must not wait for it.
        (Setattr | ChangeXattr(_), Unevictable) | (ChangeXattr(XattrKind::Pin), _) => (Wait, Fail),
        (RetainBatch | ChangeXattr(XattrKind::Retention), _) => (Fail, Fail),
        (Setattr | ChangeXattr(XattrKind::Setting), Directory | UnevictableDirectory) => (Wait, Serve),
        (ChangeXattr(_), Directory | UnevictableDirectory) => (Wait, Fail),
        (ChangeXattr(XattrKind::Epoch), _) => (Serve, with_epochs),
        (Setattr | ChangeXattr(XattrKind::Setting | XattrKind::Other), _) => (Serve, Serve),

        // A command is judged by its tenant's directory. While the store opens, opening the control file already waits.
        (Control(ControlLine::Command(command)), _) => match command {
            Command::Help | Command::Status | Command::Tenants | Command::Check => (Wait, Serve),
            Command::Prefetch(_) | Command::Requests | Command::Retry { generation: None } => (Wait, Serve),
            Command::Epoch { .. } => (Wait, with_epochs),
            Command::Quota { bytes: None, reserve: None, ttl: None, evict: None, .. } => (Wait, Serve),
            Command::Quota { .. } if subject == Directory => (Wait, Warn),
            Command::Quota { .. } => (Wait, Fail),
            Command::Evict { .. } => (Wait, Warn),
            Command::RemoveAll { .. } | Command::Query { .. } | Command::Retry { .. } => (Wait, Fail),
            Command::Poll { .. } | Command::Ack { .. } | Command::Forget { .. } => (Wait, Fail),
        },
        (Control(ControlLine::EndEvents), _) => (Wait, Serve),
        (Control(ControlLine::QuotaShare(_) | ControlLine::AwaitedRemoval { .. }), _) => (Wait, Fail),
    }
}

/// The error of a command that needs the real store while a temporary stand-in serves.
pub(super) fn needs_real_store_error(store: &Store) -> Error {
    let why = match store.disk.missing_drive() {
        Some(drive) if drive.cause() != StandInCause::Drive => format!(
            "the mount serves {}; a stand-in cannot do this, so repeat it once the store serves (fencefs doctor names the cure)",
            drive.cause().message_phrase()
        ),
        Some(drive) => format!(
            "the drive {} is missing, and may come back with its values; a stand-in cannot do this, so repeat it once the drive is back",
            drive.path
        ),
        None => "the store is being opened; repeat the command once it is open".to_owned(),
    };
    // `Kind::Io` would count as an error of the stand-in's own disk.
    Error::new(Kind::Coordinator(libc::ENODEV), why)
}
