//! Checks whether a drive can serve. A separate process does that, since a thread that is stuck on a hung drive would keep
//! its own process from exiting.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;

use super::drive;
use crate::cli::{os_error_mapper, print};
use crate::config::format_size;
use crate::error::{Error, Kind, Result};
use crate::os::block_progress::BlockDevices;
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process::{OWN_PROGRAM, OtherProcess};
use crate::store::StoreRoot;

/// A drive hangs if a check has taken this long while the drive has completed no write. The default watchdog waits longer.
const DRIVE_HANG_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a drive without I/O statistics may be silent before it counts as hung. It may only be in a long writeback.
const HANG_TIMEOUT_WITHOUT_IO_STATS: Duration = Duration::from_secs(300);

/// Print why a drive cannot serve a store (started by `mount`)
#[derive(Debug, Clone, Args)]
pub(in crate::cli) struct Drive {
    /// Where the drive should be mounted
    pub(super) path: PathBuf,
    /// The store, which need not exist yet
    pub(super) store: PathBuf,
    /// The value of --min-free in bytes, or 0 if it is a percentage or not given
    pub(super) min_free_bytes: u64,
}

/// Why the store's drive cannot be used, as a check has found.
#[derive(Debug, Clone)]
pub(super) struct DriveFault {
    pub(super) cause: String,
    /// Whether a call that touches the drive may hang.
    pub(super) may_hang: bool,
}

impl Drive {
    /// Runs `fencefs check-drive`, which prints why the drive cannot serve, or nothing if it can.
    pub(in crate::cli) fn print_fault(&self) -> Result<()> {
        self.check_in_this_process().or_else(|e| print(e.to_string()))
    }

    fn check_in_this_process(&self) -> Result<()> {
        drive::require_store_on_mounted_drive(&self.path, &self.store)?;
        drive::refuse_bind_mount(&self.path)?;
        let existing = self.store.ancestors().find(|dir| !matches!(dir.try_exists(), Ok(false)));
        let existing = existing.unwrap_or(&self.path);
        if let Err(e) = StoreRoot::probe_disk(existing)
            && e.is_of_disk()
        {
            return Err(e);
        }
        require_min_free_fits_disk(self.min_free_bytes, size_of_filesystem(existing)?)
    }

    /// Checks the drive, and gives up when it hangs, or after `limit`.
    pub(super) fn find_fault_within(&self, limit: Duration) -> Option<DriveFault> {
        let Ok(mut check) = DriveCheckProcess::start(self) else {
            return self
                .check_in_this_process()
                .err()
                .map(|e| DriveFault { cause: e.to_string(), may_hang: false });
        };
        let began = Instant::now();
        while !check.has_ended(Duration::from_millis(100)) {
            if check.clock.has_detected_hang() || began.elapsed() >= limit {
                return Some(DriveFault { cause: self.hang_message(), may_hang: true });
            }
        }
        check.read_drive_fault_from_stdout().map(|cause| DriveFault { cause, may_hang: false })
    }

    /// The message that says that this drive hangs.
    pub(super) fn hang_message(&self) -> String {
        format!("the drive {} hangs (the kernel's log may say why)", self.path.display())
    }

    /// The mount that is at the drive's path now, if there is one.
    pub(super) fn current_mount_entry(&self) -> Option<MountEntry> {
        mountinfo::read_topmost_at(&self.path).ok()?
    }
}

pub(super) fn size_of_filesystem(dir: &Path) -> Result<u64> {
    let disk =
        rustix::fs::statvfs(dir).map_err(os_error_mapper("find the size of the filesystem of", dir))?;
    Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
}

/// Refuses a `--min-free` that leaves nothing of the disk.
pub(super) fn require_min_free_fits_disk(min_free_bytes: u64, disk_bytes: u64) -> Result<()> {
    if min_free_bytes < disk_bytes || min_free_bytes == 0 {
        return Ok(());
    }
    let why = format!(
        "--min-free of {} leaves no room on the store's filesystem of {}",
        format_size(min_free_bytes),
        format_size(disk_bytes)
    );
    Err(Error::new(Kind::Invalid, why))
}

/// A running `fencefs check-drive` process. Dropping it kills the process.
pub(super) struct DriveCheckProcess {
    child: Child,
    process: Option<OtherProcess>,
    pub(super) clock: DriveHangDetector,
}

impl DriveCheckProcess {
    pub(super) fn start(drive: &Drive) -> Result<DriveCheckProcess> {
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("fencefs").arg("check-drive").args([&drive.path, &drive.store]);
        command.arg(drive.min_free_bytes.to_string());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let child = command.spawn().map_err(os_error_mapper("check the drive", &drive.path))?;
        Ok(DriveCheckProcess {
            process: OtherProcess::open(child.id()),
            child,
            clock: DriveHangDetector::start(drive),
        })
    }

    pub(super) fn has_ended(&self, wait: Duration) -> bool {
        self.process.as_ref().is_none_or(|process| process.has_ended(wait))
    }

    /// The fault that the finished check has printed, or `None` if the drive works.
    pub(super) fn read_drive_fault_from_stdout(mut self) -> Option<String> {
        let mut cause = String::new();
        self.child.stdout.take()?.read_to_string(&mut cause).ok()?;
        Some(cause).filter(|cause| !cause.is_empty())
    }
}

impl Drop for DriveCheckProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.try_wait());
    }
}

/// Measures how long a drive has completed no write, to tell a hung drive from one that is only busy.
pub(super) struct DriveHangDetector {
    devices: BlockDevices,
    writes: Option<u64>,
    looked_at: Instant,
    silence: Duration,
}

impl DriveHangDetector {
    pub(super) fn start(drive: &Drive) -> DriveHangDetector {
        let devices = drive.current_mount_entry().map(|mount| BlockDevices::of(&mount)).unwrap_or_default();
        let writes = devices.completed_writes();
        DriveHangDetector { devices, writes, looked_at: Instant::now(), silence: Duration::ZERO }
    }

    /// Whether the drive has completed no write for so long that it counts as hung. Call it at least every two seconds.
    pub(super) fn has_detected_hang(&mut self) -> bool {
        // Count at most two seconds, since a longer gap means that this process was frozen.
        self.silence += self.looked_at.elapsed().min(Duration::from_secs(2));
        self.looked_at = Instant::now();
        let writes = self.devices.completed_writes();
        if writes != self.writes {
            self.writes = writes;
            self.silence = Duration::ZERO;
        }
        self.silence >= if writes.is_some() { drive_hang_timeout() } else { HANG_TIMEOUT_WITHOUT_IO_STATS }
    }
}

fn drive_hang_timeout() -> Duration {
    fail::fail_point!("drive.hangs_soon", |_| DRIVE_HANG_TIMEOUT / 5);
    DRIVE_HANG_TIMEOUT
}
