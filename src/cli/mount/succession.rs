//! `--take-over`: how one supervisor passes a live mount to another, such as the next pod of a DaemonSet.
//!
//! Every supervisor keeps an empty file in memory, its [`Offer`]. A successor opens that through /proc, locks it, and asks the daemon
//! to let go. The old supervisor finds the lock and starts no further daemon. If the successor's daemon comes up, the successor writes
//! a byte to the file. If the lock is released without that byte, the old supervisor resumes.
//!
//! A supervisor of version 0.1 has no offer. It is stopped while its daemon lets go, and then killed.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;

use rustix::fs::FlockOperation;
use rustix::process::{Signal, pidfd_send_signal};

use crate::error::{Error, Kind, Result};
use crate::os::{self, lock_exclusive, memory_file};

/// The name of a supervisor's own offer among its descriptors, which may include its predecessor's.
pub(super) fn offer_name(supervisor: u32) -> String {
    format!("fencefs-offer-{supervisor}")
}

/// The old supervisor's side.
pub(super) struct Offer(File);

impl Offer {
    pub(super) fn new() -> Result<Offer> {
        memory_file(&offer_name(std::process::id())).map(Offer)
    }

    /// Whether a successor is taking the mount over, or has taken it and still runs.
    pub(super) fn is_claimed(&self) -> Result<bool> {
        let is_free = lock_exclusive(&self.0)?;
        rustix::fs::flock(&self.0, FlockOperation::Unlock)
            .map_err(|e| Error::os("cannot release a lock", e))?;
        Ok(!is_free)
    }

    /// Whether a successor's daemon has served the mount.
    pub(super) fn is_taken(&self) -> Result<bool> {
        Ok(os::stat(&self.0)?.size_bytes > 0)
    }
}

/// The successor's side: the supervisor that has the mount now.
#[derive(Debug)]
pub(super) struct Predecessor {
    lock: File,
    /// The process of a version 0.1 supervisor.
    without_offer: Option<OwnedFd>,
    is_confirmed: bool,
}

impl Predecessor {
    pub(super) fn with_offer(offer: File) -> Predecessor {
        Predecessor { lock: offer, without_offer: None, is_confirmed: false }
    }

    /// `lock` is any file that rival successors would lock too.
    pub(super) fn without_offer(process: OwnedFd, lock: File) -> Predecessor {
        Predecessor { lock, without_offer: Some(process), is_confirmed: false }
    }

    /// Keeps it from starting another daemon, until this is dropped.
    pub(super) fn claim(&mut self) -> Result<()> {
        if !lock_exclusive(&self.lock)? {
            // The rival may have stopped it, and it must stay so.
            self.without_offer = None;
            return Err(Error::new(Kind::Busy, "another process is taking it over"));
        }
        self.signal(Signal::STOP)
    }

    /// To be called once its daemon has let go. Returns the claim if the predecessor would resume when that is dropped.
    pub(super) fn displace(self) -> Result<Option<Predecessor>> {
        // Any other signal would have it unmount.
        self.signal(Signal::KILL)?;
        Ok(self.without_offer.is_none().then_some(self))
    }

    /// Tells it that the successor's daemon serves the mount.
    pub(super) fn confirm(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.is_confirmed, true) {
            return Ok(());
        }
        self.lock.write_all(b"1").map_err(|e| Error::os("cannot confirm the take-over", e))
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        match self.without_offer.as_ref().map(|process| pidfd_send_signal(process, signal)) {
            None | Some(Ok(()) | Err(rustix::io::Errno::SRCH)) => Ok(()),
            Some(Err(e)) => Err(Error::os("cannot signal the previous supervisor", e)),
        }
    }
}

impl Drop for Predecessor {
    fn drop(&mut self) {
        if let Err(e) = self.signal(Signal::CONT) {
            log::error!("{e}");
        }
    }
}
