//! `fencefs events`: print a mount's event feed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::de::IgnoredAny;

use super::shared::control_client::{self, ControlClient};
use super::shared::holders::MountUsingProcess;
use super::shared::patience::DAEMON_ANSWER_TIMEOUT;
use super::{os_error_mapper, print, print_to_stderr};
use crate::error::Result;
use crate::os::other_process::descriptor_links;

const EVENT_FEED_PATH: &str = ".fencefs/events";
/// The size of the read buffer. It is longer than any line of the feed, so that each read returns whole lines.
const BUFFER_BYTES: usize = 1 << 20;
/// The feed is read at least this often, since a daemon that crashes does not wake a reader in poll(2).
const FEED_POLL_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// Print evictions, expiries and removals as they happen, as one JSON object per line
#[derive(Debug, Args)]
pub(super) struct EventsArgs {
    /// Where the filesystem is mounted, or a tenant's directory in it
    mountpoint: PathBuf,
}

/// Prints the feed until it ends, also across a change of the daemon.
pub(super) fn run(args: &EventsArgs) -> Result<()> {
    let path = args.mountpoint.join(EVENT_FEED_PATH);
    loop {
        // Read the status first, for a clear error if the path is no mount or the daemon does not answer.
        control_client::warn_if_from_stand_in_store(&control_client::status(&args.mountpoint)?);
        let feed = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&path);
        match print_feed(feed.map_err(os_error_mapper("open", &path))?)? {
            Ok(()) => return Ok(()),
            Err(e) if matches!(e.raw_os_error(), Some(libc::ESTALE | libc::ECONNABORTED)) => {
                print_to_stderr("a new daemon has taken over the mount; some events may be missing");
            }
            Err(e) => return Err(os_error_mapper("read", &path)(e)),
        }
    }
}

/// Copies a feed to stdout. The outer error is stdout's, the inner one the feed's.
fn print_feed(mut feed: File) -> Result<io::Result<()>> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match feed.read(&mut buffer) {
            Ok(0) => return Ok(Ok(())),
            Ok(length) => print(String::from_utf8_lossy(&buffer[..length]))?,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                match poll(&mut [PollFd::new(&feed, PollFlags::IN)], Some(&FEED_POLL_TIMEOUT)) {
                    Ok(_) | Err(rustix::io::Errno::INTR) => {}
                    Err(e) => return Ok(Err(e.into())),
                }
            }
            Err(e) => return Ok(Err(e)),
        }
    }
}

/// If one of `holders` reads the mount's event feed, has the daemon send all readers EOF. Returns whether it did so.
pub(super) fn end_feed_if_read_by_any(mountpoint: &Path, holders: &[MountUsingProcess]) -> bool {
    let links = holders.iter().flat_map(|holder| descriptor_links(holder.pid));
    let mut files = links.filter_map(|link| fs::read_link(link).ok());
    let end = || {
        let mut control = ControlClient::open(mountpoint, DAEMON_ANSWER_TIMEOUT)?;
        control.ask::<IgnoredAny>("events action=end")?.require_not_refused("events")
    };
    files.any(|file| file.ends_with(EVENT_FEED_PATH)) && end().is_ok()
}
