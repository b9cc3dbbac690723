//! Finds, signals and awaits other processes. Some of these calls can wait for the process, so no request handler may use them.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_send_signal};

use crate::error::{Error, Result};

/// The path of the running executable, which works even after its file was replaced.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";

/// The path by which this program was started.
pub(crate) fn installed_program() -> Result<PathBuf> {
    std::env::current_exe().map_err(|e| Error::os("cannot find the fencefs program", e))
}

/// Whether two paths lead to the same file, or neither exists.
pub(crate) fn is_same_file(a: impl AsRef<Path>, b: impl AsRef<Path>) -> bool {
    let file = |path: &Path| path.metadata().map(|meta| (meta.dev(), meta.ino())).ok();
    file(a.as_ref()) == file(b.as_ref())
}

/// Another process, referred to by a pidfd, so that it is never confused with a later process of the same ID.
#[derive(Debug)]
pub(crate) struct OtherProcess {
    pub(crate) pid: u32,
    pidfd: OwnedFd,
}

impl OtherProcess {
    /// Returns `None` if the process is gone.
    pub(crate) fn open(pid: u32) -> Option<OtherProcess> {
        super::process::open_pidfd(pid).map(|pidfd| OtherProcess { pid, pidfd })
    }

    /// Waits at most `wait` until the process and all of its threads have ended, and returns whether they have.
    pub(crate) fn has_ended(&self, wait: Duration) -> bool {
        let mut polled = [PollFd::new(&self.pidfd, PollFlags::IN)];
        let wait = wait.try_into().ok();
        rustix::io::retry_on_intr(|| poll(&mut polled, wait.as_ref())).is_ok_and(|ready| ready > 0)
    }

    /// Sends a signal. Succeeds also if the process has already ended.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(e) => Err(Error::os(format!("cannot signal process {}", self.pid), e)),
        }
    }

    /// Duplicates the descriptor through which the process has `file` open.
    pub(crate) fn duplicate_descriptor_for(&self, file: &Path) -> Option<OwnedFd> {
        pidfd_getfd(&self.pidfd, descriptor_number(self.pid, file)?, PidfdGetfdFlags::empty()).ok()
    }
}

/// The number of a descriptor through which a process has `file` open.
pub(crate) fn descriptor_number(pid: u32, file: &Path) -> Option<i32> {
    let found =
        descriptor_links(pid).find(|link| std::fs::read_link(link).is_ok_and(|target| target == file));
    found?.file_name()?.to_str()?.parse().ok()
}

/// The links in /proc for a process's descriptors; none if it has ended.
pub(crate) fn descriptor_links(pid: u32) -> impl Iterator<Item = std::path::PathBuf> {
    std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The processes in /proc, in ascending order.
pub(crate) fn pids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The words of a process's command line; none if it has ended.
pub(crate) fn command_line(pid: u32) -> Vec<OsString> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = line.strip_suffix(&[0]).into_iter().flat_map(|line| line.split(|b| *b == 0));
    words.map(|word| OsStr::from_bytes(word).into()).collect()
}

/// How a process ended, in words.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (_, Some(signal)) => format!("signal {signal}"),
        (Some(code), None) => format!("exit status {code}"),
        (None, None) => "no exit status".to_owned(),
    }
}
