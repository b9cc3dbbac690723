//! The daemon's side of supervision.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use super::place::MountPaths;
use super::probation::Probation;
use super::trial;
use crate::channels::pipe::dev_null;
use crate::channels::{launch, memory, signals};
use crate::error::{Error, Kind, Result};
use crate::fuse::{ConnectionInfo, Takeover};
use crate::os::mountinfo;
use crate::os::other_process::OtherProcess;
use crate::printable::shell_word;
use crate::store::Store;
use crate::sync::spawn;

/// Takes the FUSE connection that the supervisor has passed on stdin, and points stdin to /dev/null.
pub(crate) fn take_connection(handed: ConnectionInfo, mountpoint: &Path) -> Result<Takeover> {
    let failed = |e: rustix::io::Errno| Error::os("cannot receive the FUSE connection on stdin", e);
    let kept = rustix::io::fcntl_dupfd_cloexec(std::io::stdin(), 3).map_err(failed)?;
    rustix::stdio::dup2_stdin(dev_null()?).map_err(failed)?;
    // The first daemon starts before the mount exists. Later daemons find a live mount, or a dead mount to replace.
    let is_mounted = mountinfo::fencefs_at(mountpoint)?.is_some();
    Ok(handed.take(kept, Some(mountpoint))?.with_existing_mount(is_mounted))
}

/// Opens the memfd called `name` that this daemon's supervisor keeps. One of 0.8.0 lacks the newer ones.
pub(crate) fn supervisor_memfd(name: &str) -> Option<File> {
    memory::open_memfd_of_process(std::os::unix::process::parent_id(), name)
}

/// Whether the supervisor is known not to be stopping, so that a signal to stop must have come from somebody else.
pub(crate) fn is_supervisor_known_not_stopping() -> bool {
    supervisor_memfd(memory::STOP_NOTICE_MEMFD)
        .and_then(|file| file.metadata().ok())
        .is_some_and(|meta| meta.len() == 0)
}

/// Opens a pidfd of this daemon's supervisor, which is its parent.
pub(crate) fn open_supervisor_pidfd() -> Result<OtherProcess> {
    OtherProcess::open(std::os::unix::process::parent_id())
        .ok_or_else(|| Error::new(Kind::NotFound, "cannot watch the supervisor process"))
}

/// Has this daemon release the mount, if the installed program shows that it could serve. The supervisor then starts the
/// next daemon as after a crash, whereas a signal to the supervisor would be a reload.
pub(crate) fn release_mount_for_next_daemon() -> Result<()> {
    // The self-check looks for this file in its parent, which is this process, so keep it open meanwhile.
    let _files = supervisor_memfd(memory::CONFIG_FILES_MEMFD);
    let mut words = std::env::args_os();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(
        words.filter(|word| {
            !word.as_encoded_bytes().starts_with(launch::INHERITED_CONNECTION_OPTION.as_bytes())
        }),
    );
    command.env(launch::APPLIES_TENANTS_VARIABLE, "false");
    trial::run_self_check(&mut command)
        .map_err(|e| e.context("the installed program could not serve the mount"))?;
    rustix::process::kill_process(rustix::process::getpid(), signals::HAND_OVER)
        .map_err(|e| Error::os("cannot release the mount", e))
}

/// Makes this interim daemon, which only serves until the store's daemon is ready, exit when its supervisor dies.
pub(crate) fn exit_when_supervisor_dies() -> Result<()> {
    let watched = open_supervisor_pidfd()?;
    spawn("fencefs-parent", move || {
        while !watched.has_ended(Duration::MAX) {}
        std::process::exit(1);
    })
}

/// Starts a thread that reports the supervisor's death in the log and in the status. During a take-over's probation the
/// daemon exits instead, since the old supervisor then starts one of its own.
pub(crate) fn watch_supervisor(store: &Arc<Store>, place: &MountPaths, probation: Probation) -> Result<()> {
    let watched = open_supervisor_pidfd()?;
    let store = Arc::downgrade(store);
    let place = place.clone();
    spawn("fencefs-parent", move || {
        watched.has_ended(Duration::MAX);
        if !probation.is_over() {
            log::error!("the daemon ends, since its supervisor has died during its probation");
            std::process::exit(1);
        }
        let Some(store) = store.upgrade() else { return };
        let told = format!(
            "the process {} that supervised this mount is gone: the daemon will not be restarted if it dies (fencefs mount \
             --supervise {} {}, with the same options, takes the mount over)",
            watched.pid,
            shell_word(&place.store),
            shell_word(&place.mountpoint)
        );
        log::error!("{told}");
        store.errors.note_error(told);
    })
}
