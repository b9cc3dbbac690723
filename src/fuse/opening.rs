//! Which requests a stand-in may answer while the store is being opened.
//!
//! A miss is a true answer to a get, since a cache may lose any value. It is a false answer to an unlink or a listing, and in a
//! tenant that never evicts. Such calls wait for the store.
//!
//! The kernel sends no UNLINK for a name that its LOOKUP has missed, so the daemon reads from /proc what the caller is doing.
//! A call should also wait without its directory's lock, or gets would queue behind it. So the kernel may cache nothing, and the
//! call waits in the first request of its path walk.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::Arc;

use fuser::{Errno, INodeNo, ReplyEmpty};
use lru::LruCache;
use parking_lot::Mutex;

use super::caller::Caller;
use super::namespace::entry::RequestName;
use super::reply::errno;
use super::{Fs, Inode};
use crate::config::TenantEviction;
use crate::key::Tenant;
use crate::os::calling_thread::{self, Purpose};
use crate::os::kernel::{self, Feature};
use crate::store::{NodeId, ROOT, Writer};

/// How many created names are remembered. A program unlinks its temporary file right after the write has failed.
const CREATED_NAMES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

type Name = (NodeId, Box<[u8]>);

/// What the stand-in remembers for its decisions.
pub(super) struct Opening {
    /// The names of recently created files, including those whose write has failed.
    created: Mutex<LruCache<Name, ()>>,
    /// The threads whose unlink was answered with ESTALE, and whose next request waits.
    retrying: Mutex<HashSet<u32>>,
}

enum Verdict {
    Serve,
    Wait,
    Fail(Errno),
}

impl Opening {
    pub(super) fn new() -> Opening {
        Opening { created: Mutex::new(LruCache::new(CREATED_NAMES)), retrying: Mutex::default() }
    }
}

impl Fs {
    /// Tells the store who is about to make, replace or unlink a name.
    pub(super) fn note_writer(&self, who: Caller, name: &RequestName) {
        if self.opening.is_none() {
            return;
        }
        let Some(entry) = self.named(who, name).ok().filter(|entry| entry.at.dir != ROOT) else { return };
        let settings = &self.settings;
        // With these options, the stored owners and modes do not decide.
        let has_overrides = settings.uid.or(settings.gid).or(settings.dir_mode).is_some();
        let user = who.credentials();
        let writer = Writer { uid: user.uid_on_files(), groups: user.groups_on_files() };
        self.store.expect_change(
            entry.at.dir,
            &entry.at.name,
            if has_overrides { Writer::ROOT } else { writer },
        );
    }

    /// Notes the name of a CREATE. Its unlink need not wait, or the clean-up after each refused put would.
    pub(super) fn note_created(&self, who: Caller, name: &RequestName) {
        if let Some(opening) = &self.opening
            && let Ok(entry) = self.named(who, name)
        {
            opening.created.lock().put((entry.at.dir, entry.at.name), ());
        }
    }

    /// Calls `serve` for a LOOKUP of `name`, or a GETATTR, unless the caller has to wait for the store.
    pub(super) fn screen_walk<R: Send + 'static>(
        self: &Arc<Self>,
        who: Caller,
        name: Option<(INodeNo, &[u8])>,
        reply: R,
        fail: fn(R, Errno),
        serve: impl FnOnce(&Arc<Fs>, R) + Send + 'static,
    ) {
        if self.opening.is_none() {
            return serve(self, reply);
        }
        let fs = Arc::clone(self);
        let name = name.map(|(parent, name)| RequestName { parent, name: name.into() });
        self.workers.run_waiting(move || match fs.judge_walk(who, name.as_ref()) {
            Verdict::Serve => serve(&fs, reply),
            Verdict::Wait => fs.held.hold(who.tid, move |errno| fail(reply, errno)),
            Verdict::Fail(errno) => fail(reply, errno),
        });
    }

    /// Returns the reply of an UNLINK that the stand-in may serve. The last daemon may have answered the call's LOOKUP.
    pub(super) fn screen_unlink(
        &self,
        who: Caller,
        name: &RequestName,
        reply: ReplyEmpty,
    ) -> Option<ReplyEmpty> {
        let Some(opening) = self.opening.as_ref().filter(|_| self.may_name_key(name)) else {
            return Some(reply);
        };
        match self.judge_unlink(opening, who, name) {
            Verdict::Serve => return Some(reply),
            Verdict::Wait => self.held.hold(who.tid, move |errno| reply.error(errno)),
            Verdict::Fail(errno) => reply.error(errno),
        }
        None
    }

    fn judge_walk(&self, who: Caller, name: Option<&RequestName>) -> Verdict {
        let Some(opening) = &self.opening else { return Verdict::Serve };
        if opening.retrying.lock().remove(&who.tid) {
            return Verdict::Wait;
        }
        match (calling_thread::purpose(who.tid), name.filter(|name| self.may_name_key(name))) {
            (Some(Purpose::List | Purpose::RemoveDirectory), _) => Verdict::Wait,
            (_, Some(name)) if self.never_evicts_at(name.parent) => Verdict::Wait,
            (Some(Purpose::Other), _) | (_, None) => Verdict::Serve,
            (Some(Purpose::Unlink), Some(name)) => self.judge_unlink(opening, who, name),
            // The call may be an unlink.
            (None, Some(name)) => {
                if self.has_name(name) {
                    Verdict::Serve
                } else {
                    Verdict::Wait
                }
            }
        }
    }

    fn judge_unlink(&self, opening: &Opening, who: Caller, name: &RequestName) -> Verdict {
        if self.has_name(name) {
            return Verdict::Serve;
        }
        if let Ok(entry) = self.named(who, name)
            && opening.created.lock().contains(&(entry.at.dir, entry.at.name.clone()))
        {
            self.note_writer(who, name);
            return match self.store.supersede_name(entry.at.dir, &entry.at.name) {
                Ok(()) => Verdict::Serve,
                Err(e) => Verdict::Fail(errno(&e)),
            };
        }
        // The kernel retries a call only once, and without RESEND the hand-over needs that retry.
        if kernel::lacks(Feature::Resend) {
            return Verdict::Wait;
        }
        opening.retrying.lock().insert(who.tid);
        if let Ok(dir) = self.inodes.node(name.parent) {
            self.cache.forget_attributes(dir);
        }
        Verdict::Fail(Errno::ESTALE)
    }

    /// The stand-in has all tenants and all of `.fencefs`, so only other names can be missing wrongly.
    fn may_name_key(&self, name: &RequestName) -> bool {
        match self.inode(name.parent) {
            Inode::Node(dir) => dir != ROOT && !self.reserves(dir, &name.name),
            Inode::Virtual(v) => v.is_by_key(),
        }
    }

    fn has_name(&self, name: &RequestName) -> bool {
        self.store.child(self.inodes.node_or_nowhere(name.parent), &name.name).is_some()
    }

    /// Whether an inode belongs to a tenant that never evicts.
    pub(super) fn never_evicts_at(&self, ino: INodeNo) -> bool {
        let limits = self.tenant_at(ino).and_then(|tenant| self.store.tenant_limits(&tenant).ok());
        limits.is_some_and(|limits| limits.evict == TenantEviction::Never)
    }

    fn tenant_at(&self, ino: INodeNo) -> Option<Tenant> {
        let ino = self.inodes.inherited().parent_of_missing(ino.0).map_or(ino, INodeNo);
        match self.inode(ino) {
            Inode::Node(ROOT) => None,
            Inode::Node(id) => Some(self.store.home_of(id).ok()?.tenant.clone()),
            Inode::Virtual(v) => self.tenant_of_scope(v).ok()?,
        }
    }

    /// Whether an inode is a directory. The store may have it too, so a change of it must wait.
    pub(super) fn is_directory_at(&self, ino: INodeNo) -> bool {
        self.store.is_directory(self.inodes.node_or_nowhere(ino))
    }

    pub(super) fn names_directory(&self, parent: INodeNo, name: &[u8]) -> bool {
        let child = self.store.child(self.inodes.node_or_nowhere(parent), name);
        child.is_some_and(|id| self.store.is_directory(id))
    }
}
