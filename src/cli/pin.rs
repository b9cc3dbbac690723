//! `fencefs pin` and `unpin`: keep keys out of eviction's reach.
//!
//! If one file fails, both commands go on with the other files, and then exit with code 1.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::Value;

use super::shared::control_client;
use super::shared::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask, MountCallHelperProcess};
use super::{EarlyExit, print, print_to_stderr};
use crate::config::parse_duration;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;
use crate::printable;

/// Protect keys from eviction, for a given time or until they are unpinned, or list the pinned keys
#[derive(Debug, Args)]
pub(super) struct PinArgs {
    /// Files in a fencefs mount. With --list, you can also name directories
    #[arg(value_name = "FILE", required = true)]
    pub(super) files: Vec<PathBuf>,
    /// Print the pinned files that you may read at or below these paths, instead of pinning
    #[arg(long)]
    pub(super) list: bool,
    /// End the pins after this time, such as 1h. An existing pin is never shortened. The command stops at the
    /// first file for which the tenant has no room, so list a prompt's files from first to last
    #[arg(long = "for", value_name = "DURATION", conflicts_with = "list", value_parser = parse_seconds)]
    pub(super) seconds: Option<u64>,
}

/// Allow pinned keys to be evicted again
#[derive(Debug, Args)]
pub(super) struct UnpinArgs {
    /// Files in a fencefs mount
    #[arg(value_name = "FILE", required = true)]
    pub(super) files: Vec<PathBuf>,
}

/// Parses the length of a timed pin (`--for`), and rounds it up to whole seconds.
fn parse_seconds(text: &str) -> Result<u64> {
    match parse_duration(text)? {
        Duration::ZERO => {
            Err(Error::new(Kind::Invalid, "the time must be more than 0; fencefs unpin ends a pin"))
        }
        time => Ok(time.as_secs() + u64::from(time.subsec_nanos() > 0)),
    }
}

/// Pins every file. With `seconds`, the pins end after that time.
pub(super) fn pin(files: &[PathBuf], seconds: Option<u64>) -> Result<(), EarlyExit> {
    let task = if seconds.is_some() { HelperProcessTask::Retain } else { HelperProcessTask::Pin };
    run(task, files, seconds)
}

pub(super) fn unpin(files: &[PathBuf]) -> Result<(), EarlyExit> {
    run(HelperProcessTask::Unpin, files, None)
}

/// Runs `task` on every file. A failure does not stop the other files, unless the tenant has no room for a timed pin.
fn run(task: HelperProcessTask, files: &[PathBuf], seconds: Option<u64>) -> Result<(), EarlyExit> {
    let seconds = seconds.map(|seconds| PathBuf::from(seconds.to_string()));
    let start = |files: &[PathBuf]| MountCallHelperProcess::start(task, seconds.iter().chain(files));
    let mut relay = start(files)?;
    let mut outcome = Ok(());
    for (n, file) in files.iter().enumerate() {
        if relay.has_overdue_answer() {
            relay = start(&files[n..])?;
        }
        let said = relay.receive(DAEMON_ANSWER_TIMEOUT, file);
        let errno = said.as_ref().ok().and_then(|said| said.as_ref().err()?.raw_os_error());
        if task == HelperProcessTask::Retain && errno == Some(libc::EDQUOT) {
            let sentence = format!(
                "cannot pin {} (file {} of {}) or those after it: its tenant has no room for more pins; unpin some, or wait until they end",
                file.display(),
                n + 1,
                files.len()
            );
            return Err(Error::new(Kind::TenantQuota, sentence).into());
        }
        let done = if task == HelperProcessTask::Retain && errno == Some(libc::EPERM) {
            Err(Error::new(
                Kind::Invalid,
                format!("cannot pin {} for a time: it is not a key", file.display()),
            ))
        } else {
            said.and_then(|said| explain_pin_failure(file, task, said))
        };
        if let Err(e) = done {
            print_to_stderr(&e.to_string());
            if outcome.is_ok() && errno == Some(libc::ENOENT) {
                warn_if_path_in_stand_in_store(file);
            }
            outcome = Err(EarlyExit::Status(e.exit_status()));
        }
    }
    outcome
}

/// Prints the pinned files at or below each path.
pub(super) fn list(paths: &[PathBuf]) -> Result<()> {
    // A stand-in has no pins, and a listing there would cost the stored values.
    let paths: Vec<&PathBuf> = paths.iter().filter(|path| !warn_if_path_in_stand_in_store(path)).collect();
    let mut relay = MountCallHelperProcess::start(HelperProcessTask::ListPins, paths.iter().copied())?;
    for path in paths {
        let what = format!("cannot list the pins in {}", path.display());
        loop {
            let (kind, why) = match relay.receive(DAEMON_ANSWER_TIMEOUT, path)? {
                Ok(Value::Array(files)) => {
                    let files = files.iter().filter_map(Value::as_str);
                    print(files.map(|file| format!("{}\n", printable::line(file))).collect::<String>())?;
                    continue;
                }
                Ok(Value::Bool(true)) => break,
                Ok(_) => (Kind::Unsupported, "it is not on a fencefs mount"),
                // Every key has the pin attribute; only the files in .fencefs lack it.
                Err(e) if e.raw_os_error() == Some(libc::ENODATA) => (
                    Kind::Invalid,
                    "the files in .fencefs are not keys (give the mountpoint or a tenant's directory)",
                ),
                Err(e) => return Err(Error::os(what, e)),
            };
            return Err(Error::new(kind, format!("{what}: {why}")));
        }
    }
    Ok(())
}

/// Warns if a path lies in a mount that serves a stand-in store, where all stored keys are missing. Returns whether it does.
fn warn_if_path_in_stand_in_store(path: &Path) -> bool {
    let mounts = mountinfo::read().unwrap_or_default();
    let mount = std::path::absolute(path).ok().and_then(|path| mountinfo::containing(&mounts, &path));
    let mount = mount.filter(|mount| mount.is_fencefs());
    mount.is_some_and(|mount| control_client::query_and_warn_if_stand_in_store(&mount.mountpoint))
}

fn explain_pin_failure(file: &Path, task: HelperProcessTask, said: io::Result<bool>) -> Result<()> {
    let verb = if task == HelperProcessTask::Unpin { "unpin" } else { "pin" };
    let what = format!("cannot {verb} {}", file.display());
    match said {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::new(Kind::Unsupported, format!("{what}: it is not on a fencefs mount"))),
        Err(e) if matches!(e.raw_os_error(), Some(libc::EISDIR | libc::EPERM)) => Err(Error::new(
            Kind::Invalid,
            format!("{what}: only keys can be pinned, not directories or the files in .fencefs"),
        )),
        Err(e) if e.raw_os_error() == Some(libc::EACCES) => {
            Err(Error::os(format!("{what}, which needs write permission on the file"), e))
        }
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => {
            Err(Error::os(format!("{what} while a stand-in serves (repeat this once the store is back)"), e))
        }
        Err(e) => Err(Error::os(what, e)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::relay::FencefsDevices;
    use super::HelperProcessTask::{Pin, Unpin};
    use super::*;

    #[test]
    fn files_elsewhere_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let told = |file: &Path, task| {
            let said = FencefsDevices::default().set_xattr_if_on_fencefs(
                file,
                "user.fencefs.pin",
                if task == Pin { b"1" } else { b"0" },
            );
            explain_pin_failure(file, task, said).unwrap_err().to_string()
        };
        assert!(told(file.path(), Pin).ends_with("it is not on a fencefs mount"));
        assert!(told(Path::new("/no/such/file"), Unpin).starts_with("cannot unpin /no/such/file: "));
    }
}
