//! `--serve-without-drive`: the threads that notice when a drive stops serving, and when it can serve again.
//!
//! # A drive that fails or hangs (docs/reference/operations.md)
//!
//! With `--serve-without-drive`, a drive that fails repeatedly stays unused for up to 10 minutes.
//! A reload ends that pause, and so does unmounting the drive.
//!
//! - A drive counts as hung only after 5 minutes if one of its devices has no I/O statistics (`queue/iostats`).
//! - Calls that go straight to a hung drive, with passthrough or through a lent descriptor, hang inside the kernel.
//!   Before Linux 6.9, so do the calls that the daemon had begun.
//!   Such a drive needs `umount --lazy`.
//! - A drive that hangs at boot can delay the start, and so can an automount of the drive.
//! - systemd waits 90 seconds for a drive in fstab, unless its line has `x-systemd.device-timeout=`.

use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use super::drive_check::{Drive, DriveCheckProcess, DriveHangDetector};
use super::outline_file::OutlineFile;
use crate::channels::launch::DAMAGED_STORE_CAUSE_PREFIX;
use crate::channels::pipe::ParentPipe;
use crate::error::Result;
use crate::os::{self, Timespec};
use crate::store::{StandInCause, Store, StoreRoot};
use crate::supervision::serving::DRIVE_RETRY_PAUSE;
use crate::supervision::supervised;
use crate::sync::spawn;

const THREAD_NAME: &str = "fencefs-drive";
const DRIVE_WATCH_TICK: Duration = Duration::from_secs(1);
/// The time between two checks of a faulty drive, to see whether it works again.
const FAULTY_DRIVE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The number of ticks between two test writes to a drive that serves.
const TICKS_BETWEEN_TEST_WRITES: u64 = 5;
/// How long a failed disk may take to recover before the daemon gives it up, which costs a scan of the store later.
const DISK_FAILURE_GRACE_MS: u64 = 3000;

/// The daemon's store, once it is open.
pub(super) type WatchedStore = Arc<OnceLock<Weak<Store>>>;

/// Tells the supervisor if the drive fails or hangs, or the store is deleted. The watch ends when the result is dropped.
pub(super) fn watch_for_outage(
    drive: Drive,
    outline: Arc<OutlineFile>,
    supervisor: Arc<ParentPipe>,
) -> Result<WatchedStore> {
    let watched = WatchedStore::default();
    let for_checks = Arc::downgrade(&watched);
    let for_report = Arc::downgrade(&watched);
    let (tell, results) = channel();
    let checked = drive.clone();
    let device = drive.current_mount_entry().map(|mount| mount.device);
    spawn(THREAD_NAME, move || {
        for tick in 1.. {
            std::thread::sleep(DRIVE_WATCH_TICK);
            let Some(store) = for_checks.upgrade().map(|watched| store_if_open(&watched)) else { return };
            drop(tell.send(find_outage_cause(
                &checked,
                device,
                store.as_deref(),
                tick % TICKS_BETWEEN_TEST_WRITES == 0,
            )));
        }
    })?;
    spawn(THREAD_NAME, move || {
        let mut clock = None;
        let cause = loop {
            match results.recv_timeout(2 * DRIVE_WATCH_TICK) {
                _ if for_report.strong_count() == 0 => return,
                Ok(Some(cause)) => break cause,
                Ok(None) => clock = None,
                Err(_)
                    if clock.get_or_insert_with(|| DriveHangDetector::start(&drive)).has_detected_hang() =>
                {
                    break drive.hang_message();
                }
                Err(_) => {}
            }
        };
        if let Some(store) = for_report.upgrade().and_then(|watched| store_if_open(&watched)) {
            outline.update_without_disk_access(store);
        }
        supervisor.report_drive_outage(&cause);
    })?;
    Ok(watched)
}

fn store_if_open(watched: &WatchedStore) -> Option<Arc<Store>> {
    watched.get()?.upgrade()
}

/// Returns why the drive cannot serve, if so. Until the store is open, a failure is left to make the opening itself fail.
fn find_outage_cause(
    drive: &Drive,
    device: Option<(u32, u32)>,
    store: Option<&Store>,
    writes: bool,
) -> Option<String> {
    if writes && drive.current_mount_entry().zip(device).is_some_and(|(mount, first)| mount.device != first) {
        return Some(format!("another drive was mounted at {}", drive.path.display()));
    }
    // An open store probes its disk itself, so wait for that probe. Either call blocks for as long as the drive hangs.
    if writes && !store.is_some_and(|store| store.disk_check.request_and_await_disk_check()) {
        drop(StoreRoot::probe_disk(&drive.store));
    }
    let store = store?;
    if let Err(e) = store.disk_check.require_store_files_exist() {
        return Some(format!("{DAMAGED_STORE_CAUSE_PREFIX}{e}"));
    }
    let failure = store.disk_check.disk_status().failure?;
    let has_lasted = Timespec::now().millis().abs_diff(failure.since_ms) >= DISK_FAILURE_GRACE_MS;
    has_lasted.then(|| format!("the drive {} has failed: {}", drive.path.display(), failure.cause))
}

/// Starts a thread that hands the mount to a new daemon once the drive works. Until then it reports the fault to the
/// stand-in store and the supervisor. It waits out `pause` first, unless the drive is unmounted or replaced.
pub(super) fn spawn_drive_recovery_watcher(
    drive: Drive,
    pause: Duration,
    stand_in: &Arc<Store>,
    parent: Option<Arc<ParentPipe>>,
) -> Result<()> {
    let tell = move |cause: StandInCause| {
        parent.iter().for_each(|parent| parent.report_stand_in_cause(cause.name()))
    };
    stand_in.disk.stand_in_cause().into_iter().for_each(&tell);
    let supervisor = supervised::open_supervisor_pidfd()?;
    let stand_in = Arc::downgrade(stand_in);
    let note = move |cause, why: &str| {
        let stand_in = stand_in.upgrade();
        stand_in
            .as_ref()
            .and_then(|it| it.disk.missing_drive())
            .is_some_and(|drive| drive.note_cause(cause, why))
    };
    let report = move |cause: StandInCause, why: &str| {
        if note(cause, why) {
            log::error!("the mount still serves {}: {why}", cause.message_phrase());
            tell(cause);
        }
    };
    spawn(THREAD_NAME, move || {
        let mut due = Instant::now() + pause;
        // The kernel reuses a mount's ID at once.
        let instance = |(major, minor)| os::superblock_instance_id(rustix::fs::makedev(major, minor));
        let mounted = || drive.current_mount_entry().map(|it| (it.id, it.device, instance(it.device)));
        let mut last_mount = mounted();
        while !supervisor.has_ended(FAULTY_DRIVE_CHECK_INTERVAL) {
            if mounted() != last_mount {
                last_mount = mounted();
                due = Instant::now();
            }
            if let Some(why) = check_drive_waiting_out_hang(&drive, &|why| report(StandInCause::Drive, why)) {
                report(StandInCause::Drive, &why);
            } else if Instant::now() >= due {
                due = Instant::now() + DRIVE_RETRY_PAUSE;
                if let Err(e) = supervised::release_mount_for_next_daemon() {
                    report(StandInCause::Daemon, &format!("the drive works, but {e}"));
                }
            }
        }
    })
}

/// Returns the drive's fault, if any. Waits for a hung check until the drive is unmounted, as new checks would hang too.
fn check_drive_waiting_out_hang(drive: &Drive, report: &impl Fn(&str)) -> Option<String> {
    let mount_id = || drive.current_mount_entry().map(|mount| mount.id);
    let checked_mount = mount_id();
    let mut check = match DriveCheckProcess::start(drive) {
        Ok(check) => check,
        Err(e) => return Some(e.to_string()),
    };
    while !check.has_ended(DRIVE_WATCH_TICK) {
        if mount_id() != checked_mount {
            return Some(drive.hang_message());
        }
        if check.clock.has_detected_hang() {
            report(&drive.hang_message());
        }
    }
    check.read_drive_fault_from_stdout()
}
