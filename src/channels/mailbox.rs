//! How `--reload` gives a supervisor new arguments, and learns the result.
//!
//! Every supervisor keeps a file in memory. The command opens it through /proc, locks it, writes a request and sends SIGUSR1. The
//! file's first byte is the state, and is written last. Arguments or an error's text follow it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use super::memory;
use crate::error::{Error, Kind, Result};
use crate::os::{lock_exclusive, memory_file};

const EMPTY: u8 = 0;
const REQUESTED: u8 = b'?';
const TAKEN: u8 = b'.';
const APPLIED: u8 = b'+';
const REFUSED: u8 = b'-';

/// The name of a supervisor's mailbox among its descriptors.
fn name(supervisor: u32) -> String {
    format!("fencefs-reload-{supervisor}")
}

/// Either side's handle of the file.
pub(crate) struct Mailbox(File);

impl Mailbox {
    /// Makes this supervisor's mailbox.
    pub(crate) fn new() -> Result<Mailbox> {
        memory_file(&name(std::process::id())).map(Mailbox)
    }

    /// Opens the mailbox of a supervisor. One before version 0.3 has none.
    pub(crate) fn of(supervisor: u32) -> Option<Mailbox> {
        memory::find(supervisor, &name(supervisor)).map(Mailbox)
    }

    /// Locks the mailbox and leaves a request there. The request is void once the mailbox is dropped.
    pub(crate) fn request(&self, argv: &[OsString]) -> Result<()> {
        if !lock_exclusive(&self.0)? {
            return Err(Error::new(Kind::Busy, "another reload is under way"));
        }
        self.write(REQUESTED, argv.join(OsStr::new("\0")).as_bytes())
    }

    /// The supervisor's answer, if it has given one.
    pub(crate) fn outcome(&self) -> Result<Option<Result<()>>> {
        Ok(match self.read()? {
            (APPLIED, _) => Some(Ok(())),
            (REFUSED, why) => {
                Some(Err(Error::new(Kind::Invalid, String::from_utf8_lossy(&why).into_owned())))
            }
            _ => None,
        })
    }

    /// Takes the arguments of a new request.
    pub(crate) fn take(&self) -> Result<Option<Vec<OsString>>> {
        let (state, words) = self.read()?;
        let argv: Vec<OsString> =
            words.split(|b| *b == 0).map(|word| OsStr::from_bytes(word).into()).collect();
        // Every request begins with `mount STORE MOUNTPOINT`.
        if state != REQUESTED || argv.len() < 3 || !memory::is_locked(&self.0)? {
            return Ok(None);
        }
        self.write(TAKEN, &[]).map(|()| Some(argv))
    }

    /// Whether the command still waits whose request was taken last.
    pub(crate) fn is_awaited(&self) -> Result<bool> {
        Ok(self.read()?.0 == TAKEN && memory::is_locked(&self.0)?)
    }

    /// Answers the request that was taken last: with the reason if it is refused.
    pub(crate) fn answer(&self, refusal: Option<&str>) -> Result<()> {
        match (self.read()?.0, refusal) {
            (TAKEN, None) => self.write(APPLIED, &[]),
            (TAKEN, Some(why)) => self.write(REFUSED, why.as_bytes()),
            _ => Ok(()),
        }
    }

    /// The state and its text. The other side may be writing, which shows as [`EMPTY`] or as the state before.
    fn read(&self) -> Result<(u8, Vec<u8>)> {
        let (mut file, mut state, mut text) = (&self.0, [EMPTY], Vec::new());
        // The state first: the text that belongs to it is complete by then.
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
