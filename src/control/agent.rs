//! The agent carries out removals on this host's store. `ledger/mod.rs` defines requests and generations.
//!
//! A removal clears a *scope*, which is one tenant or all tenants. It takes these steps:
//!
//! 1. **Record.** The host that is asked writes the request durably to the ledger (`Removals::submit`).
//! 2. **Accept.** Each host closes the *fence* of each tenant in the scope. That hides its keys, and stops its writes.
//!    The asked host answers once its own fences are closed. The other hosts of a fleet accept when they see the request.
//! 3. **Apply.** `Remover::remove` waits for the changes under way, moves the scope's files to the trash, deletes them,
//!    verifies the result and syncs. A *logical* removal, unlike a *physical* one, empties the trash later.
//! 4. **Mark.** `Remover::remove` ends by writing the *marker*, the store's durable note that it has applied this generation.
//! 5. **Acknowledge.** The agent tells the ledger. The request is complete once all its target stores have done so.
//! 6. **Open.** The agent opens the fences without waiting for other hosts. Each tenant continues in a new, empty epoch.
//!
//! Steps 3 to 6 are one *attempt*. If it fails, the fences stay closed, and it is repeated with growing pauses.
//! Fences exist only in memory, so a start closes every scope that is pending in the ledger before it mounts.
//!
//! - After a crash before the marker, the request is still pending, and the agent repeats step 3, which is idempotent.
//! - After a crash between the marker and the acknowledgement, the request is still pending too, so no new value can be
//!   written. The agent finds the marker, deletes nothing, and does only steps 5 and 6.
//! - After a crash that follows the acknowledgement, nothing is pending, and the scope starts open.
//!
//! One thread reads the ledger whenever it may have changed, and starts one attempt for each pending scope. Each attempt
//! has its own thread, so that one tenant's long or failing removal delays no other. A global removal runs alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::ledger::{
    Applied, Lasting, Ledger, Membership, Pending, Request, StorageProgress, TenantListStage, Trouble,
};
use crate::scope::{Generation, Mode, Scope};
use crate::store::base::Base;
use crate::store::removal::Remover;
use crate::store::removal::deleted_tenants::MinimumEpochAuthority;
use crate::store::removal::remove::ScopeState;
use crate::store::service::stand_in::StandInTransfer;
use crate::store::{EventsFileEntry, Store};
use crate::sync::spawn;

/// The text of the status's `last_error` while the ledger cannot be read.
const LEDGER_READ_FAILURE: &str = "cannot check the ledger for pending removals";

pub(super) struct RemovalAgent {
    /// Keep this field first, so it is dropped before those that hold the store's lock, which guards the ledger's file.
    ledger: Arc<dyn Ledger>,
    /// The store's membership in its fleet, or `None` outside a fleet.
    membership: Option<Membership>,
    stand_in: Arc<StandInTransfer>,
    remover: Arc<Remover>,
    base: Arc<Base>,
    work: Mutex<RemovalAgentState>,
    changed: Condvar,
    /// The error of the last read of the ledger, if it failed, and since when such reads fail.
    ledger_trouble: Lasting,
    /// The scopes whose keys a thread is hiding now, for a new removal. That takes time. Until it is done, no attempt at an
    /// overlapping scope may begin, and no other caller who asks for such a scope may be answered.
    accepting: Mutex<BTreeSet<Scope>>,
    accepted: Condvar,
}

impl std::fmt::Debug for RemovalAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent")
            .field("ledger", &self.ledger)
            .field("work", &self.work)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct RemovalAgentState {
    woken: bool,
    stop: bool,
    ended: bool,
    /// The scope and generation of each removal that a thread is carrying out now.
    running: BTreeMap<Scope, Generation>,
    /// For each scope whose last attempt failed: the number of failures in a row, and when the next attempt is due.
    failed: BTreeMap<Scope, RetryBackoff>,
    /// For each scope, the last removal after which this host took writes again. The global entry covers deleted tenants.
    opened: Applied,
    /// The removal requests that are not complete, or whose scope still refuses writes on this host.
    unfinished: BTreeMap<Generation, Scope>,
    /// Whether the list of unfinished requests may be outdated, and must be read from the ledger again.
    needs_recount: bool,
    /// The highest generation that the ledger last reported. `None` while the ledger does not answer.
    reported_highest: Option<Generation>,
    /// The highest generation ever seen. Only this daemon writes a local ledger, so this stays right if that is unreadable.
    highest_seen: Generation,
    /// Counts the changes of the unfinished requests, so that an answer of the ledger that predates a change is discarded.
    unfinished_version: u64,
    /// Whether the trash may hold files that no removal's own thread will delete, as after a logical removal or a start.
    may_have_trash: bool,
    is_emptying_trash: bool,
    trash_retry: Option<RetryBackoff>,
    /// Which rows of deleted tenants are due to be dropped from the ledger, and whether a thread is dropping some now.
    to_drop: Option<DeletedTenantCleanupExtent>,
    is_dropping: bool,
    listeners: Vec<RemovalAttemptListener>,
}

/// Which rows about deleted tenants to drop from the ledger: only this store's, or the whole fleet's too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeletedTenantCleanupExtent {
    OfThisStore,
    /// Drops the fleet's shared rows (each tenant's last removal) too. This host must then read all hosts' tenant lists.
    OfAll,
}

/// A callback that gets a removal's generation whenever an attempt at it ends. It is dropped when it returns `false`.
struct RemovalAttemptListener(Box<dyn Fn(Generation) -> bool + Send>);

impl std::fmt::Debug for RemovalAttemptListener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Listener")
    }
}

#[derive(Debug, Clone, Copy)]
struct RetryBackoff {
    failures: u32,
    until: Instant,
}

impl RetryBackoff {
    fn after_another_failure(last: Option<RetryBackoff>) -> RetryBackoff {
        let failures = last.map_or(0, |p| p.failures) + 1;
        let pause = limits::FIRST_RETRY * 2_u32.saturating_pow(failures - 1);
        RetryBackoff { failures, until: Instant::now() + pause.min(limits::LAST_RETRY) }
    }

    fn is_over(this: Option<&RetryBackoff>, now: Instant) -> bool {
        this.is_none_or(|p| p.until <= now)
    }
}

impl RemovalAgentState {
    /// Returns the pending removals that can start now. A removal of all tenants waits for the running ones, and blocks all
    /// others, because it covers the older requests and must precede the newer ones.
    fn startable_removals(&self, pending: &[Pending], now: Instant) -> Vec<Pending> {
        let is_due = |p: &&Pending| RetryBackoff::is_over(self.failed.get(&p.scope), now);
        if let Some(global) = pending.iter().find(|p| p.scope == Scope::Global) {
            let may_start = is_due(&global) && self.running.is_empty();
            return if may_start { vec![global.clone()] } else { Vec::new() };
        }
        if self.running.contains_key(&Scope::Global) {
            return Vec::new();
        }
        let idle = limits::REMOVALS_AT_ONCE.saturating_sub(self.running.len());
        let due = pending.iter().filter(|p| !self.running.contains_key(&p.scope)).filter(is_due);
        due.take(idle).cloned().collect()
    }

    /// When the next retry is due, among those that were not yet due at `looked`. A retry that was due then but could not
    /// start is waiting for another attempt, whose end wakes the agent anyway.
    fn next_retry_time(&self, looked: Instant) -> Option<Instant> {
        let pauses = self.failed.values().chain(&self.trash_retry).map(|p| p.until);
        pauses.filter(|until| *until > looked).min()
    }

    /// The unfinished requests that an attempt at `scope` and `generation` covers, whether it succeeds or fails.
    fn requests_covered_by(&self, scope: &Scope, generation: Generation) -> Vec<Generation> {
        let covered = self.unfinished.range(..=generation).filter(|(_, of)| scope.includes(of));
        covered.map(|(generation, _)| *generation).collect()
    }

    fn has_running_attempt(&self, scope: &Scope, generation: Generation) -> bool {
        self.running.iter().any(|(of, g)| of.includes(scope) && *g >= generation)
    }

    fn replace_unfinished_requests(&mut self, open: BTreeMap<Generation, Scope>) {
        let before = std::mem::replace(&mut self.unfinished, open);
        let settled: Vec<_> = before.into_keys().filter(|g| !self.unfinished.contains_key(g)).collect();
        self.needs_recount = false;
        self.notify_listeners(&settled);
    }

    /// Notes an answer of the ledger. The first answer after an outage makes all failed attempts due at once.
    fn note_ledger_answer(&mut self, highest: Generation) {
        self.highest_seen = self.highest_seen.max(highest);
        if self.reported_highest.replace(highest).is_none() {
            self.failed.clear();
        }
    }

    /// Forgets when tenants were reopened, up to the generation `baseline`. The store still knows which scopes are closed.
    fn prune_reopened_tenants_up_to(&mut self, baseline: Generation) {
        self.opened.advance(&Scope::Global, baseline);
        self.opened.tenants.retain(|_, generation| *generation > baseline);
    }

    fn notify_listeners(&mut self, generations: &[Generation]) {
        for generation in generations {
            self.listeners.retain(|listener| listener.0(*generation));
        }
    }
}

impl RemovalAgent {
    /// Starts the threads that carry out removals. `acked` is what the store had acknowledged, so those scopes are open.
    pub(super) fn start(
        store: &Store,
        ledger: Arc<dyn Ledger>,
        membership: Option<Membership>,
        acked: Applied,
    ) -> Result<Arc<RemovalAgent>> {
        call!("read the ledger");
        let highest = ledger.highest().ok();
        let reported_highest = ledger.poll_every().and(highest);
        // The coordinator may have become unreachable since the store was opened. The agent then asks again later.
        let open = match ledger.unfinished() {
            Err(e) if e.kind() == Kind::Unreachable => None,
            asked => Some(asked?),
        };
        let needs_recount = open.is_none();
        let open = open.unwrap_or_default();
        let mut work = RemovalAgentState {
            woken: true,
            may_have_trash: true,
            opened: acked,
            unfinished: open,
            needs_recount,
            reported_highest,
            highest_seen: highest.unwrap_or(Generation(0)),
            ..RemovalAgentState::default()
        };
        work.prune_reopened_tenants_up_to(store.storage().epoch_baseline().generation);
        let agent = Arc::new(RemovalAgent {
            stand_in: Arc::clone(&store.stand_in),
            remover: Arc::clone(&store.remover),
            base: Arc::clone(&store.base),
            ledger,
            membership,
            work: Mutex::new(work),
            changed: Condvar::new(),
            ledger_trouble: Lasting::default(),
            accepting: Mutex::default(),
            accepted: Condvar::new(),
        });
        let running = Arc::clone(&agent);
        spawn("fencefs-removals", move || running.run())?;
        if agent.ledger.poll_every().is_some() {
            let ledger = Arc::clone(&agent.ledger);
            let agent = Arc::downgrade(&agent);
            spawn("fencefs-heard", move || watch_ledger(&agent, &*ledger))?;
        }
        Ok(agent)
    }

    /// Interrupts the running removals, and waits until their threads and the agent's main thread have ended.
    pub(super) fn stop(&self) {
        self.remover.stop_removals();
        let mut work = self.work.lock();
        work.stop = true;
        self.changed.notify_all();
        while !work.ended {
            self.changed.wait(&mut work);
        }
    }

    /// Makes the agent read the ledger now.
    pub(super) fn wake(&self) {
        self.work.lock().woken = true;
        self.changed.notify_all();
    }

    /// Starts to track a request that was just submitted. If it has already finished, the next read of the ledger drops it.
    pub(super) fn track_request(&self, request: &Request) {
        {
            let mut work = self.work.lock();
            work.highest_seen = work.highest_seen.max(request.generation);
            if request.generation.0.is_multiple_of(limits::KEPT_DELETED_TENANTS as u64) {
                work.to_drop = Some(DeletedTenantCleanupExtent::OfAll);
            }
        }
        let open = self.ledger.unfinished();
        let is_complete = open.as_ref().is_ok_and(|open| !open.contains_key(&request.generation));
        if let Err(e) = open {
            log::warn!("cannot recheck request {} in the ledger: {e}", request.generation);
        }
        let mut work = self.work.lock();
        work.reported_highest = work.reported_highest.map(|highest| highest.max(request.generation));
        if !is_complete || self.is_scope_still_closed_locked(&work, &request.scope, request.generation) {
            work.unfinished.insert(request.generation, request.scope.clone());
            work.unfinished_version += 1;
            work.needs_recount = true;
        }
        work.woken = true;
        self.changed.notify_all();
    }

    /// Makes the agent reread the unfinished requests, because the ledger may have changed without an attempt: a submission
    /// failed but may be recorded, or another store has acknowledged or was retired.
    pub(super) fn schedule_reload_of_requests(&self) {
        let mut work = self.work.lock();
        (work.needs_recount, work.woken) = (true, true);
        self.changed.notify_all();
    }

    /// Asks for a background pass that drops this store's own ledger rows of deleted tenants.
    pub(super) fn schedule_drop_of_deleted_tenants(&self) {
        let mut work = self.work.lock();
        work.to_drop.get_or_insert(DeletedTenantCleanupExtent::OfThisStore);
        work.woken = true;
        self.changed.notify_all();
    }

    /// Retries at once the failed removals that include `scope`, or all of them for `None`. Returns their number.
    pub(super) fn retry_failed_removals(&self, scope: Option<&Scope>) -> usize {
        let mut work = self.work.lock();
        let waited = work.failed.len();
        work.failed.retain(|failed, _| scope.is_some_and(|scope| !failed.includes(scope)));
        work.trash_retry = None;
        work.woken = true;
        self.changed.notify_all();
        waited - work.failed.len()
    }

    pub(super) fn add_attempt_end_listener(&self, listener: impl Fn(Generation) -> bool + Send + 'static) {
        self.work.lock().listeners.push(RemovalAttemptListener(Box::new(listener)));
    }

    /// How many unfinished requests `audience` may see.
    pub(super) fn unfinished_request_count(&self, audience: &crate::scope::Audience) -> usize {
        self.work.lock().unfinished.values().filter(|scope| audience.may_see(scope)).count()
    }

    pub(super) fn unfinished_requests(&self) -> BTreeMap<Generation, Scope> {
        self.work.lock().unfinished.clone()
    }

    /// Whether an attempt is under way that covers the request with this scope and generation.
    pub(super) fn has_running_attempt(&self, scope: &Scope, generation: Generation) -> bool {
        self.work.lock().has_running_attempt(scope, generation)
    }

    /// The state of the removal that now blocks `scope` on this host and covers the request of this generation, if any.
    pub(super) fn state_of_covering_removal(
        &self,
        scope: &Scope,
        generation: Generation,
    ) -> Option<ScopeState> {
        [&Scope::Global, scope]
            .into_iter()
            .filter_map(|s| self.remover.scope_state(s))
            .find(|s| s.generation >= generation)
    }

    /// Whether this request still keeps its scope closed to reads and writes on this host. If so, the request is not
    /// finished here, even if every store has acknowledged it.
    pub(super) fn is_scope_still_closed(&self, scope: &Scope, generation: Generation) -> bool {
        self.is_scope_still_closed_locked(&self.work.lock(), scope, generation)
    }

    fn is_scope_still_closed_locked(
        &self,
        work: &RemovalAgentState,
        scope: &Scope,
        generation: Generation,
    ) -> bool {
        let closed = [&Scope::Global, scope].into_iter().filter_map(|s| self.remover.scope_state(s));
        let is_opened = work.opened.covers(scope, generation);
        // A scope that was reopened after this request may be closed again for a later request, which does not count.
        let is_closed = closed.into_iter().any(|s| s.generation <= generation || !is_opened);
        // A removal's thread still has work to do after it has reopened the scope.
        is_closed || !is_opened && work.has_running_attempt(scope, generation)
    }

    /// Lets the tenants in `scope` take writes again, once this store has acknowledged their removal in the ledger.
    fn allow_writes_again_after_removal(&self, scope: &Scope, generation: Generation) -> Result<()> {
        self.remover.open_scope(scope, generation)?;
        self.work.lock().opened.advance(scope, generation);
        Ok(())
    }

    fn run(self: &Arc<Self>) {
        let mut looked = Instant::now();
        loop {
            {
                let mut work = self.work.lock();
                while !work.woken && !work.stop {
                    // Other hosts change a shared ledger without waking this thread, so it polls.
                    let polled = self.ledger.poll_every().map(|pause| looked + pause);
                    match work.next_retry_time(looked).into_iter().chain(polled).min() {
                        None => self.changed.wait(&mut work),
                        Some(due) => {
                            if self.changed.wait_until(&mut work, due).timed_out() {
                                break;
                            }
                        }
                    }
                }
                // Another host may have completed a request since the last round, whatever has woken this thread.
                work.needs_recount |= self.ledger.poll_every().is_some() && !work.unfinished.is_empty();
                work.woken = false;
                if work.stop {
                    while !work.running.is_empty() || work.is_emptying_trash || work.is_dropping {
                        self.changed.wait(&mut work);
                    }
                    work.ended = true;
                    self.changed.notify_all();
                    return;
                }
            }
            looked = Instant::now();
            let seen = self
                .poll_ledger(looked)
                .inspect(|()| self.publish_tenants_to_fleet(TenantListStage::Running));
            self.ledger_trouble.note(LEDGER_READ_FAILURE, &seen);
            self.base.errors.note_task_outcome(LEDGER_READ_FAILURE, &seen);
            if seen.is_err() {
                self.work.lock().reported_highest = None;
                let mut work = self.work.lock();
                let pause = self.ledger.poll_every().unwrap_or_default().max(limits::LEDGER_RETRY);
                let again = Instant::now() + pause;
                while !work.stop && !self.changed.wait_until(&mut work, again).timed_out() {}
                work.woken = true;
            }
        }
    }

    fn ledger_progress(&self) -> Result<StorageProgress> {
        let mut standing = match &self.membership {
            Some(membership) => membership.poll_storage_progress()?,
            None => self.ledger.standing(self.base.root.storage().identity())?,
        };
        self.base.root.storage().add_missed_removals(&mut standing);
        Ok(standing)
    }

    /// Returns this store's progress in the ledger. Fails if the ledger has lost a request that this store has seen.
    pub(super) fn progress_unless_ledger_rolled_back(&self) -> Result<StorageProgress> {
        let storage = self.base.root.storage();
        let standing = self.ledger_progress()?;
        storage.require_no_loss(&*self.ledger, &standing)?;
        Ok(standing)
    }

    /// Why the ledger cannot be read, and since when.
    pub(super) fn ledger_read_failure(&self) -> Option<Trouble> {
        self.ledger_trouble.now()
    }

    pub(super) fn highest_reported_generation(&self) -> Option<Generation> {
        self.work.lock().reported_highest
    }

    pub(super) fn highest_seen_generation(&self) -> Generation {
        self.work.lock().highest_seen
    }

    /// Hides the keys and stops the writes of every pending removal's scope, even if its next attempt is not due yet.
    pub(super) fn close_all_pending_scopes(&self) -> Result<()> {
        self.close_scopes_of_removals(&self.progress_unless_ledger_rolled_back()?.pending);
        // The agent's thread skips a removal while another thread is closing its scope, so it must look again.
        self.wake();
        Ok(())
    }

    /// Hides the keys and stops the writes in the scopes of these removals (step 2), whichever host they were submitted to.
    pub(super) fn close_scopes_of_removals(&self, pending: &[Pending]) {
        for removal in pending {
            let mut accepting = self.accepting.lock();
            while !self.try_close_scope_of_removal(&mut accepting, removal) {
                self.accepted.wait(&mut accepting);
            }
        }
    }

    /// Hides the keys of a removal's scope and returns `true`, unless another thread is doing so for an overlapping scope.
    fn try_close_scope_of_removal(
        &self,
        accepting: &mut MutexGuard<'_, BTreeSet<Scope>>,
        removal: &Pending,
    ) -> bool {
        let Pending { scope, generation, .. } = removal;
        if accepting.iter().any(|other| other.includes(scope) || scope.includes(other)) {
            return false;
        }
        if !self.remover.has_accepted(removal) {
            accepting.insert(scope.clone());
            MutexGuard::unlocked(accepting, || {
                self.remover.accept_removal(removal);
                // The store does not accept a removal that it has applied already, so the event feed does not repeat it.
                if self.remover.has_accepted(removal) {
                    self.base.events.publish_event(EventsFileEntry::Removed(scope.clone(), *generation));
                }
            });
            accepting.remove(scope);
            self.accepted.notify_all();
        }
        true
    }

    /// Reads the ledger, and closes the pending removals' scopes. Then starts the removals and clean-ups that are due.
    fn poll_ledger(self: &Arc<Self>, now: Instant) -> Result<()> {
        let mut standing = self.progress_unless_ledger_rolled_back()?;
        if self
            .base
            .root
            .storage()
            .adopt_requests_and_lowest_epochs(&*self.ledger, &mut standing, || Ok(self.base.tenant_names()))?
        {
            self.work.lock().to_drop.get_or_insert(DeletedTenantCleanupExtent::OfThisStore);
        }
        let pending = standing.pending;
        let accepted: Vec<_> = pending
            .iter()
            .filter(|p| self.try_close_scope_of_removal(&mut self.accepting.lock(), p))
            .collect();
        self.open_acknowledged_scopes(&pending);
        {
            // A new highest generation means a new request, which may be unfinished even if this store has no part in it.
            let mut work = self.work.lock();
            work.needs_recount |= work.reported_highest != Some(standing.highest);
        }
        self.reload_unfinished_requests()?;
        let mut work = self.work.lock();
        work.note_ledger_answer(standing.highest);
        for removal in work.startable_removals(&pending, now).into_iter().filter(|p| accepted.contains(&p)) {
            work.running.insert(removal.scope.clone(), removal.generation);
            let agent = Arc::clone(self);
            let Pending { scope, generation, .. } = removal.clone();
            if let Err(e) = spawn("fencefs-removal", move || agent.run_removal_attempt(&removal)) {
                work.running.remove(&scope);
                drop(work);
                self.remover.note_removal_failed(&scope, generation, &e);
                return Err(e);
            }
        }
        if work.may_have_trash
            && !work.is_emptying_trash
            && RetryBackoff::is_over(work.trash_retry.as_ref(), now)
        {
            (work.is_emptying_trash, work.may_have_trash) = (true, false);
            let agent = Arc::clone(self);
            if let Err(e) = spawn("fencefs-trash", move || agent.empty_trash()) {
                (work.is_emptying_trash, work.may_have_trash) = (false, true);
                return Err(e);
            }
        }
        if let Some(dropping) = work.to_drop.filter(|_| !work.is_dropping) {
            let agent = Arc::clone(self);
            spawn("fencefs-deleted", move || agent.run_deleted_tenant_cleanup(dropping))?;
            work.to_drop = None;
            work.is_dropping = true;
        }
        Ok(())
    }

    /// Drops the ledger's rows of deleted tenants. After a failure they stay until the next such clean-up.
    fn run_deleted_tenant_cleanup(&self, dropping: DeletedTenantCleanupExtent) {
        if let Err(e) = self.drop_deleted_tenant_rows(dropping) {
            log::warn!("cannot drop the ledger's rows of deleted tenants yet: {e}");
        }
        let mut work = self.work.lock();
        work.prune_reopened_tenants_up_to(self.base.root.storage().epoch_baseline().generation);
        work.is_dropping = false;
        work.woken = true;
        self.changed.notify_all();
    }

    fn drop_deleted_tenant_rows(&self, dropping: DeletedTenantCleanupExtent) -> Result<()> {
        let Some(fleet) = self.membership.as_ref().map(Membership::ledger) else {
            return self.remover.drop_ledger_rows_of_deleted_tenants(MinimumEpochAuthority::ThisStore);
        };
        let goes_on = || !self.remover.are_long_walks_told_to_stop();
        if dropping == DeletedTenantCleanupExtent::OfAll {
            self.publish_tenants_to_fleet(TenantListStage::Running);
            fleet.drop_deleted_tenants(&goes_on)?;
        }
        if self.base.root.storage().epoch_baseline().generation == Generation(0) {
            return Ok(());
        }
        // Drop etcd's acknowledgements before the disk's rows, or a start would mistake the store for an old snapshot.
        fleet.drop_acks_of_dropped_tenants(self.base.root.storage().identity(), &goes_on)?;
        self.remover.drop_ledger_rows_of_deleted_tenants(MinimumEpochAuthority::Another)
    }

    /// Rereads the unfinished requests from the ledger. A coordinator may be slow, so the lock is released meanwhile, and
    /// the answer is used only if the list has not changed in that time.
    fn reload_unfinished_requests(&self) -> Result<()> {
        let before =
            Some(self.work.lock()).filter(|work| work.needs_recount).map(|work| work.unfinished_version);
        let Some(before) = before else { return Ok(()) };
        let mut open = self.ledger.unfinished()?;
        let mut work = self.work.lock();
        if work.unfinished_version == before {
            let still_closed = work
                .unfinished
                .iter()
                .filter(|(g, scope)| self.is_scope_still_closed_locked(&work, scope, **g));
            open.extend(still_closed.map(|(g, scope)| (*g, scope.clone())));
            work.replace_unfinished_requests(open);
        } else {
            work.woken = true;
        }
        Ok(())
    }

    /// Allows writes again where a removal is acknowledged, but the ledger's answer was lost or reopening the scope failed.
    fn open_acknowledged_scopes(&self, pending: &[Pending]) {
        for (scope, state) in self.remover.closed_scopes() {
            let is_pending = pending.iter().any(|p| p.scope == scope || p.scope == Scope::Global);
            let is_running = !self.work.lock().running.is_empty();
            if !is_pending
                && !is_running
                && self.base.root.storage().applied().covers(&scope, state.generation)
            {
                let done = self.allow_writes_again_after_removal(&scope, state.generation);
                self.finish_attempt(&scope, state.generation, done);
            }
        }
    }

    fn run_removal_attempt(&self, removal: &Pending) {
        let done = self.carry_out_removal(removal);
        self.work.lock().may_have_trash |= removal.mode == Mode::Logical;
        self.finish_attempt(&removal.scope, removal.generation, done);
        self.wake();
    }

    /// Deletes a scope's values, acknowledges the removal, and reopens the scope (steps 3 to 6). It deletes nothing if the
    /// store has already marked the removal as applied, as after a crash.
    fn carry_out_removal(&self, removal: &Pending) -> Result<()> {
        let Pending { scope, generation, .. } = removal;
        let storage = self.base.root.storage();
        if !storage.applied().covers(scope, *generation) {
            self.require_scope_deletable_in_fleet(removal)?;
            self.remover.remove(removal)?;
            // The ledger may have been restored meanwhile, and may have given this generation to another request.
            self.progress_unless_ledger_rolled_back()?;
        }
        self.stand_in.prune_saved_outline()?;
        if let Some(membership) = &self.membership {
            membership
                .ledger()
                .record_undeleted_files(storage.identity(), self.remover.count_files_no_removal_deletes()?)?;
        }
        if let Err(e) = self.ledger.ack(storage.identity(), scope, *generation) {
            // Perhaps only the answer was lost. If the removal is no longer pending, the ledger has recorded or dropped it.
            let pending = self.ledger_progress()?.pending;
            if pending.iter().any(|p| p.scope == *scope && p.generation >= *generation) {
                return Err(e);
            }
        }
        self.allow_writes_again_after_removal(scope, *generation)
    }

    /// Fails if this store cannot safely delete a removal's files. The submitting host checked only its own store.
    fn require_scope_deletable_in_fleet(&self, removal: &Pending) -> Result<()> {
        if self.membership.is_none() || removal.mode == Mode::Logical {
            return Ok(());
        }
        let then =
            "the scope stays closed on that host, which retries by itself, or at once after fencefs retry";
        self.remover.prove_ownership_allowing_unknown_tenant(&removal.scope).map_err(|e| match e.kind() {
            Kind::UnprovenOwnership | Kind::UnsupportedCleanup => {
                Error::new(e.kind(), format!("{}: {e} ({then})", e.code()))
            }
            _ => e,
        })
    }

    /// Tells the fleet this store's tenants, so that any host accepts their removal.
    pub(super) fn publish_tenants_to_fleet(&self, stage: TenantListStage) {
        let Some(membership) = &self.membership else { return };
        let tenants = self.base.tenant_names();
        if let Err(e) =
            membership.ledger().record_tenants(self.base.root.storage().identity(), tenants, stage)
        {
            log::debug!("cannot tell the fleet of this store's tenants yet: {e}");
        }
    }

    /// Records how an attempt ended, lets the scope's next attempt start, and notifies the listeners.
    fn finish_attempt(&self, scope: &Scope, generation: Generation, done: Result<()>) {
        match &done {
            Ok(()) => log::info!("removed {scope} up to generation {generation}"),
            // The daemon's shutdown has interrupted the removal. The next start repeats it.
            Err(_) if self.remover.are_long_walks_told_to_stop() => {
                self.work.lock().running.remove(scope);
                return;
            }
            Err(e) => {
                log::error!("removal {generation} of {scope} failed and will be tried again: {e}");
                self.remover.note_removal_failed(scope, generation, e);
                if let Err(e) = self.ledger.note_failure(generation, &e.to_string()) {
                    log::warn!("cannot record the failure of removal {generation}: {e}");
                }
            }
        }
        let settled = self.work.lock().requests_covered_by(scope, generation);
        // Success on this store does not complete a request while another store has yet to acknowledge it.
        let open = self.ledger.unfinished();
        let is_complete = |g: &Generation| open.as_ref().is_ok_and(|open| !open.contains_key(g));
        let complete: Vec<_> = settled.iter().copied().filter(|g| done.is_ok() && is_complete(g)).collect();
        let mut work = self.work.lock();
        work.running.remove(scope);
        work.unfinished_version += 1;
        work.needs_recount |= done.is_ok() && complete.len() < settled.len();
        match done {
            Ok(()) => {
                work.failed.retain(|failed, _| !scope.includes(failed));
                work.unfinished.retain(|g, _| !complete.contains(g));
            }
            Err(_) => {
                let pause = RetryBackoff::after_another_failure(work.failed.get(scope).copied());
                work.failed.insert(scope.clone(), pause);
            }
        }
        work.notify_listeners(&settled);
    }

    fn empty_trash(&self) {
        let collected = self.remover.empty_trash();
        let mut work = self.work.lock();
        work.is_emptying_trash = false;
        if !self.remover.are_long_walks_told_to_stop() {
            self.base.errors.note_task_outcome("cannot empty the trash", &collected);
        }
        match collected {
            Ok(_) => work.trash_retry = None,
            Err(_) if self.remover.are_long_walks_told_to_stop() => {}
            Err(e) => {
                log::warn!("cannot yet delete the files of a logical removal: {e}");
                work.trash_retry = Some(RetryBackoff::after_another_failure(work.trash_retry));
                work.may_have_trash = true;
            }
        }
        work.woken = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
impl RemovalAgent {
    /// Counts the entries of the agent's tables, or `None` while it is busy. The pattern below must list every state field.
    pub(super) fn in_memory_entry_count(&self) -> Option<usize> {
        let RemovalAgentState {
            running,
            failed,
            opened,
            unfinished,
            listeners,
            to_drop,
            is_dropping,
            woken: _,
            stop: _,
            ended: _,
            needs_recount: _,
            reported_highest: _,
            highest_seen: _,
            unfinished_version: _,
            may_have_trash: _,
            is_emptying_trash: _,
            trash_retry: _,
        } = &*self.work.lock();
        let rows = running.len() + failed.len() + opened.tenants.len() + unfinished.len() + listeners.len();
        (to_drop.is_none() && !is_dropping && running.is_empty() && unfinished.is_empty()).then_some(rows)
    }
}

/// Wakes the agent whenever the ledger reports a change. The agent also polls, so a missed report only delays it. A stop
/// does not wait for this thread, which may hang on a silent coordinator.
fn watch_ledger(agent: &Weak<RemovalAgent>, ledger: &dyn Ledger) {
    let is_over = || agent.upgrade().is_none_or(|agent| agent.work.lock().stop);
    let wake_agent = || {
        if let Some(agent) = agent.upgrade() {
            agent.wake();
        }
    };
    while !is_over() {
        if let Err(e) = ledger.watch(&wake_agent) {
            log::debug!("cannot watch the ledger for new requests: {e}");
            std::thread::sleep(limits::LEDGER_RETRY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Tenant;
    use std::time::Duration;

    fn pending(tenant: &str) -> Pending {
        let scope = Scope::Tenant(Tenant::new(tenant.as_bytes()).unwrap());
        Pending { scope, generation: Generation(1), mode: Mode::Physical }
    }

    #[test]
    fn a_failed_removal_waits_longer_each_time_and_holds_up_no_other() {
        let a = pending("a");
        let b = pending("b");
        let mut work = RemovalAgentState::default();
        let mut pauses = Vec::new();
        for _ in 0..3 {
            let pause = RetryBackoff::after_another_failure(work.failed.get(&a.scope).copied());
            pauses.push(pause.until - Instant::now());
            work.failed.insert(a.scope.clone(), pause);
        }
        assert!(pauses.is_sorted(), "{pauses:?}");
        assert!(pauses[2] > limits::FIRST_RETRY * 3, "{pauses:?}");
        let now = Instant::now();
        assert_eq!(work.startable_removals(&[a.clone(), b.clone()], now), std::slice::from_ref(&b));
        assert_eq!(work.next_retry_time(now), Some(work.failed[&a.scope].until));
        let later = now + Duration::from_secs(60);
        assert_eq!(work.startable_removals(&[a.clone(), b], later).first(), Some(&a));
    }

    #[test]
    fn a_ledger_that_answers_again_ends_the_pauses() {
        let a = pending("a");
        let long = RetryBackoff { failures: 9, until: Instant::now() + limits::LAST_RETRY };
        let mut work =
            RemovalAgentState { reported_highest: Some(Generation(1)), ..RemovalAgentState::default() };
        work.failed.insert(a.scope.clone(), long);
        let startable = |work: &RemovalAgentState| {
            work.startable_removals(std::slice::from_ref(&a), Instant::now()).len()
        };
        work.note_ledger_answer(Generation(1));
        assert_eq!(startable(&work), 0, "it answered before as well");
        work.reported_highest = None;
        work.note_ledger_answer(Generation(1));
        assert_eq!(startable(&work), 1);
    }

    #[test]
    fn an_attempt_under_way_is_neither_repeated_nor_looked_for() {
        let a = pending("a");
        let mut work = RemovalAgentState::default();
        work.failed.insert(a.scope.clone(), RetryBackoff { failures: 1, until: Instant::now() });
        let looked = Instant::now();
        let alone = std::slice::from_ref(&a);
        assert_eq!(work.startable_removals(alone, looked), alone);
        work.running.insert(a.scope.clone(), a.generation);
        assert_eq!(work.startable_removals(&[a], looked), []);
        assert_eq!(work.next_retry_time(looked), None, "the agent sleeps until the attempt ends");
    }

    #[test]
    fn a_global_removal_is_alone() {
        let a = pending("a");
        let b = pending("b");
        let all = Pending { scope: Scope::Global, generation: Generation(2), mode: Mode::Physical };
        let mut work = RemovalAgentState::default();
        let now = Instant::now();
        work.running.insert(a.scope.clone(), a.generation);
        assert_eq!(work.startable_removals(&[all.clone(), b.clone()], now), []);
        work.running.clear();
        assert_eq!(work.startable_removals(&[b.clone(), all.clone()], now), [all]);
        work.running.insert(Scope::Global, Generation(2));
        assert_eq!(work.startable_removals(&[b], now), []);
    }
}
