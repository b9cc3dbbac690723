//! `StandInScreen` applies the stand-in's table (`control/stand_in.rs`) to the kernel's requests.
//! It owns the names of recent creates, and the threads that it has sent into a retry.
//! It may call the room `AccessControl`.
//!
//! The kernel may cache nothing of a stand-in, so each path walk reaches the daemon. A call that must wait does so in
//! the first request of its walk. It holds no directory's lock there, behind which gets would queue.

mod subject;
mod walk;

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::Arc;

use fuser::Errno;
use lru::LruCache;
use parking_lot::Mutex;

use crate::config::MountSettings;
use crate::control::stand_in::{RequestKind, Subject, Treatment, treatment};
use crate::error::Result;
use crate::fuse::access::AccessControl;
use crate::fuse::access::entry::RequestName;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::Inodes;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::takeover::held::HeldRequests;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::ticket::Call;
use crate::os::kernel::{self, Feature};
use crate::store::NodeId;
use crate::store::disk::Disk;
use crate::store::records::Records;
use crate::store::stand_in::StandInState;
use crate::store::tree::KeyTree;
use crate::workers::Workers;

pub(super) use subject::About;

/// How many created names are remembered. A program unlinks its temporary file right after the write has failed.
const CREATED_NAMES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

type Name = (NodeId, Box<[u8]>);

enum Verdict {
    Serve,
    /// The request unlinks a refused put, and may be served once [`StandInScreen::supersede_refused_put`] has run.
    ServeSuperseded,
    Hold,
    Fail(Errno),
}

/// Holds or refuses what a stand-in cannot answer. No other mount has one.
pub(super) struct StandInScreen {
    /// The names of recently created files, including those whose write has failed.
    created: Mutex<LruCache<Name, ()>>,
    /// The threads that were answered with ESTALE, and whose next request waits.
    retrying: Mutex<HashSet<u32>>,
    access: Arc<AccessControl>,
    held: Arc<HeldRequests>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    settings: Arc<MountSettings>,
    stand_in_state: Arc<StandInState>,
    tree: Arc<KeyTree>,
    records: Arc<Records>,
    disk: Arc<Disk>,
}

tables!(StandInScreen {
    created, retrying
} except {
    access, held, workers, cache, inodes, settings, stand_in_state, tree, records, disk
});

impl StandInScreen {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        settings: &Arc<MountSettings>,
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        held: &Arc<HeldRequests>,
        access: &Arc<AccessControl>,
    ) -> Arc<Self> {
        Arc::new(StandInScreen {
            created: Mutex::new(LruCache::new(CREATED_NAMES)),
            retrying: Mutex::default(),
            access: Arc::clone(access),
            held: Arc::clone(held),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            settings: Arc::clone(settings),
            stand_in_state: Arc::clone(store.stand_in_state()),
            tree: Arc::clone(store.tree()),
            records: Arc::clone(store.records()),
            disk: Arc::clone(store.disk()),
        })
    }

    /// Returns the reply of a request that may be served. Any other request is held, or is answered through `fail`.
    pub(super) fn screen<R: Send + 'static>(
        &self,
        who: Caller,
        asked: RequestKind<'_>,
        about: About<'_>,
        reply: R,
        fail: fn(R, Errno),
    ) -> Option<R> {
        self.enforce(self.judge(who, asked, about), who, reply, fail)
    }

    /// Remembers a CREATE's name, so that a program which cleans up after a refused put need not wait in its unlink.
    pub(super) fn note_created(&self, who: Caller, name: &RequestName) {
        if let Ok(entry) = self.access.named(who, name) {
            self.created.lock().put((entry.at.dir, entry.at.name), ());
        }
    }

    fn enforce<R: Send + 'static>(
        &self,
        verdict: Verdict,
        who: Caller,
        reply: R,
        fail: fn(R, Errno),
    ) -> Option<R> {
        match verdict {
            Verdict::Serve | Verdict::ServeSuperseded => return Some(reply),
            Verdict::Hold => self.held.hold(who.tid, move |errno| fail(reply, errno)),
            Verdict::Fail(errno) => fail(reply, errno),
        }
        None
    }

    fn judge(&self, who: Caller, asked: RequestKind<'_>, about: About<'_>) -> Verdict {
        let subject = self.subject_in_stand_in(who, about);
        match (treatment(&self.disk, asked, subject), subject, about) {
            (Treatment::Serve | Treatment::Warn, ..) => Verdict::Serve,
            (Treatment::Refuse, ..) => Verdict::Fail(Errno::ENOSPC),
            (Treatment::Fail, ..) => Verdict::Fail(Errno::ENODEV),
            (Treatment::Wait, Subject::Unseen, About::Name(name)) if matches!(asked, RequestKind::Unlink) => {
                match self.refused_put(who, name) {
                    Some(_) => Verdict::ServeSuperseded,
                    None => self.wait_in_retry(who, name),
                }
            }
            (Treatment::Wait, Subject::Protected, About::NewName(name, _)) => self.wait_in_retry(who, name),
            (Treatment::Wait, ..) => Verdict::Hold,
        }
    }

    /// The entry of this name, if its put was refused: the stand-in saw a CREATE for it, but has no such file.
    fn refused_put(&self, who: Caller, name: &RequestName) -> Option<EntryName> {
        let at = self.access.named(who, name).ok()?.at;
        let was_created = self.created.lock().contains(&(at.dir, at.name.clone()));
        (was_created && self.subject_in_stand_in(who, About::Name(name)) == Subject::Unseen).then_some(at)
    }

    /// If a put was refused under this name, has the store drop the key's older value. This syncs a file, so it must
    /// not run on an event loop.
    pub(super) fn supersede_refused_put(&self, who: Caller, name: &RequestName) -> Result<()> {
        self.refused_put(who, name).map_or(Ok(()), |at| self.stand_in_state.supersede_name(at.dir, &at.name))
    }

    /// Answers ESTALE, so that the kernel unlocks the directory and walks the path again. The call then waits in that walk.
    fn wait_in_retry(&self, who: Caller, name: &RequestName) -> Verdict {
        // The kernel retries a call only once, and without RESEND the hand-over needs that retry.
        if kernel::lacks(Feature::Resend) {
            return Verdict::Hold;
        }
        self.retrying.lock().insert(who.tid);
        if let Call::Open(flags) = who.call {
            self.inodes.note_refused_open(who.tid, flags.0);
        }
        if let Ok(dir) = self.inodes.node(name.parent) {
            self.cache.forget_attributes(dir);
        }
        Verdict::Fail(Errno::ESTALE)
    }
}
