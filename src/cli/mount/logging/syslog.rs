//! The local syslog socket, which journald serves as well.
//!
//! Sending never waits, unlike syslog(3): the log daemon may itself be waiting for this mount. Each message is addressed anew, so
//! a log daemon that starts late or restarts is found.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use log::Level;

use crate::error::{Error, Result};
use crate::printable;

/// The environment variable that names another syslog socket. An empty value switches syslog off.
const SOCKET_VARIABLE: &str = "FENCEFS_SYSLOG_SOCKET";
const DEFAULT_SOCKET: &str = "/dev/log";

/// The socket to log to, unless syslog is switched off.
pub(super) fn socket_path() -> Option<PathBuf> {
    let path = std::env::var_os(SOCKET_VARIABLE).unwrap_or_else(|| DEFAULT_SOCKET.into());
    (!path.is_empty()).then(|| path.into())
}

/// The number by which syslog and the journal know a level.
pub(super) fn severity(level: Level) -> i32 {
    match level {
        Level::Error => libc::LOG_ERR,
        Level::Warn => libc::LOG_WARNING,
        Level::Info => libc::LOG_INFO,
        Level::Debug | Level::Trace => libc::LOG_DEBUG,
    }
}

/// Sends the messages of one mount.
pub(super) struct Syslog {
    socket: UnixDatagram,
    path: PathBuf,
    mountpoint: PathBuf,
    /// The number of messages that could not be sent since the last successful one.
    lost: AtomicU64,
}

impl Syslog {
    pub(super) fn new(path: PathBuf, mountpoint: PathBuf) -> Result<Syslog> {
        let failed = |e| Error::os("cannot make a socket for syslog (--log-file FILE needs none)", e);
        let socket = UnixDatagram::unbound().map_err(failed)?;
        socket.set_nonblocking(true).map_err(failed)?;
        Ok(Syslog { socket, path, mountpoint, lost: AtomicU64::new(0) })
    }

    /// Sends one line. The log daemon adds the time.
    pub(super) fn send(&self, level: Level, message: &str) {
        let priority = libc::LOG_DAEMON | severity(level);
        let lost = self.lost.swap(0, Ordering::Relaxed);
        let gap = if lost > 0 { format!(" ({lost} earlier messages were lost)") } else { String::new() };
        let line = format!(
            "<{priority}>fencefs[{}]: {}: {message}{gap}",
            std::process::id(),
            self.mountpoint.display()
        );
        if self.socket.send_to(printable::line(&line).as_bytes(), &self.path).is_err() {
            self.lost.fetch_add(lost + 1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_daemon_that_is_absent_or_stuck_costs_messages_and_no_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let syslog = Syslog::new(path.clone(), "/m".into()).unwrap();
        (0..2).for_each(|_| syslog.send(Level::Info, "early"));
        let daemon = UnixDatagram::bind(path).unwrap();
        while syslog.lost.load(Ordering::Relaxed) < 3 {
            syslog.send(Level::Warn, "late");
        }
        let mut first = [0; 256];
        let length = daemon.recv(&mut first).unwrap();
        let expected =
            format!("<28>fencefs[{}]: /m: late (2 earlier messages were lost)", std::process::id());
        assert_eq!(&first[..length], expected.as_bytes());
    }
}
