//! Tracks what the kernel has cached, and invalidates it.
//!
//! The list names the thread that invalidates after each change, and what it invalidates.
//!
//! - A program creates, unlinks or renames a file, or makes a directory (the request's thread): Only the
//!   cached listing of the directory (`invalidate_listing`).
//! - A new value replaces the inode of a key (`fencefs-notify`): The key's entry. The writer's close is
//!   answered afterwards.
//! - The daemon discards a temporary file whose entry is cached (`fencefs-late`): The file's attributes, and
//!   then its entry.
//! - An ioctl links a batch of O_TMPFILE files (`fencefs-notify`): The entries of all new names, in one job.
//!   The ioctl is answered afterwards.
//! - A program that overwrote a key goes on writing after the new value was published (`fencefs-notify`): The
//!   inode.
//! - A program renames an entry whose invalidation is still queued, or renames a file into `by-key`
//!   (`fencefs-notify`, after the reply): The entry under its new name.
//! - A key is evicted, its record has vanished from the store, or its expiry time moves closer
//!   (`fencefs-events`, then `fencefs-late`): The key's attributes, and then its entry.
//! - The daemon accepts a removal of everything in the mount (the request's thread): The listings, and then
//!   all entries at once (`notify::increment_dentry_epoch`, which takes no lock in the kernel).
//! - The daemon accepts the removal of one tenant, or carries out any removal (`fencefs-removed`, then
//!   `fencefs-late`): The unused entries below the tenant are pruned, which takes no lock. Each entry that is
//!   in use loses its attributes first, and is then invalidated.
//! - A new daemon takes the mount over (a thread of the new daemon): All entries at once. Before Linux 6.16,
//!   the daemon invalidates them one by one (`fuse/takeover/sweep.rs`).
//! - The kernel remembers too many missing names (`fencefs-misses`): All unused entries at once (`misses.rs`).
//! - A program creates or unlinks a key through `by-key`, and the key also has an ordinary path
//!   (`fencefs-late`, and `fencefs-notify` at the close): The attributes, and then the entry at the ordinary
//!   path.
//!
//! Each tenant's queue of invalidations is bounded. While it has more than 128 entries, each close in that
//! tenant waits until two invalidations are done, except during a hand-over. The invalidations of a removal go before all others.
//!
//! Closes wait when the invalidations of the kernel's cache fall behind. Invalidating an evicted key takes
//! its directory's lock in the kernel, and the invalidating thread gets that lock no more often than any
//! single writer does. So many writers can outrun it. A close holds no such lock, so it can safely wait for
//! two invalidations of its tenant. The kernel's pruning of entries needs no lock either, but it needs
//! Linux 6.18, and it skips entries that are in use.
//!
//! Some answers need no invalidation, because the daemon lets the kernel cache them only briefly or not at
//! all.
//!
//! - The kernel may cache a key with a time to live until 20 ms before its expiry. The margin allows for the
//!   kernel's coarse clock.
//! - The kernel may not cache an expired key that is not deleted yet, an inode that has a writer, or a name
//!   that is being created.
//! - The kernel may not cache anything in `by-key`, or in a tenant that a removal is clearing.
//! - The kernel may not cache what it has failed to invalidate at the start (`probe.rs`).

pub(super) mod boundary;
pub(super) mod declared_tenants;
pub(super) mod inherited;
pub(super) mod invalidate;
pub(super) mod listings;
mod misses;
pub(super) mod probe;
mod removed;
pub(super) mod store_events;
mod tenant_queues;
mod unfinished_listings;
pub(super) mod unused;

use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::{Filesystem, INodeNo, Notifier, Session};

use crate::at_once::require_blocking_allowed;
use crate::error::Result;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::kernel_cache::tenant_queues::{TenantInvalidationQueues, TenantQueueId};
use crate::fuse::writes::EntryName;
use crate::fuse::{CACHE_TTL, ZERO_TTL};
use crate::os::device::Number;
use crate::os::kernel::{self, FuseKernelFeature};
use crate::os::{file_locks, notify};
use crate::store::NodeId;
use crate::store::Store;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::sync::Mutex;
use crate::tables::SplitMap;
use crate::workers::pool::Job;
use crate::workers::request::bind_to_current_request;

/// An entry that the kernel must forget before a request is answered.
pub(super) type StaleEntry = Option<EntryName>;
/// A queue of invalidations. `None` while no kernel is connected.
type OptionalInvalidationQueue = Mutex<Option<Arc<TenantInvalidationQueues>>>;

/// If a tenant has more queued invalidations than this, each close(2) in that tenant waits for a few to finish.
const INVALIDATION_BACKLOG_THAT_DELAYS_CLOSE: usize = 128;
/// Invalidations that each close waits for during a backlog. A put causes one eviction on average, so two shrink the queue.
const INVALIDATIONS_AWAITED_PER_CLOSE: usize = 2;

/// What the mount knows of the kernel's caches, and its ways to invalidate them.
pub(super) struct KernelCache {
    store: Arc<Store>,
    inodes: Arc<InodeNumberMap>,
    /// Sends the notifications that run on the calling thread instead of a queue.
    notifier: Mutex<Option<Notifier>>,
    /// The connection, for notifications that fuser lacks.
    device: Mutex<Option<Arc<OwnedFd>>>,
    /// Invalidations that a request waits for.
    awaited: OptionalInvalidationQueue,
    /// Invalidations that may wait long for a lock in the kernel.
    unawaited: OptionalInvalidationQueue,
    /// Entries whose invalidation is queued. Until it is done, the kernel may still resolve them to their old inodes.
    stale: Arc<Mutex<Vec<EntryName>>>,
    /// Directories that were listed since their listing last changed.
    listed: Mutex<SplitMap<NodeId, Option<listings::CacheFillingReaddir>>>,
    /// Directories listed while a key was being created in them. That key may be published only after its close(2) returns.
    listed_early: Mutex<HashSet<NodeId>>,
    unfinished_listings: Mutex<unfinished_listings::UnfinishedListings>,
    /// The kernel may still have an earlier daemon's listing of any directory.
    has_inherited_listings: AtomicBool,
    replaced: Mutex<HashSet<NodeId>>,
    maps_uncached: AtomicBool,
    /// Set while the daemon waits for open files to be closed before it passes the mount to the next daemon.
    is_catching_up_paused: AtomicBool,
    /// Each request that waits for a removal to end holds a clone of this, so its reference count counts them.
    fenced_requests: Arc<()>,
    /// The invalidations that removals could not wait for, each with the directory of a tenant in its scope.
    overdue: Mutex<Vec<(NodeId, mpsc::Receiver<()>)>>,
    misses: misses::NegativeEntryTracker,
}

tables!(KernelCache {
    awaited, unawaited, stale, listed, listed_early, unfinished_listings, replaced, overdue, misses
} except { store, inodes });

/// How long the kernel may cache an answer whose invalidation needs this kernel feature: not at all if it is missing.
pub(super) fn ttl_if_kernel_can_invalidate(invalidation: FuseKernelFeature) -> Duration {
    if kernel::is_feature_missing(invalidation) { ZERO_TTL } else { CACHE_TTL }
}

fn is_blocked_by_removal(tenant_epoch: &TenantEpoch) -> bool {
    tenant_epoch.fence.closed_towards().is_some()
}

impl KernelCache {
    pub(super) fn new(store: &Arc<Store>, inodes: &Arc<InodeNumberMap>) -> Self {
        let mut listed = SplitMap::default();
        listed.insert(inodes.mount_root_node(), None);
        KernelCache {
            store: Arc::clone(store),
            inodes: Arc::clone(inodes),
            notifier: Mutex::default(),
            device: Mutex::default(),
            awaited: Mutex::default(),
            unawaited: Mutex::default(),
            stale: Arc::default(),
            listed: Mutex::new(listed),
            listed_early: Mutex::default(),
            unfinished_listings: Mutex::default(),
            has_inherited_listings: AtomicBool::new(false),
            replaced: Mutex::default(),
            maps_uncached: AtomicBool::new(false),
            is_catching_up_paused: AtomicBool::new(false),
            fenced_requests: Arc::default(),
            overdue: Mutex::default(),
            misses: misses::NegativeEntryTracker::default(),
        }
    }

    /// Starts the threads that notify. Before this call and after [`KernelCache::disconnect`], invalidations do nothing.
    pub(super) fn connect<F: Filesystem>(&self, session: &Session<F>, device: Arc<OwnedFd>) -> Result<()> {
        let start = |name| tenant_queues::start(name, session.notifier(), Number::of(session.as_fd()));
        *self.awaited.lock() = Some(start("fencefs-notify")?);
        *self.unawaited.lock() = Some(start("fencefs-late")?);
        *self.notifier.lock() = Some(session.notifier());
        *self.device.lock() = Some(device);
        Ok(())
    }

    pub(super) fn disconnect(&self) {
        *self.awaited.lock() = None;
        *self.unawaited.lock() = None;
        *self.notifier.lock() = None;
        *self.device.lock() = None;
    }

    fn device(&self) -> Option<Arc<OwnedFd>> {
        self.device.lock().clone()
    }

    /// Notifies the kernel from this thread, if it is connected. A failure means that it no longer has the inode.
    fn notify(&self, what: &str, send: impl FnOnce(Notifier) -> std::io::Result<()>) {
        let notifier = self.notifier.lock().clone();
        if let Some(Err(e)) = notifier.map(send) {
            log::debug!("cannot {what} in the kernel's cache: {e}");
        }
    }

    /// Queues a kernel cache invalidation that a request waits for. The request does not wait for a dentry's invalidation
    /// in a tenant that is being removed, because the parent directory may stay locked until the removal ends.
    pub(super) fn queue_awaited_invalidation(&self, invalidation: Invalidation) {
        match invalidation {
            Invalidation::Entry { parent, name, then }
                if self.inodes.node(parent).is_ok_and(|dir| self.is_being_removed(dir)) =>
            {
                self.invalidate_later(Invalidation::Entry { parent, name, then: None });
                if let Some(then) = then {
                    then();
                }
            }
            invalidation => self.enqueue_invalidation(&self.awaited, invalidation),
        }
    }

    /// Queues the invalidation of a directory entry, without waiting for it.
    pub(super) fn queue_entry_invalidation(&self, dir: NodeId, name: Box<[u8]>) {
        self.queue_invalidation_of_entry_in(self.inodes.number(dir), name);
    }

    pub(super) fn queue_invalidation_of_entry_in(&self, parent: INodeNo, name: Box<[u8]>) {
        self.invalidate_later(Invalidation::Entry { parent, name, then: None });
    }

    /// Drops an inode's attributes. Returns whether the kernel may have the inode.
    pub(super) fn invalidate_if_kernel_has(&self, number: u64) -> bool {
        let ask =
            |device: Arc<OwnedFd>| notify::invalidate_attributes(device.as_fd(), number).unwrap_or(true);
        self.device().is_none_or(ask)
    }

    /// The numbers of the inodes on which a program holds a file lock.
    pub(super) fn locked_inode_numbers(&self) -> Result<HashSet<u64>> {
        require_blocking_allowed("reading /proc/locks")?;
        self.connection_number().map_or(Ok(Default::default()), file_locks::locked_inodes)
    }

    pub(super) fn is_locked(&self, id: NodeId) -> Result<bool> {
        Ok(self.locked_inode_numbers()?.contains(&self.inodes.number(id).0))
    }

    /// Queues an invalidation that nobody waits for, or not for long.
    fn invalidate_later(&self, invalidation: Invalidation) {
        self.enqueue_invalidation(&self.unawaited, invalidation);
    }

    fn enqueue_invalidation(&self, queue: &OptionalInvalidationQueue, invalidation: Invalidation) {
        let queues = queue.lock().clone();
        match (queues, invalidation) {
            (Some(queues), invalidation) => queues.push(self.tenant_queue_of(&invalidation), invalidation),
            (None, Invalidation::Entry { then: Some(then), .. }) => then(),
            (None, _) => {}
        }
    }

    /// Runs `then`, the answer to a writer's close or to its batch of links, once the kernel has forgotten the entries
    /// `linked`. It waits for other entries too if the tenant's invalidations have fallen behind.
    ///
    /// Each invalidation needs its directory's lock in the kernel, and gets it no more often than any one writer. So the
    /// writers must wait at a point where they hold no lock, or the queue would grow for as long as they write.
    pub(super) fn reply_after_invalidations(
        &self,
        tenant_epoch: &TenantEpoch,
        linked: Vec<EntryName>,
        then: Job,
    ) {
        let queue_id = Some(tenant_epoch.number);
        let awaited = self.awaited.lock().clone();
        let unawaited = self.unawaited.lock().clone();
        let Some((awaited, unawaited)) = awaited.zip(unawaited) else { return then() };
        let values = linked.len().max(1);
        let own: Vec<_> = linked.into_iter().map(|at| (self.inodes.number(at.dir), at.name)).collect();
        let own = (!own.is_empty()).then_some(Invalidation::Entries(own));
        if is_blocked_by_removal(tenant_epoch) {
            // The directory may be locked for as long as the removal takes.
            own.into_iter().for_each(|entries| unawaited.push(queue_id, entries));
            return then();
        }
        let excess = match self.is_catching_up_paused.load(Ordering::Relaxed) {
            true => Vec::new(),
            false => unawaited.take_front_if_over_limit(
                queue_id,
                INVALIDATION_BACKLOG_THAT_DELAYS_CLOSE,
                INVALIDATIONS_AWAITED_PER_CLOSE * values,
            ),
        };
        if own.is_none() && excess.is_empty() {
            return then();
        }
        let jobs = own
            .into_iter()
            .chain(excess)
            .chain([Invalidation::Then(Box::new(bind_to_current_request(then)))]);
        jobs.for_each(|next| awaited.push(queue_id, next));
    }

    /// Sets whether a close waits only for its own cache invalidations. A hand-over needs that: it waits for closes, and
    /// may hold requests that lock directories. The hand-over is short, and the next daemon invalidates every entry.
    pub(super) fn set_closes_skip_invalidation_backlog(&self, is_paused: bool) {
        self.is_catching_up_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Whether an invalidation that a request may wait for is queued or under way.
    pub(super) fn has_invalidations_requests_may_await(&self) -> bool {
        self.awaited.lock().as_ref().is_some_and(|queues| queues.is_busy())
    }

    fn tenant_queue_of(&self, invalidation: &Invalidation) -> TenantQueueId {
        let (Invalidation::Entry { parent: ino, .. } | Invalidation::Inode { ino }) = invalidation else {
            return None;
        };
        self.inodes
            .node(*ino)
            .and_then(|id| self.store.tenant_epoch_of(id))
            .ok()
            .map(|tenant_epoch| tenant_epoch.number)
    }

    /// Waits at most `wait` for the invalidations that requests wait for. Returns whether they are done.
    pub(super) fn wait_for_request_blocking_invalidations(&self, wait: Duration) -> bool {
        let (sender, receiver) = mpsc::channel();
        self.queue_awaited_invalidation(Invalidation::Settled { _tell: sender });
        receiver.recv_timeout(wait) != Err(mpsc::RecvTimeoutError::Timeout)
    }

    /// Whether a removal is under way in a node's tenant, and blocks changes there.
    pub(super) fn is_being_removed(&self, id: NodeId) -> bool {
        self.store.tenant_epoch_of(id).is_ok_and(|tenant_epoch| is_blocked_by_removal(&tenant_epoch))
    }

    /// Runs `then` once the kernel has forgotten a stale entry; at once if there is none.
    pub(super) fn run_after_entry_invalidated(
        &self,
        stale: StaleEntry,
        then: impl FnOnce() + Send + 'static,
    ) {
        let Some(entry) = stale else { return then() };
        let parent = self.inodes.number(entry.dir);
        let name = entry.name.clone();
        self.stale.lock().push(entry.clone());
        let stale = Arc::clone(&self.stale);
        let then = bind_to_current_request(then);
        let then = Box::new(move || {
            let mut stale = stale.lock();
            if let Some(at) = stale.iter().position(|s| *s == entry) {
                stale.swap_remove(at);
            }
            drop(stale);
            then();
        });
        self.queue_awaited_invalidation(Invalidation::Entry { parent, name, then: Some(then) });
    }

    /// Whether an entry's invalidation is still queued, so that the kernel may resolve the name to its old inode.
    pub(super) fn is_entry_invalidation_queued(&self, parent: NodeId, name: &[u8]) -> bool {
        self.stale.lock().iter().any(|at| at.dir == parent && *at.name == *name)
    }

    /// Drops a node's attributes at once, and its entry soon.
    pub(super) fn invalidate_attributes_and_entry(&self, parent: NodeId, name: Box<[u8]>, node: NodeId) {
        self.invalidate_attributes(node);
        let then = self
            .inodes
            .inherited()
            .inherited_number_of(node)
            .and_then(|number| self.job_to_detect_dropped_inherited_dir(node, number));
        self.invalidate_later(Invalidation::Entry { parent: self.inodes.number(parent), name, then });
    }

    /// A job that tells the store if the kernel has dropped a directory that it got from an earlier daemon. FORGET cannot
    /// tell, since that daemon's count of references is unknown.
    fn job_to_detect_dropped_inherited_dir(&self, id: NodeId, number: u64) -> Option<Job> {
        let device = self.device()?;
        let tree = Arc::clone(&self.store.tree);
        Some(Box::new(move || {
            if matches!(notify::invalidate_attributes(device.as_fd(), number), Ok(false)) {
                tree.note_kernel_dropped_directory_inode(id);
            }
        }))
    }

    /// Drops a node's attributes, and with them a directory's listing. This takes no lock in the kernel, so any thread may call it.
    pub(super) fn invalidate_attributes(&self, id: NodeId) {
        self.notify("invalidate attributes", |kernel| kernel.inval_inode(self.inodes.number(id), -1, 0));
    }

    /// Stores one byte in the page cache of a direct-I/O file, which gives it a nonzero size until its next GETATTR. The
    /// byte's page is far from any that a reader could have locked, so any thread may call this.
    pub(super) fn force_nonzero_cached_size(&self, ino: INodeNo) {
        // The offset must not be the start of a page, or the kernel would mark that page as up to date.
        const DUMMY_BYTE_OFFSET: u64 = (64 << 20) + 1;
        self.notify("set the size of a file in .fencefs", |kernel| {
            kernel.store(ino, DUMMY_BYTE_OFFSET, &[0])
        });
    }

    /// Notes that a writer has opened an inode to replace its value, without passthrough. The kernel now has the new
    /// value's length for the inode, so readers must bypass the page cache.
    pub(super) fn note_inode_opened_for_overwrite(&self, id: NodeId) {
        self.replaced.lock().insert(id);
    }

    pub(super) fn was_opened_for_overwrite(&self, id: NodeId) -> bool {
        self.replaced.lock().contains(&id)
    }

    /// Call this after lowering a node's lookup count. If the kernel has dropped the inode, this deletes its cache state.
    pub(super) fn drop_state_if_inode_forgotten(&self, id: NodeId) {
        // An earlier daemon's references to a directory are not counted.
        let is_dropped = || match self.inodes.inherited().inherited_number_of(id) {
            Some(_) => !self.store.node(id).exists,
            None => id != self.inodes.mount_root_node() && !self.store.node(id).is_referenced,
        };
        // A look-up may bring the node back at any time, so each table stays locked from the check to the change.
        for notes in [&self.replaced, &self.listed_early] {
            let mut notes = notes.lock();
            if notes.contains(&id) && is_dropped() {
                notes.remove(&id);
            }
        }
        let mut listed = self.listed.lock();
        if listed.get(&id).is_some() && is_dropped() {
            listed.remove(&id);
        }
    }

    pub(super) fn note_direct_io_mmap_supported(&self) {
        self.maps_uncached.store(true, Ordering::Relaxed);
    }

    /// Whether the kernel can map a file that bypasses the page cache.
    pub(super) fn supports_direct_io_mmap(&self) -> bool {
        self.maps_uncached.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::tests::quiet;
    use crate::scope::{Generation, Mode, Scope};
    use crate::store::Removal;

    fn listen(queue: &OptionalInvalidationQueue) -> mpsc::Receiver<Invalidation> {
        let (sender, receiver) = mpsc::channel();
        *queue.lock() = Some(
            TenantInvalidationQueues::start("listen", move |invalidation| _ = sender.send(invalidation))
                .unwrap(),
        );
        receiver
    }

    /// Simulates a close that has replaced the key `k`. Returns the channel on which its answer arrives.
    fn close(cache: &KernelCache) -> mpsc::Receiver<()> {
        let (reply, answer) = mpsc::channel();
        cache.run_after_entry_invalidated(
            Some(EntryName::new(cache.inodes.mount_root_node(), *b"k")),
            move || reply.send(()).unwrap(),
        );
        answer
    }

    #[test]
    fn a_close_is_answered_when_the_kernel_has_forgotten_its_entry() {
        let (_dir, fs) = quiet();
        let kernel = listen(&fs.shared.cache.awaited);
        let top = fs.shared.inodes.mount_root_node();
        let answer = close(&fs.shared.cache);
        assert!(
            matches!(answer.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty))
                && fs.shared.cache.is_entry_invalidation_queued(top, b"k")
        );
        let Ok(Invalidation::Entry { then: Some(forgotten), .. }) = kernel.recv() else { panic!("no entry") };
        forgotten();
        assert!(answer.try_recv().is_ok() && !fs.shared.cache.is_entry_invalidation_queued(top, b"k"));
        fs.shared.cache.disconnect();
        assert!(close(&fs.shared.cache).try_recv().is_ok(), "no kernel is left to wait for");
    }

    #[test]
    fn no_close_waits_for_a_directory_that_is_being_removed() {
        let (_dir, fs) = quiet();
        let awaited = listen(&fs.shared.cache.awaited);
        let unawaited = listen(&fs.shared.cache.unawaited);
        fs.store.remover.accept_removal(&Removal {
            scope: Scope::Global,
            generation: Generation(1),
            mode: Mode::Physical,
        });
        assert!(close(&fs.shared.cache).try_recv().is_ok());
        assert!(
            unawaited.recv().is_ok()
                && matches!(awaited.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty))
        );
    }

    /// Queues `count` unawaited invalidations, stuck until the returned sender is dropped. The receiver sees each run.
    fn fall_behind(cache: &KernelCache, count: usize) -> (mpsc::Sender<()>, mpsc::Receiver<Invalidation>) {
        let (unlock, locked) = mpsc::channel();
        let (sender, ran) = mpsc::channel();
        let locked = Mutex::new(locked);
        let run = move |invalidation| {
            _ = sender.send(invalidation);
            _ = locked.lock().recv();
        };
        *cache.unawaited.lock() = Some(TenantInvalidationQueues::start("behind", run).unwrap());
        let evicted = Invalidation::Inode { ino: INodeNo::ROOT };
        cache.invalidate_later(evicted);
        ran.recv().unwrap();
        (0..count).for_each(|_| cache.invalidate_later(Invalidation::Inode { ino: INodeNo::ROOT }));
        (unlock, ran)
    }

    #[test]
    fn closes_wait_for_invalidations_while_too_many_are_queued() {
        let (_dir, fs) = quiet();
        let kernel = listen(&fs.shared.cache.awaited);
        let tenant_epoch = fs.store.tenant_epoch_of(fs.shared.inodes.mount_root_node()).unwrap();
        let _stuck = fall_behind(
            &fs.shared.cache,
            INVALIDATION_BACKLOG_THAT_DELAYS_CLOSE + 3 * INVALIDATIONS_AWAITED_PER_CLOSE,
        );
        let (reply, answers) = mpsc::channel();
        for n in 0..4 {
            let reply = reply.clone();
            fs.shared.cache.reply_after_invalidations(
                &tenant_epoch,
                Vec::new(),
                Box::new(move || reply.send(n).unwrap()),
            );
        }
        assert_eq!(answers.try_iter().collect::<Vec<_>>(), [3], "the first three have shortened the queue");
        let is_answer = |next| matches!(next, Invalidation::Then(_));
        assert_eq!(kernel.iter().take(3).map(is_answer).collect::<Vec<_>>(), [false, false, true]);
    }

    #[test]
    fn a_removal_invalidates_its_directories_first() {
        let (_dir, fs) = quiet();
        let top = fs.shared.inodes.mount_root_node();
        let owner = crate::store::Owner { mode: 0o755, uid: 0, gid: 0 };
        let dir = fs.store.namespace.make_dir(top, b"d", owner).unwrap();
        let link = fs.store.namespace.make_symlink(top, b"l", b"d", owner).unwrap();
        [dir, link].iter().for_each(|id| fs.store.tree.add_reference(*id).unwrap());
        fs.store
            .remover
            .remove(&Removal { scope: Scope::Global, generation: Generation(1), mode: Mode::Physical })
            .unwrap();
        let (unlock, ran) = fall_behind(&fs.shared.cache, 100);
        let forgotten = fs.shared.cache.invalidate_entries_with_priority(&[dir, link]);
        assert_eq!(forgotten.try_recv(), Err(mpsc::TryRecvError::Empty), "the queue is stuck");
        drop(unlock);
        let names = |next| match next {
            Invalidation::Entry { name, .. } => vec![name.to_vec()],
            Invalidation::Entries(entries) => entries.iter().map(|(_, name)| name.to_vec()).collect(),
            _ => vec![Vec::new()],
        };
        assert_eq!(ran.iter().flat_map(names).take(2).collect::<Vec<_>>(), [b"d", b"l"]);
    }

    #[test]
    fn a_listing_is_early_only_while_a_key_is_being_created() {
        let (_dir, fs) = quiet();
        let is_early = |is_creating| {
            fs.shared.cache.is_listed_during_create(fs.shared.inodes.mount_root_node(), || is_creating)
        };
        assert!(!is_early(true), "it was not listed");
        fs.shared.cache.drop_listing_read_during_create(fs.shared.inodes.mount_root_node());
        assert_eq!([true, false, true].map(is_early), [true, false, false]);
    }
}
