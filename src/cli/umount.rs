//! `fencefs umount`: unmount, say who is in the way, and wait until the daemon has let the store go.
//!
//! # umount (docs/reference/cli.md)
//!
//! Without `--lazy`, `fencefs umount` exits with 1 if a process or a container still uses the mount, which then stays.
//! It also does so if the mount is gone but the daemon has not closed the store cleanly in time.
//!
//! SIGTERM, SIGINT and, in the foreground, SIGHUP make the daemon detach the mount at once and discard the
//! files that are being written.
//! [Under a supervisor](operations.md#the-supervisor), a new daemon may take over instead.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;

use super::shared::containers::{self, MountRelation, OtherNamespaceMount};
use super::shared::holders::{self, MountUsingProcess};
use super::shared::mountpoint;
use super::shared::progress::Progress;
use super::{EarlyExit, events, print_to_stderr};
use crate::channels::lock_file::{self, NoProgressTimeout};
use crate::config;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process::OtherProcess;
use crate::os::process;
use crate::printable::shell_word;
use crate::supervision::running_daemon;

/// How long readers of the event feed get to close it.
const FEED_READERS_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call without an open descriptor, such as the watchdog's probe, may keep the mount busy.
const UNEXPLAINED_EBUSY_RETRY_TIME: Duration = Duration::from_millis(500);
/// How long a container that is just starting or stopping gets to release the mount, unless `--timeout` is longer.
const CONTAINER_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a daemon or supervisor gets to exit once the store is closed.
const PROCESS_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon may make no progress in closing the store, unless `--timeout` is given.
const STORE_CLOSE_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Unmount, and wait until the store is closed and can be mounted again
#[derive(Debug, Args)]
pub(super) struct UmountArgs {
    /// Where the filesystem is mounted
    mountpoint: PathBuf,
    /// Detach the mount now, even if files are open or containers use it. The daemon exits when the last of
    /// these has released the mount
    #[arg(short, long)]
    lazy: bool,
    /// How long to wait for containers to release the mount. The command then waits as long again for the
    /// daemon to close the store [default: 2s for containers; for the daemon, until it has made no progress
    /// for 30s]
    #[arg(long, value_name = "TIME", value_parser = config::parse_duration, conflicts_with = "lazy")]
    timeout: Option<Duration>,
}

pub(super) fn run(args: &UmountArgs) -> Result<()> {
    let place = mountpoint::resolve(&args.mountpoint)?;
    // Leave the working directory. If it was inherited from a shell inside the mount, it would keep the mount busy.
    std::env::set_current_dir("/").map_err(|e| Error::os("cannot change to the root directory", e))?;
    let mounts = mountinfo::read()?;
    let mount = fencefs_mount_at(&mounts, &place)?;
    // `--lazy` asks no daemon, since it is the way out if the daemon does not answer. A dead mount is only detached too:
    // its daemon will not close the store, and the user needs no error to say so.
    if args.lazy || mountpoint::is_dead(&place)? {
        return mount.detach();
    }
    refuse_if_containers_keep_mount(
        &mounts,
        mount,
        args.timeout.unwrap_or_default().max(CONTAINER_RELEASE_TIMEOUT),
    )?;
    // The daemon may have taken long to answer, so check that the same mount is still there.
    if fencefs_mount_at(&mountinfo::read()?, &place)?.id != mount.id {
        let sentence =
            format!("cannot unmount {}: another filesystem was mounted there meanwhile", place.display());
        return Err(Error::new(Kind::Busy, sentence));
    }
    let wait = args.timeout.unwrap_or(STORE_CLOSE_STALL_TIMEOUT);
    let processes = daemon_and_supervisor_of(mount);
    unmount(&place, mount, wait)?;
    let others = remaining_mounts_of_same_fs(mount)?;
    if others.is_empty() {
        wait_for_clean_store_close(&mounts, mount, &processes, args.timeout)?;
    } else if mount.root == Path::new("/") {
        let places = holders::join_first_names_and_count_rest(
            others.iter().map(|other| other.mountpoint.display().to_string()),
        );
        print_to_stderr(&format!(
            "warning: {} stays open while it is mounted at {places}",
            mount.source.display()
        ));
    }
    Ok(())
}

/// The helper `umount.fuse.fencefs MOUNTPOINT [-flnrv] [-N NAMESPACE]`. It leaves the unmount and the exit status to
/// umount(8). Unless `-l` or `-N` is given or another mount remains, it waits for the store to close, so that systemd can
/// unmount the drive next.
pub(super) fn run_as_umount_helper(args: &[OsString]) -> Result<(), EarlyExit> {
    let mounts = mountinfo::read()?;
    let waits = !args.iter().any(|arg| arg == "-l" || arg == "-N");
    let awaited =
        args.first().filter(|_| waits).and_then(|place| fencefs_mount_at(&mounts, Path::new(place)).ok());
    let processes = awaited.map(daemon_and_supervisor_of).unwrap_or_default();
    let mut umount = Command::new("/bin/umount");
    // The path is already canonical. Only root passes --no-canonicalize: for others it makes umount(8) drop privileges.
    umount.arg("--internal-only").args(rustix::process::getuid().is_root().then_some("--no-canonicalize"));
    let status = umount.args(args).status().map_err(|e| Error::os("cannot run /bin/umount", e))?;
    if !status.success() {
        return Err(EarlyExit::Status(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)));
    }
    if let Some(mount) = awaited
        && remaining_mounts_of_same_fs(mount)?.is_empty()
    {
        let volumes = other_ns_mounts_with_relation(&mounts, mount, MountRelation::Volume);
        if !volumes.is_empty() {
            let by = containers::describe(&volumes);
            print_to_stderr(&format!("warning: {} is still mounted for {by}", mount.source.display()));
        } else if let Err(e) = wait_for_clean_store_close(&mounts, mount, &processes, None) {
            print_to_stderr(&format!("warning: {e}"));
        }
    }
    Ok(())
}

/// This namespace's remaining mounts of an unmounted filesystem, such as bind mounts. They keep the daemon running.
fn remaining_mounts_of_same_fs(mount: &MountEntry) -> Result<Vec<MountEntry>> {
    let mut mounts = mountinfo::read()?;
    mounts.retain(|m| m.device == mount.device && m.source == mount.source);
    Ok(mounts)
}

/// The mounts of the same filesystem in other namespaces that have this relation to `mount`.
fn other_ns_mounts_with_relation(
    mounts: &[MountEntry],
    mount: &MountEntry,
    relation: MountRelation,
) -> Vec<OtherNamespaceMount> {
    let mut foreign = containers::mounts_in_other_namespaces(mounts, &mount.mountpoint);
    foreign.retain(|f| {
        f.relation == relation && f.mount.device == mount.device && f.mount.source == mount.source
    });
    foreign
}

/// Refuses the unmount if only containers' volumes would then keep the daemon running. The containers get `wait` to end.
fn refuse_if_containers_keep_mount(mounts: &[MountEntry], mount: &MountEntry, wait: Duration) -> Result<()> {
    let mut others = mounts.iter().filter(|other| other.device == mount.device && other.id != mount.id);
    if others.any(|other| {
        containers::relation_to_own_mount(mounts, &mount.mountpoint, mounts, other)
            != MountRelation::Propagated
    }) {
        return Ok(());
    }
    let began = Instant::now();
    loop {
        let volumes = other_ns_mounts_with_relation(mounts, mount, MountRelation::Volume);
        if volumes.is_empty() {
            return Ok(());
        }
        if began.elapsed() >= wait {
            let at = mount.mountpoint.display();
            let by = containers::describe(&volumes);
            let sentence = format!(
                "cannot unmount {at}: in use by {by} (stop the container first; a reload changes most options without unmounting)"
            );
            return Err(Error::new(Kind::Busy, sentence));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Pidfds of the mount's daemon and supervisor, if they can be seen from here.
fn daemon_and_supervisor_of(mount: &MountEntry) -> Vec<OtherProcess> {
    let daemon =
        lock_file::last_lock_holder_pid(&mount.source).filter(|pid| process::was_given(*pid, b"mount"));
    daemon.map(running_daemon::pidfds_of_daemon_and_supervisor).unwrap_or_default()
}

/// Waits for the daemon of an unmounted filesystem, and fails unless it closes the store cleanly.
fn wait_for_clean_store_close(
    mounts: &[MountEntry],
    mount: &MountEntry,
    processes: &[OtherProcess],
    timeout: Option<Duration>,
) -> Result<()> {
    let at = mount.mountpoint.display();
    let store = mount.source.display();
    if !wait_until_closed(&mount.source, timeout)? {
        let why = match &other_ns_mounts_with_relation(mounts, mount, MountRelation::Inherited)[..] {
            [] => "its disk may be slow, or a container that cannot be seen from here still holds the mount"
                .to_owned(),
            copies => {
                format!("a copy of the mount is held by {} (end that process)", containers::describe(copies))
            }
        };
        let sentence = format!(
            "{at} is unmounted, but the daemon has not closed {store} after {:?}{}: {why}",
            timeout.unwrap_or(STORE_CLOSE_STALL_TIMEOUT),
            if timeout.is_none() { " without progress" } else { "" }
        );
        return Err(Error::new(Kind::Busy, sentence));
    }
    // The drive can stay busy until the last process with the FUSE connection has exited.
    for process in processes {
        process.has_ended(timeout.map_or(PROCESS_EXIT_TIMEOUT, |timeout| timeout.min(PROCESS_EXIT_TIMEOUT)));
    }
    if lock_file::was_closed_uncleanly(&mount.source)? {
        let sentence = format!(
            "{at} is unmounted, but the daemon could not close {store} cleanly: its disk failed, or it died (see its log). The next mount scans \
             every record"
        );
        return Err(Error::new(Kind::Io(libc::EIO), sentence));
    }
    Ok(())
}

/// The fencefs mount at `place`. If there is none, the error says what `place` is instead.
fn fencefs_mount_at<'a>(mounts: &'a [MountEntry], place: &Path) -> Result<&'a MountEntry> {
    let what = format!("cannot unmount {}", place.display());
    let there = mountinfo::topmost(mounts, place);
    if let Some(mount) = there.filter(|m| m.is_fencefs()) {
        return Ok(mount);
    }
    // Check for a store first: a store may have a disk to itself, which would be reported as a foreign mount below.
    if let Some(mount) = mounts.iter().rev().find(|m| m.is_fencefs() && m.source == place) {
        let at = mount.mountpoint.display();
        let word = shell_word(&mount.mountpoint);
        let sentence = format!("{what}: this is a store, which is mounted at {at} (fencefs umount {word})");
        return Err(Error::new(Kind::NotFound, sentence));
    }
    if let Some(mount) = there {
        let sentence = format!("{what}: the mount there is {}, not fencefs (use umount)", mount.fstype);
        return Err(Error::new(Kind::Invalid, sentence));
    }
    let around = mounts.iter().rev().find(|m| m.is_fencefs() && place.starts_with(&m.mountpoint));
    let hint = around.map_or(String::new(), |m| {
        format!(
            " (it is within the mount {}: fencefs umount {})",
            m.mountpoint.display(),
            shell_word(&m.mountpoint)
        )
    });
    Err(Error::new(Kind::NotFound, format!("{what}: nothing is mounted there{hint}")))
}

/// Unmounts, or says who keeps the mount busy. Stuck helper processes of earlier commands get `wait` to end.
fn unmount(place: &Path, mount: &MountEntry, wait: Duration) -> Result<()> {
    let began = Instant::now();
    let mut refusal = None;
    let mut feed_deadline = None;
    loop {
        match mountpoint::unmount(place) {
            Err(e) if e.kind() == Kind::Busy => {}
            other => return other,
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        let mut holders = holders::processes_using_device(mount.device);
        // Leave this process out. It has only inherited what it has open, and the process that passed it on is listed.
        holders.retain(|holder| holder.pid != std::process::id());
        let (left_behind, others): (Vec<_>, Vec<_>) = holders.into_iter().partition(|h| h.is_abandoned_relay);
        feed_deadline = feed_deadline.or_else(|| {
            events::end_feed_if_read_by_any(place, &others)
                .then(|| Instant::now() + FEED_READERS_CLOSE_TIMEOUT)
        });
        let is_feed_closing = feed_deadline.is_some_and(|until| Instant::now() < until);
        let patience = if left_behind.is_empty() { UNEXPLAINED_EBUSY_RETRY_TIME } else { wait };
        if is_feed_closing || others.is_empty() && began.elapsed() < patience {
            std::thread::sleep(Duration::from_millis(50));
        } else {
            // Try once more before failing, since the holders may have gone while they were looked for.
            refusal = Some(busy_error(place, &others, !left_behind.is_empty()));
        }
    }
}

fn busy_error(place: &Path, holders: &[MountUsingProcess], is_asked: bool) -> Error {
    let by = match holders {
        [] if is_asked => {
            "the daemon has not answered an earlier fencefs command, perhaps because its disk hangs"
                .to_owned()
        }
        [] => "in use by a process or mount that cannot be seen from here, such as a bind mount of it or a \
             mount on top of it"
            .to_owned(),
        holders => format!("in use by {}", holders::describe(holders)),
    };
    let at = place.display();
    let word = shell_word(place);
    let then = if holders.is_empty() && is_asked { "try again" } else { "stop using it" };
    let sentence = format!("cannot unmount {at}: {by} ({then}, or detach now: fencefs umount --lazy {word})");
    Error::new(Kind::Busy, sentence)
}

/// Waits until the store is unlocked, and returns `true` then, or if the lock cannot be seen. Returns `false` after
/// `timeout`, or without a timeout when the daemon stops making progress.
fn wait_until_closed(store: &Path, timeout: Option<Duration>) -> Result<bool> {
    let began = Instant::now();
    let mut limit = NoProgressTimeout::new(store, STORE_CLOSE_STALL_TIMEOUT);
    let mut shown = Progress::new();
    while lock_file::is_store_unlocked(store)? == Some(false) {
        let has_stalled = limit.has_expired_without_progress(&mut |phase, count| shown.update(phase, count));
        if timeout.map_or(has_stalled, |timeout| began.elapsed() >= timeout) {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use rustix::fs::FlockOperation;

    use super::*;

    #[test]
    fn only_our_mounts_are_unmounted() {
        let mounts = mountinfo::read().unwrap();
        assert!(
            fencefs_mount_at(&mounts, Path::new("/proc")).unwrap_err().to_string().contains("not fencefs")
        );
        assert!(
            fencefs_mount_at(&mounts, Path::new("/no/mount"))
                .unwrap_err()
                .to_string()
                .contains("nothing is mounted")
        );
    }

    #[test]
    fn who_names_the_store_is_told_of_its_mount() {
        let mounts = mountinfo::parse(
            b"90 27 0:63 / /srv/disk rw - ext4 /dev/sdb rw\n\
              91 27 0:64 / /mnt/a rw - fuse.fencefs /srv/a rw\n\
              92 27 0:65 / /mnt/b rw - fuse.fencefs /srv/disk rw\n",
        );
        for (store, at) in [("/srv/a", "/mnt/a"), ("/srv/disk", "/mnt/b")] {
            let told = fencefs_mount_at(&mounts, Path::new(store)).unwrap_err().to_string();
            assert!(told.ends_with(&format!("mounted at {at} (fencefs umount {at})")), "{told}");
        }
        assert_eq!(fencefs_mount_at(&mounts, Path::new("/mnt/b")).unwrap().id, 92);
    }

    #[test]
    fn a_store_is_closed_when_its_lock_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let wait_until_closed = |path: &Path| wait_until_closed(path, None).unwrap();
        assert!(wait_until_closed(dir.path()));
        let lock = File::create(dir.path().join("lock")).unwrap();
        assert!(wait_until_closed(dir.path()));
        rustix::fs::flock(&lock, FlockOperation::LockExclusive).unwrap();
        let path = dir.path().to_owned();
        let waiter = std::thread::spawn(move || wait_until_closed(&path));
        drop(lock);
        assert!(waiter.join().unwrap());
    }
}
