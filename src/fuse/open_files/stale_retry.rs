//! Requests that another program's replacement overtakes: the inode that they are about has lost its key.

use std::fs::File;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::Stale;
use crate::fuse::namespace::access::wants;
use crate::fuse::reply::stale_entry;
use crate::fuse::threads::pool::Job;
use crate::fuse::writes::ticket::Arrival;
use crate::store::NodeId;
use crate::store::legacy::OpenValue;

/// How often one request is overtaken before it is given up.
pub(super) const MOST_OVERTAKES: u32 = 128;
/// After how many tries whoever replaces the value is waited for: its thread may have no processor just now.
const QUICK_TRIES: u32 = 8;
const PAUSE: Duration = Duration::from_micros(10);

/// The tries of a request that others overtake; a tenth of a second at most.
pub(in crate::fuse) fn tries() -> impl Iterator<Item = u32> {
    (1..=MOST_OVERTAKES).inspect(|n| {
        if *n > QUICK_TRIES {
            std::thread::sleep(PAUSE * *n);
        }
    })
}

/// ENOENT, for a request that a second lookup cannot help.
fn absent() -> Error {
    Error::new(Kind::NotFound, "no such key any more")
}

/// How long a SETATTR waits for the kernel to forget an entry.
const FORGET_WAIT: Duration = Duration::from_secs(1);

impl Fs {
    /// Whether a request failed since its inode, no directory, has lost its key.
    pub(super) fn has_lost_key(&self, id: NodeId, e: &Error) -> bool {
        let is_lost = || !self.store.is_named(id) || self.store.has_expired(id);
        matches!(e.kind(), Kind::Stale | Kind::NotFound) && is_lost() && !self.store.is_directory(id)
    }

    /// What a request by path is told whose inode has lost its key: the kernel looks the path up once more, and judges
    /// permissions anew. Who comes back without having looked has a descriptor of it, and no key.
    pub(in crate::fuse) fn overtaken(self: &Arc<Self>, who: Caller, id: NodeId, e: Error) -> Error {
        if !self.has_lost_key(id, &e) {
            return e;
        }
        match who.arrival == Arrival::ByDescriptor {
            // Who has it open asks about the inode, and not the key.
            true if self.opens.node(id).is_some() => e,
            true => absent(),
            false if self.held(who, id).is_some_and(|held| held.is_removed()) => absent(),
            false => self.request_retry(who, id),
        }
    }

    /// Changes what a key says of itself, asked for of an inode that may have been overwritten: on ext4 it is the key's all the same.
    pub(in crate::fuse) fn change_key<T>(
        &self,
        who: Caller,
        id: NodeId,
        change: impl Fn(NodeId) -> Result<T>,
    ) -> Result<T> {
        let mut at = self.key_of(who, id);
        let mut done = change(at);
        for _ in tries() {
            // An overwrite that has read the attributes before this change is linked by the time this returns.
            self.store.wait_for_publication(at);
            let next = self.key_of(who, id);
            // Overwritten meanwhile: what was changed may be the old value alone.
            let is_overtaken = match &done {
                Ok(_) => true,
                Err(e) => self.has_lost_key(at, e),
            };
            if next == at || !is_overtaken {
                break;
            }
            at = next;
            done = change(at);
        }
        // Who has the old inode, or is still led to it by the kernel, sees the same there.
        if at != id
            && done.is_ok()
            && let Err(e) = change(id)
        {
            log::debug!("what was overwritten does not say what its key says: {e}");
        }
        done
    }

    /// Runs `then` once the kernel asks for what a key says of itself, which was changed by a request about the inode that it had before.
    /// Somebody may be looking its name up at this moment, with the answer from before the change: that has ended once the name is
    /// forgotten.
    pub(in crate::fuse) fn after_forgetting_key(self: &Arc<Self>, key: Option<NodeId>, then: Job) {
        let Some((id, name)) = key.and_then(|id| Some((id, self.store.place(id).ok()?))) else {
            return then();
        };
        let fs = Arc::clone(self);
        self.after_forgetting_or(FORGET_WAIT, Some(name), move || {
            fs.cache.forget_attributes(id);
            then();
        });
    }

    /// Runs `then` once the kernel has forgotten an entry, or after `wait`: for a request that holds its inode's lock in the kernel. The
    /// invalidation takes the directory's lock, which an unlink or a rename may hold while it waits for that inode.
    pub(super) fn after_forgetting_or(
        &self,
        wait: Duration,
        stale: Stale,
        then: impl FnOnce() + Send + 'static,
    ) {
        if stale.is_none() {
            return then();
        }
        let (sender, forgotten) = mpsc::channel::<()>();
        self.cache.after_forgetting(stale, Box::new(move || drop(sender)));
        self.workers.run_waiting(move || {
            if forgotten.recv_timeout(wait) == Err(mpsc::RecvTimeoutError::Timeout) {
                log::debug!("a directory is locked: an entry is forgotten after the answer");
            }
            then();
        });
    }

    /// The node that stands for an inode's key, where that was overwritten.
    pub(in crate::fuse) fn key_of(&self, who: Caller, id: NodeId) -> NodeId {
        if self.store.is_named(id) || self.unpublished(who, id).is_some() {
            return id;
        }
        self.store.overwritten_by(id).unwrap_or(id)
    }

    /// The file of an inode that has lost its key, for who has it open and opens it again through its descriptor.
    pub(super) fn nameless_file(&self, id: NodeId) -> Option<Arc<File>> {
        let open = self.opens.node(id).filter(|open| open.span.is_none() && !open.is_cancelled())?;
        Some(Arc::clone(&open.file))
    }

    /// The value that stands now where an inode lost its key.
    pub(super) fn successor_value(&self, id: NodeId) -> Result<(NodeId, OpenValue)> {
        // The successor may be overtaken as well.
        for _ in tries() {
            let next = self.store.successor(id).ok_or_else(absent)?;
            if let Some(value) = self.store.open_without_hit(next, None)? {
                return Ok((next, value));
            }
        }
        Err(stale_entry())
    }

    /// The same for who names the inode by a descriptor that never opened it (O_PATH): the old value is gone, and the kernel
    /// judged nothing but that one's permissions.
    pub(super) fn open_successor(&self, who: Caller, id: NodeId, flags: i32) -> Result<(NodeId, OpenValue)> {
        let (next, value) = self.successor_value(id)?;
        self.may_use(who, (next, &value.file), wants(flags))?;
        Ok((next, value))
    }
}
