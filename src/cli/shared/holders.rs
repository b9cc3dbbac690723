//! Finds the processes that use a mount, by scanning /proc for descriptors, directories, programs and mappings on it.
//!
//! Nothing here sends a request to the mounted filesystem, so a hung mount cannot hang the scan.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::patience::command_pid_from_helper_cmdline;
use crate::os::other_process::pids;

/// The most processes or places that one message names.
const MAX_NAMES_PER_MESSAGE: usize = 8;
/// How long the inspection of one process may block, before another thread goes on with the next processes.
const PER_PROCESS_STUCK_TIMEOUT: Duration = Duration::from_millis(100);
/// How long after its start the scan gives up on processes whose inspection blocks.
const WHOLE_SCAN_TIMEOUT: Duration = Duration::from_secs(2);

/// A process with something of the mount in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) struct MountUsingProcess {
    pub(in crate::cli) pid: u32,
    name: String,
    /// The process is a `fencefs relay` helper whose command has exited. It ends once its daemon, of any mount, answers.
    pub(in crate::cli) is_abandoned_relay: bool,
}

/// The processes that use something on `device`, sorted by pid. Other users' processes may be missed. So is a process that
/// is stuck in exec on a filesystem that does not answer, since reading its files in /proc blocks.
pub(in crate::cli) fn processes_using_device(device: (u32, u32)) -> Vec<MountUsingProcess> {
    let pids: Arc<[u32]> = pids().collect();
    let next = Arc::new(AtomicUsize::new(0));
    let (tell, told) = channel();
    let begin = || {
        let pids = Arc::clone(&pids);
        let next = Arc::clone(&next);
        let tell = tell.clone();
        std::thread::spawn(move || {
            while let Some(pid) = pids.get(next.fetch_add(1, Ordering::Relaxed)) {
                if tell.send(process_if_using_device(*pid, device)).is_err() {
                    return;
                }
            }
        })
    };
    begin();
    let mut holders = Vec::new();
    let mut seen = 0;
    let until = Instant::now() + WHOLE_SCAN_TIMEOUT;
    while seen < pids.len() {
        match told.recv_timeout(PER_PROCESS_STUCK_TIMEOUT) {
            Ok(found) => {
                holders.extend(found);
                seen += 1;
            }
            Err(_) if Instant::now() >= until => break,
            // The scanning thread is stuck on one process. Leave it there, and start another thread for the rest.
            Err(_) => drop(begin()),
        }
    }
    holders.sort_by_key(|holder: &MountUsingProcess| holder.pid);
    holders.dedup();
    holders
}

/// Lists holders for a message, as in `pid 812 (bash), 900 (python3) and 3 more`.
pub(in crate::cli) fn describe(holders: &[MountUsingProcess]) -> String {
    format!(
        "pid {}",
        join_first_names_and_count_rest(holders.iter().map(|h| format!("{} ({})", h.pid, h.name)))
    )
}

/// Joins the first [`MAX_NAMES_PER_MESSAGE`] names and counts the rest, as in `a, b and 3 more`.
pub(in crate::cli) fn join_first_names_and_count_rest(
    names: impl ExactSizeIterator<Item = String>,
) -> String {
    let more = names.len().saturating_sub(MAX_NAMES_PER_MESSAGE);
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    names.take(MAX_NAMES_PER_MESSAGE).collect::<Vec<_>>().join(", ") + &rest
}

/// Describes the process, if it uses `device`. For a `fencefs relay` helper, describes the command that started it.
fn process_if_using_device(pid: u32, device: (u32, u32)) -> Option<MountUsingProcess> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let asker = command_pid_from_helper_cmdline(&fs::read(process.join("cmdline")).unwrap_or_default());
    let is_abandoned_relay = asker.is_some() && asker != crate::os::process::parent(pid);
    // Count every helper whose command has exited: one stuck in an open keeps the mount busy, but has no descriptor yet.
    (is_abandoned_relay || process_uses_device(pid, device)).then(|| {
        let pid = asker.filter(|_| !is_abandoned_relay).unwrap_or(pid);
        MountUsingProcess { pid, name: process_name(pid), is_abandoned_relay }
    })
}

fn process_uses_device(pid: u32, device: (u32, u32)) -> bool {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let places = ["cwd", "root", "exe"].map(|place| process.join(place));
    let mut places = places.into_iter().chain(crate::os::other_process::descriptor_links(pid));
    places.any(|place| is_path_on_device(&place, device)) || has_mapping_on_device(&process, device)
}

fn is_path_on_device(place: &Path, device: (u32, u32)) -> bool {
    let found = rustix::fs::statx(CWD, place, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
    found.is_ok_and(|stat| (stat.stx_dev_major, stat.stx_dev_minor) == device)
}

fn has_mapping_on_device(process: &Path, device: (u32, u32)) -> bool {
    let wanted = format!("{:02x}:{:02x}", device.0, device.1);
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    maps.split(|b| *b == b'\n').any(|line| line.split(|b| *b == b' ').nth(3) == Some(wanted.as_bytes()))
}

/// The command name of a process, or `?` if it cannot be read.
pub(in crate::cli) fn process_name(pid: u32) -> String {
    let name = crate::printable::escape_and_join_lines(&read_proc_file(pid, "comm"));
    if name.is_empty() { "?".to_owned() } else { name }
}

/// The text of a file in a process's directory in /proc; empty if it cannot be read.
pub(in crate::cli) fn read_proc_file(pid: u32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_holds_its_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = fs::File::create(dir.path().join("f")).unwrap();
        let stat = rustix::fs::statx(&file, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE).unwrap();
        let held = processes_using_device((stat.stx_dev_major, stat.stx_dev_minor));
        assert!(held.iter().any(|h| h.pid == std::process::id()), "{held:?}");
        assert!(processes_using_device((0xfff, 0xfffff)).iter().all(|h| h.is_abandoned_relay));
    }

    #[test]
    fn a_message_names_some() {
        let holder = |pid| MountUsingProcess { pid, name: "sh".into(), is_abandoned_relay: false };
        assert_eq!(describe(&[holder(1), holder(2)]), "pid 1 (sh), 2 (sh)");
        let many: Vec<MountUsingProcess> = (0..10).map(holder).collect();
        assert!(describe(&many).ends_with("7 (sh) and 2 more"));
    }
}
