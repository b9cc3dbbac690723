//! A local copy of all objects of one kind. A thread lists them once, and then watches for changes.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::{Kubernetes, Object};
use crate::error::{FailureLogDeduplicator, Result, os_error};
use crate::objects::{BoundClaim, NamespacedName, SharedClaimVolume, name_of};

/// The API server is asked to end each watch within this time.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What an `ObjectMirror` needs to watch the Kubernetes API, and the callback that it runs after each change.
#[derive(Clone)]
pub(crate) struct ObjectWatchSettings {
    pub(crate) api: Kubernetes,
    /// The pause between two requests doubles up to this time, while they fail.
    pub(crate) longest_pause: Duration,
    /// What a failure means for the user. The log gives it before the failure's cause.
    pub(crate) consequence: &'static str,
    pub(crate) on_change: Arc<dyn Fn() + Send + Sync>,
}

/// A local copy of all Kubernetes objects of one kind, which may lag by any time. `None` until the first list is complete.
pub(crate) struct ObjectMirror<T>(Mutex<Option<HashMap<NamespacedName, Arc<T>>>>);

impl<T: Send + Sync + 'static> ObjectMirror<T> {
    /// Starts a thread that keeps a copy of what `keep` returns for each object, for the life of the process.
    pub(crate) fn start<K: Object>(
        source: &ObjectWatchSettings,
        keep: fn(K) -> Option<T>,
    ) -> Result<Arc<Self>> {
        let mirror = Arc::new(Self(Mutex::new(None)));
        let follower = Arc::clone(&mirror);
        let source = source.clone();
        thread::Builder::new()
            .name("mirror".into())
            .spawn(move || follower.list_and_watch(&source, keep))
            .map_err(|e| os_error("cannot start a thread", e))?;
        Ok(mirror)
    }

    pub(crate) fn has_completed_first_list(&self) -> bool {
        self.0.lock().is_some()
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.lock().iter().flat_map(HashMap::values).cloned().collect()
    }

    pub(crate) fn get(&self, name: &NamespacedName) -> Option<Arc<T>> {
        self.0.lock().as_ref()?.get(name).cloned()
    }

    fn list_and_watch<K: Object>(&self, source: &ObjectWatchSettings, keep: fn(K) -> Option<T>) {
        let mut failures = FailureLogDeduplicator::default();
        let mut pause = FIRST_RETRY_PAUSE;
        let mut resumed = Instant::now();
        let mut listed = HashMap::new();
        for event in source.api.watch(with_jitter(WATCH_TIMEOUT)) {
            match event {
                Ok(Event::Init) => listed.clear(),
                Ok(Event::InitApply(object)) => {
                    let name = name_of(&object);
                    listed.extend(keep(object).map(|kept| (name, Arc::new(kept))));
                }
                Ok(Event::InitDone) => {
                    *self.0.lock() = Some(std::mem::take(&mut listed));
                    (source.on_change)();
                }
                Ok(Event::Apply(object)) => {
                    self.update_or_remove_and_notify(source, name_of(&object), keep(object))
                }
                Ok(Event::Delete(object)) => self.update_or_remove_and_notify(source, name_of(&object), None),
                Err(failure) => {
                    if resumed.elapsed() > source.longest_pause {
                        failures = FailureLogDeduplicator::default();
                        pause = FIRST_RETRY_PAUSE;
                    }
                    failures.log(source.consequence, [Err(failure)]);
                    thread::sleep(with_jitter(pause));
                    pause = (2 * pause).min(source.longest_pause);
                    resumed = Instant::now();
                }
            }
        }
    }

    fn update_or_remove_and_notify(
        &self,
        source: &ObjectWatchSettings,
        name: NamespacedName,
        kept: Option<T>,
    ) {
        match kept {
            Some(kept) => self.0.lock().get_or_insert_default().insert(name, Arc::new(kept)),
            None => self.0.lock().get_or_insert_default().remove(&name),
        };
        (source.on_change)();
    }
}

impl ObjectMirror<BoundClaim> {
    /// The claim of a volume. `None` unless the two are bound to each other.
    pub(crate) fn claim_of(&self, volume: &SharedClaimVolume) -> Option<Arc<BoundClaim>> {
        let claim = volume.claim.clone()?;
        self.get(&(claim.namespace?, claim.name?)).filter(|claim| claim.volume == volume.name)
    }
}

/// A random time between half of `most` and `most`, so that the nodes do not all ask at once.
fn with_jitter(most: Duration) -> Duration {
    let thousandths = 500 + RandomState::new().hash_one(()) % 500;
    most * thousandths as u32 / 1000
}
