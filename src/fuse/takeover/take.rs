//! How a daemon takes over a supervisor's connection, whether or not another daemon has served it.
//!
//! The kernel sends INIT only once. The supervisor keeps that message, and each daemon feeds it to fuser through a socket.
//! The first daemon's answer goes to the kernel, and every later daemon's answer must match it. The connection's descriptor
//! then replaces the socket.
//!
//! The kernel's cache from earlier daemons is invalidated before the store is opened: the connection's epoch is raised, or
//! the cache is swept ([`super::sweep`]). Their inode numbers and handles are recognised
//! ([`crate::fuse::inodes::incarnation`]) and get ESTALE.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use fuser::{Config, Filesystem, InitFlags, Session};

use super::sweep;
use crate::error::{Error, Kind, Result};
use crate::fuse::inodes::incarnation::Incarnation;
use crate::fuse::inodes::inherited::MissingDirectoryCreator;
use crate::fuse::inodes::{journal, lines};
use crate::os::{device, notify};
use std::path::Path;

const MAX_INIT_REPLY_BYTES: usize = 4096;

/// What a daemon is told of the connection that it gets. Its text form stands on the daemon's command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The sequence number of the daemon that gets the connection.
    pub incarnation: Incarnation,
    /// The connection's number in fusectl.
    pub connection: u32,
    pub(super) first_message: Vec<u8>,
    pub(super) answer: Option<Vec<u8>>,
    /// The path of the journal, in which one daemon tells the next which inode numbers the kernel has.
    pub(super) known: String,
}

impl fmt::Display for ConnectionInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answer = self.answer.as_deref().unwrap_or_default();
        let [first, answer] = [&self.first_message[..], answer].map(|bytes| STANDARD_NO_PAD.encode(bytes));
        write!(f, "{}:{}:{first}:{answer}:{}", self.incarnation.0, self.connection, self.known)
    }
}

impl FromStr for ConnectionInfo {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let why = "it does not describe a FUSE connection; only the supervisor passes this option";
        let wrong = || Error::new(Kind::Invalid, why);
        let [incarnation, connection, first, answer, known] =
            <[&str; 5]>::try_from(text.split(':').collect::<Vec<_>>()).map_err(|_| wrong())?;
        let bytes = |text: &str| STANDARD_NO_PAD.decode(text).map_err(|_| wrong());
        let answer = bytes(answer)?;
        Ok(ConnectionInfo {
            incarnation: Incarnation(incarnation.parse().map_err(|_| wrong())?),
            connection: connection.parse().map_err(|_| wrong())?,
            first_message: bytes(first)?,
            answer: (!answer.is_empty()).then_some(answer),
            known: known.to_owned(),
        })
    }
}

/// A connection that this daemon holds and does not serve yet.
#[derive(Debug)]
pub struct Takeover {
    handed: ConnectionInfo,
    /// The supervisor's descriptor. INIT was read through it, and so can only be answered through it.
    kept: OwnedFd,
    own: OwnedFd,
    known: File,
    continues_mount: bool,
    pub(in crate::fuse) make_missing: Option<MissingDirectoryCreator>,
}

impl ConnectionInfo {
    /// Clones a descriptor of the connection `kept`, and invalidates the kernel's cache. Call this before the store is
    /// opened, so that no change in the store can leave an outdated entry in that cache. With a `mountpoint` it also works
    /// before Linux 6.16, by invalidating inode by inode.
    pub(crate) fn take(self, kept: OwnedFd, mountpoint: Option<&Path>) -> Result<Takeover> {
        let own = device::clone_connection(kept.as_fd())?;
        let known = OpenOptions::new().read(true).write(true).open(&self.known);
        let known = known.map_err(|e| {
            Error::os("cannot take the mount over: the supervisor's list of inodes cannot be opened", e)
        })?;
        if self.answer.is_some() {
            let forgotten = notify::increment_dentry_epoch(own.as_fd()).or_else(|e| {
                let text =
                    journal::read(&known).map_err(|e| Error::os("cannot read the list of inodes", e))?;
                sweep::invalidate_cache_without_epoch(
                    &own,
                    mountpoint.ok_or(e)?,
                    self.connection,
                    lines::kernel_cached_inode_numbers(&text),
                )
            });
            forgotten.map_err(|e| e.context("cannot take the mount over"))?;
        }
        Ok(Takeover {
            continues_mount: self.had_earlier_daemon(),
            handed: self,
            kept,
            own,
            known,
            make_missing: None,
        })
    }

    /// Whether an earlier daemon has answered the kernel on this connection.
    pub(crate) fn had_earlier_daemon(&self) -> bool {
        self.answer.is_some()
    }

    /// Starts a fuser session by replaying the kernel's INIT to it. Returns the session and its answer.
    pub(in crate::fuse) fn start_session_by_replaying_init<F: Filesystem>(
        &self,
        fs: F,
        config: Config,
    ) -> Result<(Session<F>, Vec<u8>)> {
        let failed = |e| Error::os("cannot take the mount over", e);
        let (kernel, ours) = UnixDatagram::pair().map_err(failed)?;
        kernel.send(&self.first_message).map_err(failed)?;
        let session = Session::from_fd(fs, ours.into(), config.acl, config).map_err(failed)?;
        kernel.set_nonblocking(true).map_err(failed)?;
        let mut answer = vec![0; MAX_INIT_REPLY_BYTES];
        let length = kernel.recv(&mut answer).map_err(failed)?;
        answer.truncate(length);
        Ok((session, answer))
    }

    /// Whether this answer to INIT is compatible with the answer that the kernel got from the first daemon.
    pub(in crate::fuse) fn accepts_init_reply(&self, answer: &[u8]) -> bool {
        self.answer
            .as_ref()
            .is_none_or(|first| are_init_replies_compatible(first, &comparable_init_reply(answer)))
    }

    /// The connection's number in fusectl.
    pub fn connection(&self) -> u32 {
        self.connection
    }

    /// The process ID of the supervisor that keeps the connection, or that kept it when this was written.
    pub fn keeper(&self) -> Option<u32> {
        self.known.strip_prefix("/proc/")?.split('/').next()?.parse().ok()
    }
}

impl Takeover {
    /// Keeps earlier daemons' directories that the store lacks for the next daemon. `make` creates one when it is used.
    pub(crate) fn with_missing_directory_creator(self, make: MissingDirectoryCreator) -> Takeover {
        Takeover { make_missing: Some(make), ..self }
    }

    /// Notes whether a mount is in place that this daemon serves or replaces.
    pub(crate) fn with_existing_mount(self, is_mounted: bool) -> Takeover {
        Takeover { continues_mount: self.continues_mount || is_mounted, ..self }
    }

    /// Whether this daemon follows another one of the same mount, also on a new connection.
    pub fn continues_mount(&self) -> bool {
        self.continues_mount
    }

    /// Whether an earlier daemon has answered the kernel on this connection.
    pub(in crate::fuse) fn had_earlier_daemon(&self) -> bool {
        self.handed.had_earlier_daemon()
    }

    /// This daemon's sequence number on the connection.
    pub fn incarnation(&self) -> Incarnation {
        self.handed.incarnation
    }

    /// The number of the connection.
    pub fn connection(&self) -> u32 {
        self.handed.connection
    }

    /// Whether the connection allows idmapped mounts; `None` if no daemon has served it yet.
    pub(in crate::fuse) fn allows_idmap(&self) -> Option<bool> {
        let high_flags =
            u32::from_ne_bytes(self.handed.answer.as_ref()?.get(INIT_REPLY_HIGH_FLAGS)?.try_into().ok()?);
        Some(InitFlags::from_bits_retain(u64::from(high_flags) << 32).contains(InitFlags::FUSE_ALLOW_IDMAP))
    }

    /// Duplicates the descriptor of the file in which each daemon lists the kernel's inode numbers for the next.
    pub(in crate::fuse) fn journal_file(&self) -> Result<File> {
        self.known
            .try_clone()
            .map_err(|e| Error::os("cannot duplicate the descriptor of the supervisor's list of inodes", e))
    }

    /// Starts the session that serves the connection. Also returns the answer to INIT that the next daemon must match.
    pub(in crate::fuse) fn start_session<F: Filesystem>(
        self,
        fs: F,
        config: Config,
    ) -> Result<(Session<F>, Vec<u8>)> {
        let (session, answer) = self.handed.start_session_by_replaying_init(fs, config)?;
        if !self.handed.accepts_init_reply(&answer) {
            let why = "cannot take the mount over: it was made with another --passthrough or --allow-other, or by an incompatible version; unmount it and mount again";
            return Err(Error::new(Kind::Unsupported, why));
        }
        if self.handed.answer.is_none() {
            let number =
                self.handed.first_message.get(REQUEST_UNIQUE_ID_BYTES).and_then(|it| it.try_into().ok());
            let refuse = |number| notify::refuse_interrupts(self.kept.as_fd(), u64::from_ne_bytes(number));
            if let Some(Err(e)) = number.map(refuse) {
                log::info!("{e}");
            }
            let told = rustix::io::write(&self.kept, &answer);
            told.map_err(|e| Error::os("cannot take the mount over", e))?;
        }
        device::Number::of(session.as_fd()).becomes(self.own.as_fd())?;
        Ok((session, comparable_init_reply(&answer)))
    }
}

/// An answer to INIT as daemons compare it. It lacks `FUSE_NO_EXPORT_SUPPORT`, for which only the first daemon's choice
/// counts. Its minor version is the newest that 0.8.0 accepts, since later ones only add what the mount declines.
fn comparable_init_reply(answer: &[u8]) -> Vec<u8> {
    let mut answer = answer.to_vec();
    let flag = (InitFlags::FUSE_NO_EXPORT_SUPPORT.bits() >> 32) as u32;
    answer
        .iter_mut()
        .skip(INIT_REPLY_HIGH_FLAGS.start)
        .zip(flag.to_ne_bytes())
        .for_each(|(byte, bits)| *byte &= !bits);
    if let Some(minor) = answer.get_mut(INIT_REPLY_MINOR_VERSION) {
        minor.copy_from_slice(&COMPATIBLE_FUSE_MINOR_VERSIONS.end().to_ne_bytes());
    }
    answer
}

/// The bytes of a request's header that hold its unique id.
const REQUEST_UNIQUE_ID_BYTES: std::ops::Range<usize> = 8..16;
/// The bytes of an answer to INIT that hold the protocol's minor version. They follow the header and the major version.
const INIT_REPLY_MINOR_VERSION: std::ops::Range<usize> = 20..24;
/// The bytes of an answer to INIT that limit background requests. The first daemon's limits stay in force.
const INIT_REPLY_BACKGROUND_LIMITS: std::ops::Range<usize> = 32..36;
/// The bytes of an answer to INIT that hold the upper half of its flags.
const INIT_REPLY_HIGH_FLAGS: std::ops::Range<usize> = 48..52;
/// The bytes of an INIT reply with passthrough's stacking depth. The first daemon's depth stays, and suits later daemons.
const INIT_REPLY_STACK_DEPTH: std::ops::Range<usize> = 52..56;
/// Minor versions of the FUSE protocol that have the same messages, and differ only in features that a daemon must ask for.
const COMPATIBLE_FUSE_MINOR_VERSIONS: std::ops::RangeInclusive<u32> = 40..=44;

/// Whether a daemon that gives this `answer` to INIT can take over from a daemon that answered `first`.
fn are_init_replies_compatible(first: &[u8], answer: &[u8]) -> bool {
    let split = |answer: &[u8]| {
        let mut rest = answer.to_vec();
        let minor = u32::from_ne_bytes(rest.get(INIT_REPLY_MINOR_VERSION)?.try_into().ok()?);
        for range in [INIT_REPLY_MINOR_VERSION, INIT_REPLY_BACKGROUND_LIMITS, INIT_REPLY_STACK_DEPTH] {
            rest.get_mut(range)?.fill(0);
        }
        COMPATIBLE_FUSE_MINOR_VERSIONS.contains(&minor).then_some(rest)
    };
    first == answer || split(first).is_some_and(|first| Some(first) == split(answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_of_another_version_goes_on_where_it_says_the_same() {
        let answer = |minor: u32, last: u8| {
            let mut answer = vec![7; 80];
            answer[INIT_REPLY_MINOR_VERSION].copy_from_slice(&minor.to_ne_bytes());
            answer[79] = last;
            answer
        };
        assert!(
            are_init_replies_compatible(&answer(40, 1), &answer(44, 1))
                && are_init_replies_compatible(&answer(44, 1), &answer(40, 1))
        );
        assert!(are_init_replies_compatible(&answer(50, 1), &answer(50, 1)));
        assert!(!are_init_replies_compatible(&answer(40, 1), &answer(44, 2)), "other features");
        assert!(
            !are_init_replies_compatible(&answer(39, 1), &answer(44, 1))
                && !are_init_replies_compatible(&answer(44, 1), &answer(45, 1))
        );
        assert!(
            !are_init_replies_compatible(&answer(40, 1), &answer(44, 1)[..79])
                && !are_init_replies_compatible(&answer(40, 1), &[])
        );
    }

    #[test]
    fn a_connection_is_described_in_one_word() {
        for answer in [None, Some(vec![0, 1, 255])] {
            let incarnation = Incarnation(300);
            let handed = ConnectionInfo {
                incarnation,
                connection: 7,
                first_message: vec![9; 104],
                answer,
                known: "/proc/1/fd/3".into(),
            };
            let text = handed.to_string();
            assert!(!text.contains(char::is_whitespace), "{text}");
            assert_eq!(text.parse::<ConnectionInfo>().unwrap(), handed);
        }
        for wrong in ["", "0:1:AA:", "-1:1:AA::", "0:x:AA::", "0:1:!::", "0:1:AA:::"] {
            assert!(wrong.parse::<ConnectionInfo>().is_err(), "{wrong}");
        }
    }
}
