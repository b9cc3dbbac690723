//! How `--reload` gives a supervisor or a daemon new arguments, and learns the result.
//!
//! Each of them keeps a file in memory. The command opens it through /proc, locks it, writes a request and sends a signal. The
//! file's first byte is the state, and is written last. Arguments or an error's text follow it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use super::memory;
use crate::error::{Error, Kind, Result};
use crate::os::{lock_exclusive, memory_file};

const STATE_EMPTY: u8 = 0;
const STATE_REQUESTED: u8 = b'?';
const STATE_REQUEST_TAKEN: u8 = b'.';
const STATE_APPLIED: u8 = b'+';
const STATE_REFUSED: u8 = b'-';
const STATE_NEEDS_HAND_OVER: u8 = b'>';

/// The name of the mailbox's memfd, by which a command finds it among the descriptors of the process `owner`.
fn mailbox_memfd_name(owner: u32) -> String {
    format!("fencefs-reload-{owner}")
}

/// The answer of a supervisor or daemon to a request for a reload.
pub(crate) enum ReloadAnswer {
    Applied,
    /// The reload has failed for this reason, and nothing has changed.
    Refused(String),
    /// The daemon cannot apply the new options itself and has changed nothing. The supervisor must start a new daemon.
    NeedsHandOver,
}

/// An open memfd through which `mount --reload` sends arguments to a supervisor or daemon and gets the answer.
pub(crate) struct ReloadMailbox(File);

impl ReloadMailbox {
    /// Makes the memfd through which this process receives reload requests.
    pub(crate) fn new() -> Result<ReloadMailbox> {
        memory_file(&mailbox_memfd_name(std::process::id())).map(ReloadMailbox)
    }

    /// Opens a process's memfd for reload requests. `None` if the process is ending, or is a daemon that has yet to make it.
    pub(crate) fn of_process(owner: u32) -> Option<ReloadMailbox> {
        memory::open_memfd_of_process(owner, &mailbox_memfd_name(owner)).map(ReloadMailbox)
    }

    /// Keeps other commands from reloading until the mailbox is dropped.
    pub(crate) fn lock(&self) -> Result<()> {
        match lock_exclusive(&self.0)? {
            // Clear any request that an exited command has left. A request counts while the file is locked, as it now is.
            true => self.write(STATE_EMPTY, &[]),
            false => Err(Error::new(Kind::Busy, "another reload is under way")),
        }
    }

    /// Locks the mailbox and leaves a request there. The request is void once the mailbox is dropped.
    pub(crate) fn post_request(&self, argv: &[OsString]) -> Result<()> {
        self.lock()?;
        self.write(STATE_REQUESTED, argv.join(OsStr::new("\0")).as_bytes())
    }

    /// The answer to the request, or `None` while the mailbox's owner has not given it.
    pub(crate) fn poll_answer(&self) -> Result<Option<ReloadAnswer>> {
        Ok(match self.read()? {
            (STATE_APPLIED, _) => Some(ReloadAnswer::Applied),
            (STATE_REFUSED, why) => Some(ReloadAnswer::Refused(String::from_utf8_lossy(&why).into_owned())),
            (STATE_NEEDS_HAND_OVER, _) => Some(ReloadAnswer::NeedsHandOver),
            _ => None,
        })
    }

    /// Returns the arguments of a new request whose command still waits, if there is one, and marks it as taken.
    pub(crate) fn take_request(&self) -> Result<Option<Vec<OsString>>> {
        let (state, words) = self.read()?;
        let argv: Vec<OsString> =
            words.split(|b| *b == 0).map(|word| OsStr::from_bytes(word).into()).collect();
        // Every request begins with `mount STORE MOUNTPOINT`.
        if state != STATE_REQUESTED || argv.len() < 3 || !memory::is_locked(&self.0)? {
            return Ok(None);
        }
        self.write(STATE_REQUEST_TAKEN, &[]).map(|()| Some(argv))
    }

    /// Whether the command that left the last taken request is still waiting for the answer.
    pub(crate) fn is_requester_waiting(&self) -> Result<bool> {
        Ok(self.read()?.0 == STATE_REQUEST_TAKEN && memory::is_locked(&self.0)?)
    }

    /// Answers the request that was taken last.
    pub(crate) fn post_answer(&self, answer: &ReloadAnswer) -> Result<()> {
        match (self.read()?.0, answer) {
            (STATE_REQUEST_TAKEN, ReloadAnswer::Applied) => self.write(STATE_APPLIED, &[]),
            (STATE_REQUEST_TAKEN, ReloadAnswer::Refused(why)) => self.write(STATE_REFUSED, why.as_bytes()),
            (STATE_REQUEST_TAKEN, ReloadAnswer::NeedsHandOver) => self.write(STATE_NEEDS_HAND_OVER, &[]),
            _ => Ok(()),
        }
    }

    /// Reads the state byte and its text. While the other process writes, the state is [`STATE_EMPTY`] or the previous one.
    fn read(&self) -> Result<(u8, Vec<u8>)> {
        let mut file = &self.0;
        let mut state = [STATE_EMPTY];
        let mut text = Vec::new();
        // Read the state first. It is written last, so its text is complete by then.
        let read = file.read_at(&mut state, 0).and_then(|_| file.seek(SeekFrom::Start(1)));
        read.and_then(|_| file.read_to_end(&mut text))
            .map_err(|e| Error::os("cannot read the state of a reload", e))?;
        Ok((state[0], text))
    }

    fn write(&self, state: u8, text: &[u8]) -> Result<()> {
        let written = self.0.set_len(0).and_then(|()| self.0.write_all_at(text, 1));
        let written = written.and_then(|()| self.0.write_all_at(&[state], 0));
        written.map_err(|e| Error::os("cannot write the state of a reload", e))
    }
}
