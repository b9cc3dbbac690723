//! Removals as the control file asks for them, and as they stand: the ledger's word with what this storage knows of
//! itself on top.
//!
//! The ledger comes first in a submission: what it has refused must have changed nothing, and what it has taken is
//! carried out whatever happens, so closing a fence is never undone. A tenant's physical removal is refused with
//! `UNSUPPORTED_TENANT_LOCAL_CLEANUP` where its directory holds what is not proven to be its own. What another host
//! asked for is accepted when the agent hears of it, and the agent then makes that check.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use serde_json::{Map, Value};
use uuid::Uuid;

use super::agent::Agent;
use super::in_time::Questions;
use super::prefetch::Prefetcher;
use crate::config::{Coordinator, EtcdSettings, StoreSettings, limits};
use crate::error::{Error, Kind, Result, invalid};
use crate::key::Tenant;
use crate::ledger::{
    Census, EtcdLedger, Ledger, LocalLedger, Membership, Pending, Request, RequestName, RequestState,
    StorageStatus, Submitted, Trouble,
};
use crate::os::kernel;
use crate::scope::{Generation, Mode, Scope};
use crate::store::{Outline, Store, StoreRoot};

/// An open store and its removals.
#[derive(Debug)]
pub struct Removals {
    store: Arc<Store>,
    ledger: Arc<dyn Ledger>,
    /// The same ledger, if it is that of a fleet.
    pub(super) fleet: Option<Arc<EtcdLedger>>,
    agent: Arc<Agent>,
    questions: Questions,
    /// Here because it must stop before the store is closed.
    pub(super) prefetcher: Prefetcher,
    /// The mount records into it, and the metrics show it.
    pub(crate) request_times: Arc<super::request_times::RequestTimes>,
    /// The mount sets it, and the status shows it.
    pub(crate) serving: crate::sync::Mutex<Option<Serving>>,
    /// The daemon's options for the status, each with whether tenants may see it.
    pub(crate) options: crate::sync::Mutex<Vec<(bool, String)>>,
    /// The daemon sets it, and the metrics show it.
    pub(crate) dead_mounts: std::sync::OnceLock<Box<dyn DeadMounts>>,
}

/// Knows who still holds an earlier mount of the store.
pub(crate) trait DeadMounts: std::fmt::Debug + Send + Sync {
    /// The number of containers whose volume is such a mount.
    fn holders(&self) -> u64;
}

/// How the mount reads its requests.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Serving {
    /// How many threads may take requests from the kernel, which is the value of `--event-loops` in force.
    pub(crate) event_loops: usize,
    /// Which processors the daemon keeps awake: `all`, `event_loop` or `none`.
    pub(crate) keeps_awake: crate::workers::KeepAwake,
    /// Whether the daemon lends descriptors to the client library. Daemons before 0.5.0 do not send it.
    pub(crate) lending: Option<bool>,
    /// Why the daemon does not lend, or null if it does.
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
        let prepare =
            |store: &Arc<Store>, _: &dyn Fn()| store.stand_in_state().change_back(None, &Outline::default());
        let removals = Removals::open_without_keeper(root, settings, coordinator, progress, prepare)?;
        removals.store.keeper().start_keeper()?;
        Ok(removals)
    }

    /// Like [`Removals::open`], but the caller locks the store and starts its keeper.
    /// `prepare` gets the recovered store before any removal is carried out or acknowledged.
    /// It also gets a function that closes the scopes of the removals that a fleet has requested during the scan.
    pub(crate) fn open_without_keeper(
        root: StoreRoot,
        settings: &StoreSettings,
        coordinator: &Coordinator,
        progress: &mut dyn FnMut(&str, u64),
        prepare: impl FnOnce(&Arc<Store>, &dyn Fn()) -> Result<()>,
    ) -> Result<Arc<Removals>> {
        let is_in_fleet = matches!(coordinator, Coordinator::Etcd(_));
        let of_fleet = |e: Error| if is_in_fleet && !e.is_of_disk() { e.of_coordinator() } else { e };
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
        reached(&*ledger, progress, |progress| match &membership {
            Some(membership) => membership.take_part(progress),
            None => root.storage().take_part(&*ledger),
        })
        .map_err(of_fleet)?;
        // What is pending is closed before anybody sees the mount: without this answer there is none.
        let mut standing =
            reached(&*ledger, progress, |_| ledger.standing(root.storage().identity())).map_err(of_fleet)?;
        root.storage().require_no_loss(&*ledger, &standing).map_err(of_fleet)?;
        if let Some(fleet) = &fleet {
            root.storage().note_removals_before_joining(fleet.take_removals_before_joining());
        }
        reached(&*ledger, progress, |_| {
            root.storage().follow(&*ledger, &mut standing, || root.tenants_on_disk())
        })
        .map_err(of_fleet)?;
        let store = Store::open_without_keeper(root, settings, &standing.pending, progress)?;
        let catch_up = || {
            if let Some(Err(e)) = fleet.as_ref().map(|fleet| accept_requested(&store, &**fleet)) {
                log::warn!(
                    "cannot ask for the removals that were requested while the store was being opened: {e}"
                );
            }
        };
        if let Err(e) = prepare(&store, &catch_up) {
            ledger.leave(store.storage().identity());
            return store.lifecycle().close().and(Err(e));
        }
        let agent = Agent::start(Arc::clone(&store), Arc::clone(&ledger), membership, standing.acked)?;
        Ok(Arc::new(Removals {
            store,
            ledger,
            fleet,
            agent,
            questions: Questions::default(),
            prefetcher: Prefetcher::default(),
            request_times: Arc::default(),
            serving: Default::default(),
            options: Default::default(),
            dead_mounts: Default::default(),
        }))
    }

    /// Ends what is under way where it is, and leaves the checkpoint of a clean stop. Called once, after the last
    /// mount is gone.
    pub fn close(&self) -> Result<()> {
        self.prefetcher.stop();
        self.agent.stop();
        self.agent.record_tenants(true);
        self.ledger.leave(self.store.storage().identity());
        self.store.lifecycle().close()
    }

    /// Drops in the background what earlier daemons have kept of deleted tenants.
    pub(crate) fn drop_deleted_tenants(&self) {
        self.agent.drop_deleted_tenants();
    }

    /// The store.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// What the status calls the coordinator.
    pub fn coordinator(&self) -> String {
        self.ledger.coordinator()
    }

    /// The highest generation requested, from memory: a status waits neither for a coordinator nor for a disk. Absent while a
    /// coordinator does not answer.
    pub fn highest(&self) -> Option<Generation> {
        if self.is_shared() { self.agent.heard() } else { Some(self.agent.newest()) }
    }

    /// Whether others have to do with the ledger.
    pub fn is_shared(&self) -> bool {
        self.ledger.poll_every().is_some()
    }

    /// Every storage that takes part; nobody where the ledger is the store's own.
    pub fn storages(&self) -> Result<Vec<StorageStatus>> {
        self.ledger.storages()
    }

    /// Logs how to retire the absent stores that this store has replaced on its host.
    pub(crate) fn report_replaced_stores(&self, mountpoint: &Path) {
        if let Some(fleet) = &self.fleet {
            super::replaced_stores::report(fleet, mountpoint);
        }
    }

    /// What keeps the coordinator from its work, and since when: that nothing is heard of it, or that it records nothing.
    pub fn trouble(&self) -> Option<Trouble> {
        self.agent.trouble().or_else(|| self.ledger.unrecorded())
    }

    /// Whether the coordinator took what was to be recorded last.
    pub fn is_recorded(&self) -> bool {
        self.agent.trouble().is_none() && self.ledger.unrecorded().is_none()
    }

    /// How many storages are there of those that take part, as last counted.
    pub fn census(&self) -> Option<Census> {
        self.ledger.census()
    }

    /// What an operator should change of the coordinator though all goes on.
    pub fn advice(&self) -> Option<String> {
        self.ledger.advice()
    }

    /// Requests that are not complete; of a tenant, those that include it.
    pub fn pending_count(&self, tenant: Option<&Tenant>) -> usize {
        self.agent.open_count(tenant)
    }

    /// Asks for a removal. When it returns, the request is durable, and a boundary: nothing that its scope held is found here any
    /// more, and no write that begins from now on is lost to it. Does not wait for the deletion.
    ///
    /// The ledger comes first: what it refuses has changed nothing, and what it has taken is carried out whatever happens, so
    /// closing the scope then is not to be undone. A crash in between answers nobody, and the next start closes the scope.
    ///
    /// # Errors
    /// [`Kind::UnknownTenant`]; [`Kind::UnprovenOwnership`] where a physical removal of a tenant would meet what is not
    /// proven to be its own, [`Kind::UnsupportedCleanup`] where one of all would leave values: then nothing has changed, the
    /// ledger included.
    pub fn submit(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted> {
        let known = match id.map(|id| self.ledger.request(&RequestName::Id(id.to_owned()))) {
            Some(Err(e)) if e.kind() == Kind::NotFound => None,
            // Who cannot be asked has not said that there is none.
            asked => asked.transpose()?,
        };
        let is_known = known.is_some_and(|known| (&known.scope, known.mode) == (scope, mode));
        if !is_known {
            self.check_new_request(scope, mode)?;
        }
        self.agent.require_no_loss()?;
        let submitted = self.ledger.submit(scope, mode, id);
        if submitted.is_err() {
            self.agent.look_for_changes();
        }
        let Submitted { request, fresh } = submitted?;
        if fresh {
            self.agent.accept(&[Pending::of(&request)]);
            self.agent.take_on(&request);
        } else if request.state != RequestState::Complete {
            // Whoever made it may still be on the way to here.
            self.agent.accept_pending()?;
        }
        Ok(Submitted { request: self.as_of_now(request), fresh })
    }

    /// Refuses a tenant that no host is known or able to have, and a scope that this host cannot clear.
    fn check_new_request(&self, scope: &Scope, mode: Mode) -> Result<()> {
        if let Some(tenant) = scope.tenant()
            && let Err(unknown) = self.store.records().tenant_epoch(tenant)
        {
            return match &self.fleet {
                Some(fleet)
                    if fleet.may_have_tenant_elsewhere(self.store.storage().identity(), tenant)? =>
                {
                    Ok(())
                }
                _ => Err(unknown),
            };
        }
        if mode == Mode::Physical { self.store.removing().prove_ownership(scope) } else { Ok(()) }
    }

    /// A request, in its state of now.
    pub fn request(&self, name: &RequestName) -> Result<Request> {
        self.ledger.request(name).map(|r| self.as_of_now(r))
    }

    /// Every request that is kept, in its state of now, oldest first.
    pub fn requests(&self) -> Result<Vec<Request>> {
        Ok(self.ledger.requests()?.into_iter().map(|r| self.as_of_now(r)).collect())
    }

    /// How many requests there are in each state, without asking a coordinator: of its complete ones nothing is said. Waits for no
    /// disk that hangs ([`Kind::NoAnswer`]).
    pub fn counts(&self) -> Result<BTreeMap<RequestState, u64>> {
        let unfinished =
            [RequestState::Pending, RequestState::Removing, RequestState::Applied, RequestState::Failed];
        let mut counts = BTreeMap::from(unfinished.map(|state| (state, 0)));
        if self.is_shared() {
            for (generation, scope) in self.agent.open_requests() {
                *counts.entry(self.state_here(&scope, generation).0).or_default() += 1;
            }
        } else {
            counts.insert(RequestState::Complete, 0);
            let ledger = Arc::clone(&self.ledger);
            let requests = self.questions.ask(move || ledger.requests());
            let hangs = || Error::new(Kind::NoAnswer, "the disk of the ledger does not answer");
            for request in requests.ok_or_else(hangs)?? {
                *counts.entry(self.as_of_now(request).state).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// What this storage's removal for a request has done so far: the records that it deleted, and, where a legacy directory is
    /// attached, how many entries there are no records, which none takes.
    pub fn done_here(&self, request: &Request) -> Map<String, Value> {
        let deleted = self.store().removing().removed_records(&request.scope, request.generation);
        let mut done = Map::from_iter([("deleted_records".to_owned(), Value::from(deleted))]);
        if let Some(left) = self.store().recovery().left_alone().filter(|_| request.scope == Scope::Global) {
            done.insert("left_alone".into(), left.into());
        }
        done
    }

    /// The generations whose attempts end from now on: acknowledged, or failed. Each end is told once, after
    /// [`Removals::request`] shows it.
    pub fn outcomes(&self) -> mpsc::Receiver<Generation> {
        let (sender, receiver) = mpsc::channel();
        self.on_outcome(move |generation| sender.send(generation).is_ok());
        receiver
    }

    /// The same by calls, until `listener` returns `false`. It runs under the agent's lock, so it only hands the generation on.
    pub fn on_outcome(&self, listener: impl Fn(Generation) -> bool + Send + 'static) {
        self.agent.on_outcome(listener);
    }

    /// Waits until every scope is open: what was pending at the start has been applied. `progress` is called with the
    /// records deleted so far.
    ///
    /// # Errors
    /// [`Kind::Busy`] once an attempt has failed.
    pub fn wait_until_open(&self, progress: &mut dyn FnMut(&str, u64)) -> Result<()> {
        let outcomes = self.outcomes();
        loop {
            // An attempt of an earlier start says nothing of this one.
            let state = self.store.reporter().status().state;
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

    /// Attempts failed removals again, at once: one, or all. How many there were.
    pub fn retry(&self, generation: Option<Generation>) -> Result<usize> {
        let request = generation.map(|g| self.ledger.request(&RequestName::Generation(g))).transpose()?;
        Ok(self.agent.retry(request.as_ref().map(|r| &r.scope)))
    }

    /// Retries the failed removals that keep one tenant closed; how many there were.
    pub(super) fn retry_tenant(&self, tenant: &Tenant) -> usize {
        self.agent.retry(Some(&Scope::Tenant(tenant.clone())))
    }

    /// What a storage has not acknowledged; of this one also what it has, as long as that keeps its scope closed.
    pub fn poll(&self, storage: Uuid) -> Result<Vec<Pending>> {
        let mut pending = self.ledger.poll(storage)?;
        if storage == self.store.storage().identity() {
            for (scope, closed) in self.store.removing().closed_scopes() {
                if !pending.iter().any(|p| p.scope == scope) {
                    let mode = self.mode_of(&scope, closed.generation)?;
                    pending.push(Pending { scope, generation: closed.generation, mode });
                }
            }
            pending.sort_by_key(|p| p.generation);
        }
        Ok(pending)
    }

    /// The mode of a scope's removal. One that this store had missed is physical, and has the baseline's generation.
    fn mode_of(&self, scope: &Scope, generation: Generation) -> Result<Mode> {
        match self.ledger.request(&RequestName::Generation(generation)) {
            Ok(request) if request.scope == *scope => Ok(request.mode),
            Err(e) if e.kind() != Kind::NotFound => Err(e),
            _ => Ok(Mode::Physical),
        }
    }

    /// Whether a request is over as far as this store goes: acknowledged, and its scope open again.
    pub fn is_over_here(&self, request: &Request) -> bool {
        let own = self.store.storage().identity();
        !self.agent.holds(&request.scope, request.generation)
            && (request.state == RequestState::Complete || request.acked.contains(&own))
    }

    /// Acknowledges for a storage. For this one only what it has applied; for another one nothing that it has not acknowledged
    /// itself, since nobody else knows what it has applied.
    pub fn ack(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()> {
        let own = self.store.storage();
        if storage == own.identity() && !own.covers(scope, generation) {
            if own.is_over(scope, generation) {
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
        // Also after an error: perhaps only the answer was lost.
        self.agent.look_for_changes();
        done
    }

    /// Retires a storage identity for good; not the one that is open here, and one whose daemon runs only if `forced`.
    pub fn forget(&self, storage: Uuid, forced: bool) -> Result<()> {
        if storage == self.store.storage().identity() {
            return Err(invalid(format!(
                "storage {storage} is the one that is mounted here; it cannot be forgotten"
            )));
        }
        let done = if forced { self.ledger.forget(storage) } else { self.ledger.forget_absent(storage) };
        self.agent.look_for_changes();
        done
    }

    /// The ledger keeps what all agree on; what this storage is doing is known here.
    fn as_of_now(&self, mut request: Request) -> Request {
        if request.state == RequestState::Complete {
            if !self.agent.holds(&request.scope, request.generation) {
                return request;
            }
            (request.state, request.completed_ms) = (RequestState::Applied, None);
        }
        match self.state_here(&request.scope, request.generation) {
            (RequestState::Pending, _) => {}
            (state, why) => (request.state, request.last_error) = (state, why.or(request.last_error)),
        }
        request
    }

    /// How far this storage is with a request that is not complete, and why its last attempt failed.
    fn state_here(&self, scope: &Scope, generation: Generation) -> (RequestState, Option<String>) {
        let is_running = self.agent.is_running(scope, generation);
        let failed = self.agent.covering(scope, generation).and_then(|state| state.failed);
        if !is_running && failed.is_some() {
            // What was applied may have failed to be acknowledged.
            (RequestState::Failed, failed)
        } else if self.store.storage().applied().covers(scope, generation) {
            // The ledger keeps no error of a request that it has as complete, whose scope has failed to open.
            (RequestState::Applied, failed)
        } else if is_running {
            (RequestState::Removing, None)
        } else {
            (RequestState::Pending, None)
        }
    }
}

/// Closes the scopes of the removals that a store has yet to carry out.
fn accept_requested(store: &Store, ledger: &dyn Ledger) -> Result<()> {
    let mut standing = ledger.standing(store.storage().identity())?;
    store.storage().require_no_loss(ledger, &standing)?;
    store.storage().follow(ledger, &mut standing, || Ok(store.records().tenant_names()))?;
    for removal in &standing.pending {
        store.removing().accept_removal(removal);
    }
    Ok(())
}

/// What a coordinator answers, asked until it does: a host may start before the cluster has its quorum.
fn reached<T>(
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

/// Has the ledger of a fleet count as it is, though it went backwards: the generation that it was at, and the one that it
/// goes on after.
pub fn bump_at(settings: &EtcdSettings) -> Result<(Generation, Generation)> {
    EtcdLedger::new(settings)?.bump()
}

/// Retires a storage identity at the ledger of a store that is not mounted; not the store's own.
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
    fn a_removal_is_accepted_while_another_tenants_keys_are_being_hidden() {
        let dir = tempfile::tempdir().unwrap();
        let removals = open(&dir.path().join("store"), &Coordinator::Local);
        let submit = |name: &[u8]| {
            removals.store().make_tenant(name, 0o700, 0, 0).unwrap();
            let scope = Scope::Tenant(Tenant::new(name).unwrap());
            removals.submit(&scope, Mode::Physical, None).unwrap().request.generation
        };
        let is_complete = |generation| {
            removals.request(&RequestName::Generation(generation)).unwrap().state == RequestState::Complete
        };
        // The first acceptance lasts until it is released.
        let [is_hiding, is_released] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let hiding = Arc::clone(&is_hiding);
        let released = Arc::clone(&is_released);
        removals.store().on_accepted(Arc::new(move || {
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

    /// Acknowledged here, a request is open until its other target has acknowledged it.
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
        assert!(wait_until(|| removals.store().closed_scopes().is_empty()));
        assert_eq!(removals.pending_count(None), 1);
        // Nobody else's word is as good as its own.
        let e = removals.ack(other, &scope, made.generation).unwrap_err();
        assert_eq!((e.kind(), removals.pending_count(None)), (Kind::Invalid, 1), "{e}");
        removals.ledger.ack(other, &scope, made.generation).unwrap();
        removals.ack(other, &scope, made.generation).unwrap();
        assert!(wait_until(|| removals.pending_count(None) == 0));
        let now = removals.request(&RequestName::Generation(made.generation)).unwrap();
        assert_eq!(now.state, RequestState::Complete);
        removals.close().unwrap();
    }

    /// Two hosts and one etcd: a request made at one is carried out by both, and complete when both have acknowledged it.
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
            assert!(wait_until(|| removals.pending_count(None) == 0));
        }
        // One that is away holds up the next, which is complete when it is back.
        two.close().unwrap();
        drop(two);
        let made = one.submit(&Scope::Global, Mode::Physical, None).unwrap().request;
        assert!(wait_until(|| one.store().storage().covers(&Scope::Global, made.generation)));
        let name = RequestName::Generation(made.generation);
        assert!(wait_until(|| one.request(&name).unwrap().acked == [storages[0]]));
        assert_ne!(one.request(&name).unwrap().state, RequestState::Complete);
        let two = open(&dir.path().join("two"), &coordinator);
        assert!(wait_until(|| one.request(&name).unwrap().state == RequestState::Complete));
        assert!(wait_until(|| one.pending_count(None) == 0));
        for removals in [one, two] {
            removals.close().unwrap();
        }
    }

    /// What a mount must know is what is pending. A coordinator that falls silent after it has said so holds up nothing, and a
    /// request that it may know is not taken for one that there is not.
    #[test]
    fn a_coordinator_that_is_silent_again_keeps_no_store_from_opening() {
        let Some(server) = EtcdServer::shared() else { return };
        let direct = server.settings();
        let pass = passing_on(server);
        let silent = Arc::new(AtomicBool::new(false));
        // The whole key, between its quotes: a start also looks for fleets below it.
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
        assert_eq!(removals.store().status().state, "ready");
        let nowhere = Scope::Tenant(Tenant::new(b"not-here").unwrap());
        let e = removals.submit(&nowhere, Mode::Physical, Some("perhaps-made-elsewhere")).unwrap_err();
        assert_eq!(e.kind(), Kind::Unreachable, "{e}");
        removals.close().unwrap();
    }

    /// A daemon whose coordinator is gone serves, refuses what it cannot record, and goes on when it is back.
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
        assert_eq!(removals.store().status().state, "ready");
        server.start_again();
        let made = removals.submit(&scope, Mode::Physical, Some("x")).unwrap().request;
        assert_eq!(made.generation, Generation(1));
        let name = RequestName::Generation(made.generation);
        assert!(wait_until(|| removals.request(&name).unwrap().state == RequestState::Complete));
        removals.close().unwrap();
        drop(removals);

        // A start waits for the first answer, and says for whom.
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
