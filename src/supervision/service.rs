//! Notifies a service manager such as systemd (sd_notify). Each message is one datagram to the socket in `NOTIFY_SOCKET`.
//!
//! Only the process that the manager started sends messages. Its children do not inherit the socket's name.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use parking_lot::Mutex;

use crate::printable::escape_and_join_lines;
use crate::store::StandInCause;

const NOTIFY_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// The environment variable with the timeout of the service manager's watchdog, in microseconds.
const WATCHDOG_TIMEOUT_VARIABLE: &str = "WATCHDOG_USEC";
/// The environment variable with the pid of the process that must send the watchdog's pings.
const WATCHDOG_PID_VARIABLE: &str = "WATCHDOG_PID";
/// The time by which each report of progress extends the manager's timeout for a start, reload or stop.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// Builds a command whose environment lacks the service manager's socket and watchdog timeout.
pub(super) fn command_without_manager_env(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_remove(NOTIFY_SOCKET_VARIABLE).env_remove(WATCHDOG_TIMEOUT_VARIABLE);
    command
}

/// Sends sd_notify messages to the service manager, if one started this process.
#[derive(Debug, Default)]
pub(crate) struct ServiceNotifier {
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The suffix of each status line while a stand-in store serves in place of the real one. It is empty otherwise.
    stand_in: Mutex<String>,
}

impl ServiceNotifier {
    /// Uses the socket that `NOTIFY_SOCKET` names. Without a usable name, the result sends nothing.
    pub(crate) fn from_environment() -> ServiceNotifier {
        ServiceNotifier::with_socket(std::env::var_os(NOTIFY_SOCKET_VARIABLE))
    }

    fn with_socket(name: Option<OsString>) -> ServiceNotifier {
        let Some(name) = name.filter(|name| !name.is_empty()) else { return ServiceNotifier::default() };
        let address = match name.as_bytes() {
            [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest),
            _ => SocketAddr::from_pathname(&name),
        };
        let socket = address.and_then(|address| Ok((UnixDatagram::unbound()?, address)));
        let warn = |e: &_| log::warn!("cannot connect to the service manager at {}: {e}", name.display());
        ServiceNotifier { socket: socket.inspect_err(warn).ok(), ..ServiceNotifier::default() }
    }

    /// How often to ping the manager's watchdog, which is half its timeout. `None` if it expects no pings from us.
    pub(crate) fn watchdog_ping_interval(&self) -> Option<Duration> {
        let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
        let meant = number(WATCHDOG_PID_VARIABLE).is_none_or(|pid| pid == u64::from(std::process::id()));
        let usec = number(WATCHDOG_TIMEOUT_VARIABLE).filter(|usec| *usec > 0)?;
        (meant && self.socket.is_some()).then(|| Duration::from_micros(usec / 2))
    }

    /// Reports progress in opening or closing the store, which extends the manager's timeout and pings its watchdog.
    pub(crate) fn progress(&self, phase: &str, count: u64) {
        let more = TIMEOUT_EXTENSION.as_micros();
        let status = self.status_line(&format!("{phase}: {count}"));
        self.send(&format!("{status}\nEXTEND_TIMEOUT_USEC={more}\nWATCHDOG=1"));
    }

    /// Tells the service manager that the mount answers requests.
    pub(crate) fn ready(&self, mountpoint: &Path) {
        let status = self.status_line(&format!("Serving {}", mountpoint.display()));
        self.send(&format!("READY=1\n{status}"));
    }

    /// Pings the service manager's watchdog.
    pub(crate) fn ping_watchdog(&self) {
        self.send("WATCHDOG=1");
    }

    /// Sets the status line that `systemctl status` shows.
    pub(crate) fn status(&self, sentence: &str) {
        self.send(&self.status_line(sentence));
    }

    /// Has the next status lines say why a stand-in store serves in place of the real one. `None` removes that remark.
    pub(super) fn set_stand_in_cause(&self, cause: Option<StandInCause>) {
        let why = cause.map(|cause| match cause {
            StandInCause::Opening => "while the store is being opened",
            StandInCause::Drive => "without the drive; see fencefs status",
            StandInCause::Store => "since the store does not open; see fencefs status",
            StandInCause::Coordinator => "since the store cannot join its fleet; see fencefs status",
            StandInCause::Daemon => "since the store's daemon does not start; see fencefs status",
        });
        *self.stand_in.lock() = why.map(|why| format!(" (a stand-in serves {why})")).unwrap_or_default();
    }

    fn status_line(&self, sentence: &str) -> String {
        format!("STATUS={}{}", escape_and_join_lines(sentence), self.stand_in.lock())
    }

    /// Tells the service manager that the unmount has begun.
    pub(crate) fn stopping(&self) {
        self.send("STOPPING=1\nSTATUS=Unmounting");
    }

    fn send(&self, message: &str) {
        if let Some((socket, address)) = &self.socket
            && let Err(e) = socket.send_to_addr(message.as_bytes(), address)
        {
            log::warn!("cannot send {message:?} to the service manager: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_datagrams_of_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        let heard = || {
            let mut bytes = [0; 256];
            let length = manager.recv(&mut bytes).unwrap();
            String::from_utf8(bytes[..length].to_vec()).unwrap()
        };
        let service = ServiceNotifier::with_socket(Some(path.clone().into()));
        service.progress("re\ncover", 7);
        assert_eq!(heard(), "STATUS=re; cover: 7\nEXTEND_TIMEOUT_USEC=30000000\nWATCHDOG=1");
        service.ready(Path::new("/m"));
        assert_eq!(heard(), "READY=1\nSTATUS=Serving /m");
        service.stopping();
        assert_eq!(heard(), "STOPPING=1\nSTATUS=Unmounting");
    }

    #[test]
    fn a_socket_may_have_no_file() {
        let name = format!("fencefs-test-{}", std::process::id());
        let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        ServiceNotifier::with_socket(Some(format!("@{name}").into())).ping_watchdog();
        let mut bytes = [0; 64];
        let length = manager.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"WATCHDOG=1");
    }

    #[test]
    fn nobody_is_told_where_nobody_listens() {
        for name in [None, Some(OsString::new()), Some("/no/such/socket".into())] {
            ServiceNotifier::with_socket(name).ping_watchdog();
        }
    }
}
