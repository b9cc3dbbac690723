//! `fencefs relay`: the helper process that makes a command's calls on a mount, so that a hung daemon cannot block the command.

use std::collections::HashMap;
use std::fs::{self, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};

use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::fs::{AtFlags, CWD, StatxFlags, XattrFlags};
use serde_json::Value;

use super::doctor::probe;
use super::shared::patience::HelperProcessTask;
use super::{EarlyExit, print_unescaped};
use crate::channels::lock_file;
use crate::error::Result;
use crate::format::layout;
use crate::os::mountinfo;

const PIN_XATTR: &str = "user.fencefs.pin";
const RETAIN_XATTR: &str = "user.fencefs.retain";
/// How often this helper process, during a long task, tells the command that started it that the daemon still answers.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Ask a daemon, and tell what it answers (started by the commands that ask one)
#[derive(Debug, Args)]
pub(super) struct RelayArgs {
    /// The process that has started this helper and waits for its answers
    #[arg(value_name = "PID")]
    asker: u32,
    /// What to do
    task: HelperProcessTask,
    /// The mounts, tenant directories or files to do the task on
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
}

/// Does the task, and prints `reply JSON` or `failed ERRNO` for each path or each command to the control file.
pub(super) fn run(args: &RelayArgs) -> Result<(), EarlyExit> {
    let mut devices = FencefsDevices::default();
    for path in args.paths.iter().skip((args.task == HelperProcessTask::Retain).into()) {
        let file = |name: &str| fs::read_to_string(path.join(".fencefs").join(name)).map(Value::from);
        let mut set =
            |name: &str, value: &[u8]| devices.set_xattr_if_on_fencefs(path, name, value).map(Value::from);
        let done = match args.task {
            HelperProcessTask::Control => return relay_control_commands(path),
            HelperProcessTask::Progress => return print_store_open_or_close_progress(path),
            HelperProcessTask::Status => file("status"),
            HelperProcessTask::Requests => file("requests"),
            HelperProcessTask::Fleet => file("fleet"),
            HelperProcessTask::Look => {
                rustix::fs::statx(CWD, path, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)
                    .map(|_| Value::Null)
                    .map_err(io::Error::from)
            }
            HelperProcessTask::Store => Ok(path.join(layout::SUPERBLOCK).is_file().into()),
            HelperProcessTask::Resolve => {
                fs::canonicalize(path).map(|path| serde_json::json!(path.as_os_str()))
            }
            HelperProcessTask::Disk => probe::probe_store_disk(path),
            HelperProcessTask::Rights => probe::probe_user_rights(path),
            HelperProcessTask::ListPins => list_pins(&mut devices, path).map(Value::from),
            HelperProcessTask::Pin => set(PIN_XATTR, b"1"),
            HelperProcessTask::Unpin => set(PIN_XATTR, b"0"),
            HelperProcessTask::Retain => set(RETAIN_XATTR, args.paths[0].as_os_str().as_encoded_bytes()),
        };
        // Stop at the first timed pin that exceeds the quota, since a prompt's later files are useless without that one.
        let is_last = args.task == HelperProcessTask::Retain
            && matches!(&done, Err(e) if e.raw_os_error() == Some(libc::EDQUOT));
        print_unescaped(&done.map_or_else(|e| format_failure_line(&e), |said| format!("reply {said}\n")))?;
        if is_last {
            break;
        }
    }
    Ok(())
}

fn format_failure_line(e: &io::Error) -> String {
    format!("failed {}\n", e.raw_os_error().unwrap_or(libc::EIO))
}

fn relay_control_commands(mountpoint: &Path) -> Result<(), EarlyExit> {
    let opened = OpenOptions::new().read(true).write(true).open(mountpoint.join(".fencefs/control"));
    let mut file = match opened {
        Ok(file) => BufReader::new(file),
        Err(e) => {
            return Err(print_unescaped(&format_failure_line(&e))
                .map_or_else(EarlyExit::Failed, |()| EarlyExit::Status(1)));
        }
    };
    print_unescaped("reply null\n")?;
    for line in io::stdin().lines().map_while(|line| line.ok()) {
        let sent = file.get_mut().write_all(format!("{line}\n").as_bytes());
        let mut reply = String::new();
        let read = file.read_line(&mut reply);
        print_unescaped(&match (read, sent) {
            (Ok(1..), _) => format!("reply {}\n", reply.trim_end()),
            (_, Err(e)) | (Err(e), _) => format_failure_line(&e),
            (Ok(0), Ok(())) => "failed 0\n".to_owned(),
        })?;
    }
    Ok(())
}

/// For each line on stdin, prints the progress in opening or closing the store behind `place`, if that has changed.
fn print_store_open_or_close_progress(place: &Path) -> Result<(), EarlyExit> {
    let store = store_of_mount_containing(place);
    let read = || store.as_deref().and_then(lock_file::open_or_close_progress);
    let mut last = read();
    for _ in io::stdin().lines().map_while(|line| line.ok()) {
        let note = read();
        if note != last {
            print_unescaped(&format!("reply {}\n", serde_json::json!(note)))?;
            last = note;
        }
    }
    Ok(())
}

/// The store of the mount that a path leads into. Nothing in that mount is looked up, since it may not answer.
fn store_of_mount_containing(place: &Path) -> Option<PathBuf> {
    let mounts = mountinfo::read().ok()?;
    let mut rest = std::path::absolute(place).ok()?;
    let mut walked = PathBuf::new();
    // The loop is bounded, since symbolic links may form a cycle.
    for _ in 0..libc::PATH_MAX {
        let mut components = rest.components();
        match components.next()? {
            Component::ParentDir => _ = walked.pop(),
            name => walked.push(name),
        }
        rest = components.as_path().to_owned();
        if let Some(mount) = mounts.iter().rfind(|m| m.is_fencefs() && m.mountpoint == walked) {
            return Some(mount.source.clone());
        }
        if let Ok(target) = fs::read_link(&walked) {
            walked.pop();
            rest = target.join(rest);
        }
    }
    None
}

/// Whether each device that was met is a fencefs mount. The mount table is slow to read, so it is read once for each.
#[derive(Default)]
pub(super) struct FencefsDevices(HashMap<(u32, u32), bool>);

impl FencefsDevices {
    fn have(&mut self, file: &Path) -> io::Result<bool> {
        // The device never changes, so the kernel need not ask the daemon for fresh attributes.
        let stat = rustix::fs::statx(CWD, file, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        let device = (stat.stx_dev_major, stat.stx_dev_minor);
        if let Some(known) = self.0.get(&device) {
            return Ok(*known);
        }
        let mounts = mountinfo::read().map_err(|e| io::Error::from_raw_os_error(e.errno()))?;
        let is_fencefs = mounts.iter().any(|m| m.is_fencefs() && m.device == device);
        self.0.insert(device, is_fencefs);
        Ok(is_fencefs)
    }

    /// Sets an xattr if the file is on a fencefs mount, and returns whether it is. Another filesystem would accept the xattr
    /// without acting on it.
    pub(super) fn set_xattr_if_on_fencefs(
        &mut self,
        file: &Path,
        name: &str,
        value: &[u8],
    ) -> io::Result<bool> {
        if !self.have(file)? {
            return Ok(false);
        }
        rustix::fs::setxattr(file, name, value, XattrFlags::empty())?;
        Ok(true)
    }
}

/// Prints the files under `top` with a lasting or timed pin as JSON lists, and `[]` as a heartbeat. False if not fencefs.
fn list_pins(devices: &mut FencefsDevices, top: &Path) -> io::Result<bool> {
    if !devices.have(top)? {
        return Ok(false);
    }
    let mut reported = Instant::now();
    let mut report = |pinned: Option<&Path>| {
        if pinned.is_none() && reported.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }
        reported = Instant::now();
        writeln!(io::stdout(), "reply {}", Value::from_iter(pinned.map(Path::to_string_lossy)))
    };
    let mut pending = vec![(top.to_owned(), fs::metadata(top)?.file_type())];
    while let Some((path, kind)) = pending.pop() {
        let mut visit = || {
            if kind.is_dir() {
                for entry in fs::read_dir(&path)? {
                    let entry = entry?;
                    pending.push((entry.path(), entry.file_type()?));
                    report(None)?;
                }
            } else if kind.is_file() {
                let mut value = [0];
                rustix::fs::getxattr(&path, PIN_XATTR, &mut value[..])?;
                let is_retained = || rustix::fs::getxattr(&path, RETAIN_XATTR, &mut [0; 16][..]).is_ok();
                report((value == *b"1" || is_retained()).then_some(&path))?;
            }
            Ok::<(), io::Error>(())
        };
        visit().or_else(|e| match e.raw_os_error() {
            // Keys are evicted and removed during the walk.
            Some(libc::ENOENT | libc::ESTALE) => Ok(()),
            // The list has what this user may read, so it leaves out other users' tenants.
            Some(libc::EACCES) if path != top => Ok(()),
            _ => Err(e),
        })?;
    }
    Ok(true)
}
