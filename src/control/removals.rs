//! Submits removals for the control file, and reports their state: the ledger's record, plus this store's own progress.
//!
//! A submission is recorded in the ledger before any keys are hidden. So a request that the ledger refuses changes nothing,
//! and the hiding never has to be undone. A tenant's physical removal is refused with `UNSUPPORTED_TENANT_LOCAL_CLEANUP` if
//! its directory has a file that is not proven to belong to it. A request from another host is accepted when the agent, the
//! thread that carries out removals, sees it. The agent then makes that check.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use serde_json::{Map, Value};
use uuid::Uuid;

use super::agent::RemovalAgent;
use super::in_time::TimeLimitedQueryRunner;
use super::prefetch::Prefetcher;
use crate::config::{Coordinator, EtcdSettings, StoreSettings, limits};
use crate::error::{Error, Kind, Result, invalid};
use crate::key::Tenant;
use crate::ledger::{
    Census, EtcdLedger, Ledger, LocalLedger, Membership, Pending, Request, RequestName, RequestState,
    Submitted, TenantListStage, Trouble,
};
use crate::os::kernel;
use crate::scope::{Audience, Generation, Mode, Scope};
use crate::store::{Outline, Store, StoreRoot};

/// An open store and its removals.
#[derive(Debug)]
pub struct Removals {
    store: Arc<Store>,
    ledger: Arc<dyn Ledger>,
    /// The same object as `ledger`, if that is a fleet's ledger in etcd.
    pub(super) fleet: Option<Arc<EtcdLedger>>,
    agent: Arc<RemovalAgent>,
    questions: TimeLimitedQueryRunner,
    /// Reads values into the page cache in the background. It is kept here because it must stop before the store closes.
    pub(super) prefetcher: Prefetcher,
    /// The latencies of FUSE requests. The mount records them, and the metrics show them.
    pub(crate) request_times: Arc<super::request_times::RequestLatencyHistograms>,
    /// How the mount serves requests. The mount sets this, and the status shows it.
    pub(crate) serving: crate::sync::Mutex<Option<MountServingStatus>>,
    /// The daemon's options for the status, each with whether tenants may see it.
    pub(crate) options: crate::sync::Mutex<Vec<(bool, String)>>,
    /// Counts the users of dead mounts for the metrics. The daemon sets it.
    pub(crate) dead_mounts: std::sync::OnceLock<Box<dyn DeadMounts>>,
}

/// Knows which containers still use an earlier mount of the store, whose daemon is gone.
pub(crate) trait DeadMounts: std::fmt::Debug + Send + Sync {
    /// The number of containers whose volume is such a mount.
    fn holders(&self) -> u64;
}

/// The members of the status that describe how the mount serves requests.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct MountServingStatus {
    /// How many threads may take requests from the kernel, which is the value of `--event-loops` in force.
    pub(crate) event_loops: usize,
    /// Which processors the daemon keeps awake: `all`, `event_loop` or `none`.
    pub(crate) keeps_awake: crate::workers::CpusKeptAwake,
    /// Whether the daemon lends descriptors to the client library.
    pub(crate) lending: Option<bool>,
    /// Why the daemon does not pass records' file descriptors to the client library, or null if it does.
    pub(crate) lending_off_reason: Option<String>,
}

impl Removals {
    /// Opens (creates, locks, recovers) the store at `root`, and begins to carry out what is pending. `progress` is
    /// called with a phase and a count.
    pub fn open(
        root: &Path,
        settings: &StoreSettings,
        coordinator: &Coordinator,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Removals>> {
        let root = StoreRoot::lock(root)?;
        let prepare = |store: &Arc<Store>, _: &dyn Fn()| {
            store.stand_in.take_over_from_stand_in_store(None, &Outline::default())
        };
        let removals =
            Removals::open_without_store_background_thread(root, settings, coordinator, progress, prepare)?;
        removals.store.keeper.start_keeper().or_else(|e| removals.close().and(Err(e)))?;
        Ok(removals)
    }

    /// Like [`Removals::open`], but the caller locks the store and starts its background keeper thread. `prepare` gets the
    /// recovered store before any removal is carried out or acknowledged. It also gets a function that hides the keys of
    /// the removals that a fleet has requested during the store's scan.
    pub(crate) fn open_without_store_background_thread(
        root: StoreRoot,
        settings: &StoreSettings,
        coordinator: &Coordinator,
        progress: &mut dyn FnMut(&str, u64),
        prepare: impl FnOnce(&Arc<Store>, &dyn Fn()) -> Result<()>,
    ) -> Result<Arc<Removals>> {
        let is_in_fleet = matches!(coordinator, Coordinator::Etcd(_));
        let of_fleet =
            |e: Error| if is_in_fleet && !e.is_of_disk() { e.marked_as_coordinator_failure() } else { e };
        let membership = match coordinator {
            Coordinator::Local => None,
            Coordinator::Etcd(settings) => {
                let storage = Arc::clone(root.storage());
                Some(
                    Membership::new(settings, storage, &root.path, kernel::boot_id().trim())
                        .map_err(of_fleet)?,
                )
            }
        };
        let fleet = membership.as_ref().map(|membership| Arc::clone(membership.ledger()));
        let ledger: Arc<dyn Ledger> = match fleet.clone() {
            Some(fleet) => fleet,
            None => Arc::new(LocalLedger::new(Arc::clone(root.ledger()))),
        };
        ask_until_reachable(&*ledger, progress, |progress| match &membership {
            Some(membership) => membership.join_fleet_at_start(progress),
            None => root.storage().take_part(&*ledger),
        })
        .map_err(of_fleet)?;
        // The keys of pending removals must be hidden before programs see the mount, so the start waits for this answer.
        let mut standing =
            ask_until_reachable(&*ledger, progress, |_| ledger.standing(root.storage().identity()))
                .map_err(of_fleet)?;
        root.storage().require_no_loss(&*ledger, &standing).map_err(of_fleet)?;
        if let Some(fleet) = &fleet {
            root.storage().note_removals_before_joining(fleet.take_removals_before_joining());
        }
        ask_until_reachable(&*ledger, progress, |_| {
            root.storage()
                .adopt_requests_and_lowest_epochs(&*ledger, &mut standing, || root.tenants_on_disk())
        })
        .map_err(of_fleet)?;
        let store = Store::open_without_background_work(root, settings, &standing.pending, progress)?;
        let catch_up = || {
            if let Some(Err(e)) =
                fleet.as_ref().map(|fleet| close_scopes_of_pending_removals(&store, &**fleet))
            {
                log::warn!(
                    "cannot ask for the removals that were requested while the store was being opened: {e}"
                );
            }
        };
        let started = prepare(&store, &catch_up)
            .and_then(|()| RemovalAgent::start(&store, Arc::clone(&ledger), membership, standing.acked));
        let agent = started.or_else(|e| {
            ledger.leave(store.storage().identity());
            store.close().and(Err(e))
        })?;
        Ok(Arc::new(Removals {
            store,
            ledger,
            fleet,
            agent,
            questions: TimeLimitedQueryRunner::default(),
            prefetcher: Prefetcher::default(),
            request_times: Arc::default(),
            serving: Default::default(),
            options: Default::default(),
            dead_mounts: Default::default(),
        }))
    }

    /// Interrupts the running removals and closes the store, which writes a checkpoint. Call it once, after the unmount.
    pub fn close(&self) -> Result<()> {
        self.prefetcher.stop();
        self.agent.stop();
        self.agent.publish_tenants_to_fleet(TenantListStage::Final);
        self.ledger.leave(self.store.storage().identity());
        self.store.close()
    }

    /// Drops, in the background, the ledger's rows of tenants that were deleted under earlier daemons.
    pub(crate) fn schedule_drop_of_deleted_tenants(&self) {
        self.agent.schedule_drop_of_deleted_tenants();
    }

    /// The store.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The coordinator's name in the status: `local`, or the address of etcd.
    pub fn coordinator(&self) -> String {
        self.ledger.coordinator()
    }

    /// The highest generation that was requested, or `None` while a fleet's coordinator does not answer. It comes from
    /// memory, because a status must wait neither for a coordinator nor for a disk.
    pub fn highest(&self) -> Option<Generation> {
        if self.is_shared() {
            self.agent.highest_reported_generation()
        } else {
            Some(self.agent.highest_seen_generation())
        }
    }

    /// Whether other hosts share the ledger, as in a fleet.
    pub fn is_shared(&self) -> bool {
        self.ledger.poll_every().is_some()
    }

    /// Logs how to retire the absent stores that this store has replaced on its host.
    pub(crate) fn report_replaced_stores(&self, mountpoint: &Path) {
        if let Some(fleet) = &self.fleet {
            super::replaced_stores::spawn_replaced_store_check(fleet, mountpoint);
        }
    }

    /// Why the coordinator cannot be read or does not accept writes, and since when. `None` if it works.
    pub fn trouble(&self) -> Option<Trouble> {
        self.agent.ledger_read_failure().or_else(|| self.ledger.unrecorded())
    }

    /// Whether the coordinator answers, and has accepted the last write.
    pub fn is_recorded(&self) -> bool {
        self.agent.ledger_read_failure().is_none() && self.ledger.unrecorded().is_none()
    }

    /// How many stores of the fleet are present and absent, as last counted.
    pub fn census(&self) -> Option<Census> {
        self.ledger.census()
    }

    /// A change to the coordinator's set-up that is advisable although everything works.
    pub fn advice(&self) -> Option<String> {
        self.ledger.advice()
    }

    /// The number of requests that are not complete. With a tenant, only those whose scope includes that tenant count.
    pub fn pending_count(&self, audience: &Audience) -> usize {
        self.agent.unfinished_request_count(audience)
    }

    /// Requests a removal, without waiting for the deletion. When this returns, the request is durable, none of the scope's
    /// old values is visible on this host, and the removal takes no write that begins from now on.
    ///
    /// The request is recorded in the ledger before the scope is closed, so a refusal by the ledger changes nothing. After
    /// a crash between the two steps, the caller has no answer, and the next start closes the scope.
    ///
    /// # Errors
    /// [`Kind::UnknownTenant`]. [`Kind::UnprovenOwnership`] if a tenant's physical removal would meet a file that is not
    /// proven to be the tenant's. [`Kind::UnsupportedCleanup`] if a global removal would leave values behind. After these
    /// errors nothing has changed, not even in the ledger.
    pub fn submit(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted> {
        let known = match id.map(|id| self.ledger.request(&RequestName::Id(id.to_owned()))) {
            Some(Err(e)) if e.kind() == Kind::NotFound => None,
            // Any other error fails the call: a ledger that cannot be asked may still have a request with this id.
            asked => asked.transpose()?,
        };
        let is_known = known.is_some_and(|known| (&known.scope, known.mode) == (scope, mode));
        if !is_known {
            self.check_new_request(scope, mode)?;
        }
        self.agent.progress_unless_ledger_rolled_back()?;
        let submitted = self.ledger.submit(scope, mode, id);
        if submitted.is_err() {
            self.agent.schedule_reload_of_requests();
        }
        let Submitted { request, fresh } = submitted?;
        if fresh {
            self.agent.close_scopes_of_removals(&[Pending::of(&request)]);
            self.agent.track_request(&request);
        } else if request.state != RequestState::Complete {
            // The caller who first submitted this id may not have closed the scope yet.
            self.agent.close_all_pending_scopes()?;
        }
        Ok(Submitted { request: self.refine_with_local_progress(request), fresh })
    }

    /// Refuses a removal of a tenant that exists on no host of the fleet, or of a scope that this host cannot clear.
    fn check_new_request(&self, scope: &Scope, mode: Mode) -> Result<()> {
        if let Some(tenant) = scope.tenant()
            && let Err(unknown) = self.store.tenant_epoch(tenant)
        {
            return match &self.fleet {
                Some(fleet)
                    if fleet.may_another_member_have_tenant(self.store.storage().identity(), tenant)? =>
                {
                    Ok(())
                }
                _ => Err(unknown),
            };
        }
        if mode == Mode::Physical { self.store.remover.prove_scope_ownership(scope) } else { Ok(()) }
    }

    /// Returns a request, with its current state on this host.
    pub fn request(&self, name: &RequestName) -> Result<Request> {
        self.ledger.request(name).map(|r| self.refine_with_local_progress(r))
    }

    /// Returns all requests that the ledger keeps, oldest first, each with its current state on this host.
    pub fn requests(&self) -> Result<Vec<Request>> {
        Ok(self.ledger.requests()?.into_iter().map(|r| self.refine_with_local_progress(r)).collect())
    }

    /// Counts the requests in each state. In a fleet the counts come from memory, and leave out the complete requests.
    /// Fails with [`Kind::NoAnswer`] instead of waiting if the disk of a local ledger hangs.
    pub fn counts(&self) -> Result<BTreeMap<RequestState, u64>> {
        let unfinished =
            [RequestState::Pending, RequestState::Removing, RequestState::Applied, RequestState::Failed];
        let mut counts = BTreeMap::from(unfinished.map(|state| (state, 0)));
        if self.is_shared() {
            for (generation, scope) in self.agent.unfinished_requests() {
                *counts.entry(self.local_state_and_error(&scope, generation).0).or_default() += 1;
            }
        } else {
            counts.insert(RequestState::Complete, 0);
            let ledger = Arc::clone(&self.ledger);
            let requests = self.questions.run_with_timeout(move || ledger.requests());
            let hangs = || Error::new(Kind::NoAnswer, "the disk of the ledger does not answer");
            for request in requests.ok_or_else(hangs)?? {
                *counts.entry(self.refine_with_local_progress(request).state).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Returns JSON fields with this store's progress on a removal: `deleted_records`, and for a removal of all tenants
    /// `left_alone`, the number of entries in an attached Mooncake directory that are not records and so are not deleted.
    pub fn done_here(&self, request: &Request) -> Map<String, Value> {
        let deleted = self.store().remover.deleted_record_count(&request.scope, request.generation);
        let mut done = Map::from_iter([("deleted_records".to_owned(), Value::from(deleted))]);
        if let Some(left) =
            self.store().recovery.rejected_legacy_entry_count().filter(|_| request.scope == Scope::Global)
        {
            done.insert("left_alone".into(), left.into());
        }
        done
    }

    /// Returns a channel that gets the generation of each attempt that ends from now on, whether it succeeds or fails. Each
    /// end is sent once, after [`Removals::request`] shows it.
    pub fn outcomes(&self) -> mpsc::Receiver<Generation> {
        let (sender, receiver) = mpsc::channel();
        self.on_outcome(move |generation| sender.send(generation).is_ok());
        receiver
    }

    /// Like [`Removals::outcomes`], but calls `listener`, under the removal agent's lock, until it returns `false`.
    pub fn on_outcome(&self, listener: impl Fn(Generation) -> bool + Send + 'static) {
        self.agent.add_attempt_end_listener(listener);
    }

    /// Waits until the removals that were pending at the start are applied, and all tenants take writes again. `progress`
    /// is called with the number of records deleted so far.
    ///
    /// # Errors
    /// [`Kind::Busy`] once an attempt has failed.
    pub fn wait_until_open(&self, progress: &mut dyn FnMut(&str, u64)) -> Result<()> {
        let outcomes = self.outcomes();
        loop {
            // Ask the store first: a failure in the ledger may be that of an attempt before this start.
            let state = self.store.reporter.status().state;
            if state == "ready" {
                return Ok(());
            }
            if state == "failed"
                && let Some(failed) = self.requests()?.into_iter().find(|r| r.state == RequestState::Failed)
            {
                let why = failed.last_error.unwrap_or_default();
                return Err(Error::new(
                    Kind::Busy,
                    format!(
                        "{} is still being removed (generation {}): {why}",
                        failed.scope, failed.generation
                    ),
                ));
            }
            progress("removed records", self.store.counters.removed_records.load(Ordering::Relaxed));
            if let Err(mpsc::RecvTimeoutError::Disconnected) = outcomes.recv_timeout(limits::STAGED_POLL) {
                return Err(Error::new(Kind::Busy, "the store is being closed"));
            }
        }
    }

    /// Retries at once the failed removal with this generation, or all failed removals. Returns their number.
    pub fn retry(&self, generation: Option<Generation>) -> Result<usize> {
        let request = generation.map(|g| self.ledger.request(&RequestName::Generation(g))).transpose()?;
        Ok(self.agent.retry_failed_removals(request.as_ref().map(|r| &r.scope)))
    }

    /// Retries the failed removals that keep one tenant from taking writes. Returns their number.
    pub(super) fn retry_removals_of_tenant(&self, tenant: &Tenant) -> usize {
        self.agent.retry_failed_removals(Some(&Scope::Tenant(tenant.clone())))
    }

    /// The removals that a store has not acknowledged. For this store, also acknowledged ones whose scope is still closed.
    pub fn poll(&self, storage: Uuid) -> Result<Vec<Pending>> {
        let mut pending = self.ledger.poll(storage)?;
        if storage == self.store.storage().identity() {
            for (scope, closed) in self.store.remover.closed_scopes() {
                if !pending.iter().any(|p| p.scope == scope) {
                    let mode = self.removal_mode(&scope, closed.generation)?;
                    pending.push(Pending { scope, generation: closed.generation, mode });
                }
            }
            pending.sort_by_key(|p| p.generation);
        }
        Ok(pending)
    }

    /// The mode of a scope's removal. A removal that this store missed has no request of its own, and is physical.
    fn removal_mode(&self, scope: &Scope, generation: Generation) -> Result<Mode> {
        match self.ledger.request(&RequestName::Generation(generation)) {
            Ok(request) if request.scope == *scope => Ok(request.mode),
            Err(e) if e.kind() != Kind::NotFound => Err(e),
            _ => Ok(Mode::Physical),
        }
    }

    /// Whether this store has finished a request: it has acknowledged it, and has opened its scope again.
    pub fn is_over_here(&self, request: &Request) -> bool {
        let own = self.store.storage().identity();
        !self.agent.is_scope_still_closed(&request.scope, request.generation)
            && (request.state == RequestState::Complete || request.acked.contains(&own))
    }

    /// Acknowledges a removal on behalf of a store. For this store, the removal must be applied. For another store, this
    /// only repeats an acknowledgement that it has made itself, because only that store knows what it has applied.
    pub fn ack(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()> {
        let own = self.store.storage();
        if storage == own.identity() && !own.covers(scope, generation) {
            if own.has_finished_removal(scope, generation) {
                return Ok(());
            }
            return Err(invalid(format!(
                "this storage has not applied generation {generation} of {scope}, and cannot acknowledge it"
            )));
        }
        if storage != own.identity() {
            let standing = self.ledger.standing(storage)?;
            if generation <= standing.highest && !standing.acked.covers(scope, generation) {
                if generation <= standing.baseline
                    && !standing.pending.iter().any(|p| p.scope.includes(scope))
                {
                    return Ok(());
                }
                return Err(invalid(format!(
                    "storage {storage} has not acknowledged generation {generation} of {scope}, and \
                     only its own daemon can do so: start that daemon, or, if it will never return, \
                     run fencefs forget (forget storage={storage} in the control file)"
                )));
            }
        }
        let done = self.ledger.ack(storage, scope, generation);
        // Reread the ledger even after an error, because it may have recorded the change and lost the answer.
        self.agent.schedule_reload_of_requests();
        done
    }

    /// Retires another store for good. If its daemon is running, that needs `forced`.
    pub fn forget(&self, storage: Uuid, forced: bool) -> Result<()> {
        if storage == self.store.storage().identity() {
            return Err(invalid(format!(
                "storage {storage} is the one that is mounted here; it cannot be forgotten"
            )));
        }
        let done = if forced { self.ledger.forget(storage) } else { self.ledger.forget_absent(storage) };
        self.agent.schedule_reload_of_requests();
        done
    }

    /// Refines the state that the ledger has for a request with this store's own progress, which the ledger does not know.
    fn refine_with_local_progress(&self, mut request: Request) -> Request {
        if request.state == RequestState::Complete {
            if !self.agent.is_scope_still_closed(&request.scope, request.generation) {
                return request;
            }
            (request.state, request.completed_ms) = (RequestState::Applied, None);
        }
        match self.local_state_and_error(&request.scope, request.generation) {
            (RequestState::Pending, _) => {}
            (state, why) => (request.state, request.last_error) = (state, why.or(request.last_error)),
        }
        request
    }

    /// This store's progress with a request that is not complete, and why its last attempt failed.
    fn local_state_and_error(&self, scope: &Scope, generation: Generation) -> (RequestState, Option<String>) {
        let is_running = self.agent.has_running_attempt(scope, generation);
        let failed = self.agent.state_of_covering_removal(scope, generation).and_then(|state| state.failed);
        if !is_running && failed.is_some() {
            // A failure is tested first, because an applied removal can still fail at its acknowledgement.
            (RequestState::Failed, failed)
        } else if self.store.storage().applied().covers(scope, generation) {
            // Keep the error: if the scope failed to accept writes again, the ledger shows a complete request and no error.
            (RequestState::Applied, failed)
        } else if is_running {
            (RequestState::Removing, None)
        } else {
            (RequestState::Pending, None)
        }
    }
}

/// Hides the keys and stops the writes in the scopes of the removals that a store has yet to carry out.
fn close_scopes_of_pending_removals(store: &Store, ledger: &dyn Ledger) -> Result<()> {
    let mut standing = ledger.standing(store.storage().identity())?;
    store.storage().require_no_loss(ledger, &standing)?;
    store.storage().adopt_requests_and_lowest_epochs(ledger, &mut standing, || Ok(store.tenant_names()))?;
    for removal in &standing.pending {
        store.remover.accept_removal(removal);
    }
    Ok(())
}

/// Calls `ask` until the coordinator is reachable, because a host may start before the etcd cluster has its quorum.
fn ask_until_reachable<T>(
    ledger: &dyn Ledger,
    progress: &mut dyn FnMut(&str, u64),
    mut ask: impl FnMut(&mut dyn FnMut(&str, u64)) -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    let mut logged = String::new();
    loop {
        let why = match ask(progress) {
            Err(e) if e.kind() == Kind::Unreachable => e.to_string(),
            other => return other,
        };
        if why != logged {
            log::warn!("not mounted yet, the coordinator does not answer: {why}");
            logged.clone_from(&why);
        }
        let waited = began.elapsed().as_secs();
        progress(&format!("seconds of waiting for the coordinator {} ({why})", ledger.coordinator()), waited);
        std::thread::sleep(limits::LEDGER_RETRY);
    }
}

/// Declares a fleet's ledger valid although it went backwards, as after a restore from a backup. Returns its highest
/// generation until now, and the generation after which it continues.
pub fn bump_at(settings: &EtcdSettings) -> Result<(Generation, Generation)> {
    EtcdLedger::new(settings)?.bump()
}

/// Retires another store in the local ledger of the unmounted store at `root`.
pub fn forget_at(root: &Path, storage: Uuid) -> Result<()> {
    let root = StoreRoot::lock(root)?;
    if let Some(coordinator) = root.storage().coordinator()? {
        return Err(invalid(format!(
            "this store is a member of the ledger {coordinator}: run forget on a mount of that fleet"
        )));
    }
    if storage == root.storage_id() {
        return Err(invalid(format!(
            "storage {storage} is this store itself; it cannot be forgotten in its own ledger"
        )));
    }
    LocalLedger::new(Arc::clone(root.ledger())).forget(storage)
}

#[cfg(test)]
mod age_tests;
#[cfg(test)]
mod baseline_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Tenant;
    use crate::ledger::tests::etcd_server::EtcdServer;
    use crate::ledger::tests::gateway::{Say, passing_on, serving};
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    pub(super) fn open(store: &Path, coordinator: &Coordinator) -> Arc<Removals> {
        Removals::open(store, &StoreSettings::default(), coordinator, &mut |_, _| {}).unwrap()
    }

    pub(super) fn wait_until(condition: impl Fn() -> bool) -> bool {
        let end = Instant::now() + Duration::from_secs(60);
        while !condition() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(2));
        }
        condition()
    }

    #[test]
    #[cfg(feature = "failpoints")]
    fn a_start_whose_agent_fails_closes_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        crate::step::at_calls(Some(Box::new(|call| (call == "read the ledger").then_some(libc::EIO))));
        let failed = Removals::open(&store, &StoreSettings::default(), &Coordinator::Local, &mut |_, _| {});
        crate::step::at_calls(None);
        crate::error::assert_refused(failed.map(drop), "read the ledger");
        assert!(store.join("checkpoint").exists());
    }

    #[test]
    fn a_removal_is_accepted_while_another_tenants_keys_are_being_hidden() {
        let dir = tempfile::tempdir().unwrap();
        let removals = open(&dir.path().join("store"), &Coordinator::Local);
        let submit = |name: &[u8]| {
            removals.store().tenants.make_tenant(name, 0o700, 0, 0).unwrap();
            let scope = Scope::Tenant(Tenant::new(name).unwrap());
            removals.submit(&scope, Mode::Physical, None).unwrap().request.generation
        };
        let is_complete = |generation| {
            removals.request(&RequestName::Generation(generation)).unwrap().state == RequestState::Complete
        };
        // Hiding the keys of the first removal blocks until the test releases it.
        let [is_hiding, is_released] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let hiding = Arc::clone(&is_hiding);
        let released = Arc::clone(&is_released);
        removals.store().remover.set_removal_accepted_callback(Arc::new(move || {
            hiding.swap(true, Ordering::SeqCst) || wait_until(|| released.load(Ordering::SeqCst))
        }));
        std::thread::scope(|threads| {
            let large = threads.spawn(|| submit(b"large"));
            assert!(wait_until(|| is_hiding.load(Ordering::SeqCst)));
            let small = submit(b"small");
            assert!(!large.is_finished() && !is_complete(Generation(1)));
            is_released.store(true, Ordering::SeqCst);
            let large = large.join().unwrap();
            assert!(wait_until(|| is_complete(large) && is_complete(small)));
        });
    }

    /// A request that this store has acknowledged stays pending until its other target store has acknowledged it too.
    #[test]
    fn a_request_of_two_targets_is_pending_until_both_have_acknowledged_it() {
        let dir = tempfile::tempdir().unwrap();
        let removals = open(&dir.path().join("store"), &Coordinator::Local);
        let other = Uuid::new_v4();
        removals.ledger.register(other, &[], Uuid::new_v4()).unwrap();
        let scope = Scope::Tenant(Tenant::default_tenant());
        let outcomes = removals.outcomes();
        let made = removals.submit(&scope, Mode::Physical, None).unwrap().request;
        assert_eq!(outcomes.recv_timeout(Duration::from_secs(60)), Ok(made.generation));
        assert!(wait_until(|| removals.store().remover.closed_scopes().is_empty()));
        assert_eq!(removals.pending_count(&Audience::Store), 1);
        // This store cannot acknowledge on behalf of the other store.
        let e = removals.ack(other, &scope, made.generation).unwrap_err();
        assert_eq!((e.kind(), removals.pending_count(&Audience::Store)), (Kind::Invalid, 1), "{e}");
        removals.ledger.ack(other, &scope, made.generation).unwrap();
        removals.ack(other, &scope, made.generation).unwrap();
        assert!(wait_until(|| removals.pending_count(&Audience::Store) == 0));
        let now = removals.request(&RequestName::Generation(made.generation)).unwrap();
        assert_eq!(now.state, RequestState::Complete);
        removals.close().unwrap();
    }

    /// Two hosts share one etcd. Both carry out a request made at either, which is complete when both have acknowledged it.
    #[test]
    fn two_stores_at_one_coordinator_carry_out_what_either_was_asked() {
        let Some(server) = EtcdServer::shared() else { return };
        let dir = tempfile::tempdir().unwrap();
        let coordinator = Coordinator::Etcd(server.settings());
        let [one, two] = ["one", "two"].map(|name| open(&dir.path().join(name), &coordinator));
        let scope = Scope::Tenant(Tenant::default_tenant());
        let made = one.submit(&scope, Mode::Physical, Some("both")).unwrap().request;
        let name = RequestName::Id("both".into());
        assert!(wait_until(|| two.request(&name).unwrap().state == RequestState::Complete));
        let request = one.request(&name).unwrap();
        let storages = [&one, &two].map(|r| r.store().storage().identity());
        assert!(storages.iter().all(|id| request.acked.contains(id)), "{request:?}");
        for removals in [&one, &two] {
            assert!(removals.store().storage().covers(&scope, made.generation));
            assert!(wait_until(|| removals.pending_count(&Audience::Store) == 0));
        }
        // An absent store keeps the next request incomplete until it is back.
        two.close().unwrap();
        drop(two);
        let made = one.submit(&Scope::Global, Mode::Physical, None).unwrap().request;
        assert!(wait_until(|| one.store().storage().covers(&Scope::Global, made.generation)));
        let name = RequestName::Generation(made.generation);
        assert!(wait_until(|| one.request(&name).unwrap().acked == [storages[0]]));
        assert_ne!(one.request(&name).unwrap().state, RequestState::Complete);
        let two = open(&dir.path().join("two"), &coordinator);
        assert!(wait_until(|| one.request(&name).unwrap().state == RequestState::Complete));
        assert!(wait_until(|| one.pending_count(&Audience::Store) == 0));
        for removals in [one, two] {
            removals.close().unwrap();
        }
    }

    /// A start needs only the list of pending removals, so a coordinator that falls silent after sending it does not block
    /// the start. A submission with an id then fails as unreachable, because the ledger may have that id.
    #[test]
    fn a_coordinator_that_is_silent_again_keeps_no_store_from_opening() {
        let Some(server) = EtcdServer::shared() else { return };
        let direct = server.settings();
        let pass = passing_on(server);
        let silent = Arc::new(AtomicBool::new(false));
        // Match the whole key, with its quotes, because a start also reads longer keys with this prefix.
        let floors = format!("\"{}\"", STANDARD.encode(format!("{}/floor/", direct.prefix)));
        let is_silent = Arc::clone(&silent);
        let (endpoint, _) = serving(move |asked| {
            if is_silent.load(Ordering::SeqCst) {
                return Say::Nothing;
            }
            let asks_what_is_pending = String::from_utf8_lossy(&asked.body).contains(&floors);
            is_silent.store(asks_what_is_pending, Ordering::SeqCst);
            pass(asked)
        });
        let dir = tempfile::tempdir().unwrap();
        let settings = EtcdSettings { endpoints: vec![endpoint], ..direct };
        let removals = open(&dir.path().join("store"), &Coordinator::Etcd(settings));
        assert!(silent.load(Ordering::SeqCst));
        assert_eq!(removals.store().reporter.status().state, "ready");
        let nowhere = Scope::Tenant(Tenant::new(b"not-here").unwrap());
        let e = removals.submit(&nowhere, Mode::Physical, Some("perhaps-made-elsewhere")).unwrap_err();
        assert_eq!(e.kind(), Kind::Unreachable, "{e}");
        removals.close().unwrap();
    }

    /// While its coordinator is down, a daemon serves values but refuses removals. It takes them again afterwards.
    #[test]
    fn without_its_coordinator_a_store_serves_and_refuses_requests() {
        let Some(mut server) = EtcdServer::start(&[]) else { return };
        let dir = tempfile::tempdir().unwrap();
        let coordinator = Coordinator::Etcd(server.settings());
        let store = dir.path().join("store");
        let removals = open(&store, &coordinator);
        server.stop();
        let scope = Scope::Tenant(Tenant::default_tenant());
        let e = removals.submit(&scope, Mode::Physical, Some("x")).unwrap_err();
        assert_eq!(e.kind(), Kind::Unreachable, "{e}");
        assert!(e.to_string().contains(&server.endpoint()), "{e}");
        assert_eq!(removals.store().reporter.status().state, "ready");
        server.start_again();
        let made = removals.submit(&scope, Mode::Physical, Some("x")).unwrap().request;
        assert_eq!(made.generation, Generation(1));
        let name = RequestName::Generation(made.generation);
        assert!(wait_until(|| removals.request(&name).unwrap().state == RequestState::Complete));
        removals.close().unwrap();
        drop(removals);

        // Opening the store waits until etcd answers. Meanwhile its progress messages name etcd's endpoint.
        server.stop();
        let said = std::sync::Mutex::new(Vec::new());
        let removals = std::thread::scope(|s| {
            let started = s.spawn(|| {
                let mut tell = |phase: &str, _| said.lock().unwrap().push(phase.to_owned());
                Removals::open(&store, &StoreSettings::default(), &coordinator, &mut tell).unwrap()
            });
            let is_waiting = || said.lock().unwrap().iter().any(|p| p.contains(&server.endpoint()));
            assert!(wait_until(is_waiting));
            assert!(!started.is_finished());
            server.start_again();
            started.join().unwrap()
        });
        assert_eq!(removals.request(&name).unwrap().state, RequestState::Complete);
        removals.close().unwrap();
    }
}
