//! `fencefs-csi bind-claims`: creates, enlarges and deletes the PersistentVolumes of shared claims.
//!
//! It needs no mount, so claims bind while no node runs fencefs. A central external-provisioner cannot do this
//! job, because it would also take the claims that belong to one node. Each write either has a fixed name or
//! names the version that it changes, so several binders may run at once, and none is elected.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::{Resource, ResourceExt};

use crate::api::Kubernetes;
use crate::driver::WakeSignal;
use crate::error::{FailureLogDeduplicator, Result};
use crate::mirror::{ObjectMirror, ObjectWatchSettings};
use crate::new_volume;
use crate::objects::{BoundClaim, SharedClaimVolume};
use crate::parameters::SHARED_PARAMETER;

const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The least time between two passes over the claims. It lets the watches see the writes of the last pass.
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// A lasting warning is reported again after this time, since Kubernetes keeps an event for an hour.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Kubernetes sets this annotation once it has found no existing volume for a claim.
const WANTS_VOLUME_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
/// The old way to name a claim's class. Kubernetes still prefers it to `storageClassName`.
const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The nodes' provisioners add this finalizer. `bind-claims` removes it, since no such provisioner may be running any more.
const NODE_PROVISIONER_FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

pub(crate) struct SharedClaimBinder {
    api: Kubernetes,
    driver_name: String,
    changed: Arc<WakeSignal>,
    classes: Arc<ObjectMirror<StorageClass>>,
    volumes: Arc<ObjectMirror<SharedClaimVolume>>,
    waiting: Arc<ObjectMirror<PersistentVolumeClaim>>,
    bound: Arc<ObjectMirror<BoundClaim>>,
    /// When each warning was reported, by the claim's UID and the message.
    reported: HashMap<(String, String), Instant>,
}

impl SharedClaimBinder {
    pub(crate) fn start(api: Kubernetes, driver_name: String) -> Result<Self> {
        let changed = Arc::new(WakeSignal::default());
        let signal = Arc::clone(&changed);
        let source = ObjectWatchSettings {
            api: api.clone(),
            longest_pause: RETRY_INTERVAL,
            consequence: "new shared claims may stay Pending (retrying)",
            on_change: Arc::new(move || signal.notify()),
        };
        Ok(Self {
            api,
            driver_name,
            changed,
            classes: ObjectMirror::start(&source, keep_if_shared)?,
            volumes: ObjectMirror::start(&source, SharedClaimVolume::of)?,
            waiting: ObjectMirror::start(&source, keep_if_waiting_for_volume)?,
            bound: ObjectMirror::start(&source, BoundClaim::of)?,
            reported: HashMap::new(),
        })
    }

    /// Runs for the life of the process.
    pub(crate) fn run(mut self) -> ! {
        log::info!("binding the shared claims of {}", self.driver_name);
        let mut failures = FailureLogDeduplicator::default();
        loop {
            self.changed.wait(RETRY_INTERVAL);
            self.reported.retain(|_, at| at.elapsed() < WARNING_REPEAT_INTERVAL);
            let mut results = Vec::new();
            for claim in self.waiting.all() {
                results.push(self.provision(&claim));
            }
            for volume in self.volumes.all() {
                if volume.driver == self.driver_name {
                    results.push(self.grow_or_delete_with_claim(&volume));
                    results.push(self.warn_if_topologies_ignored(&volume));
                }
            }
            failures.log("a shared claim has to wait (retrying)", results);
            thread::sleep(MIN_RECONCILE_INTERVAL);
        }
    }

    /// Creates the volume of a shared claim, or says in the claim's events why it gets none.
    fn provision(&mut self, claim: &PersistentVolumeClaim) -> Result<()> {
        let Some(class) = self.shared_class_of(claim) else { return Ok(()) };
        let name = new_volume::volume_name_for_claim(claim);
        if self.volumes.get(&(String::new(), name)).is_some() {
            return Ok(());
        }
        let created = new_volume::build_persistent_volume(claim, &class)
            .and_then(|volume| self.api.create_volume(&volume));
        let Err(refusal) = created else { return Ok(()) };
        self.warn(&claim.object_ref(&()), "ProvisioningFailed", refusal.message())?;
        Err(refusal)
    }

    /// Warns of a volume that ignores its class's `allowedTopologies`, as those do that a node's provisioner or fencefs
    /// 0.6.0 has created. The volume stays as it is, since its pods may already run elsewhere.
    fn warn_if_topologies_ignored(&mut self, volume: &SharedClaimVolume) -> Result<()> {
        let class = self.classes.get(&(String::new(), volume.class.clone()));
        let is_confined = class.is_some_and(|class| new_volume::node_affinity(&class).is_some());
        match &volume.claim {
            Some(claim) if is_confined && !volume.has_node_affinity && !volume.is_released => {
                let why = format!(
                    "the PersistentVolume {} ignores its class's allowedTopologies: give it a nodeAffinity, \
                     or create the claim again",
                    volume.name
                );
                self.warn(claim, "TopologiesIgnored", &why)
            }
            _ => Ok(()),
        }
    }

    /// Adds a warning to a claim's events, unless the same one was added within `WARNING_REPEAT_INTERVAL`.
    fn warn(&mut self, claim: &ObjectReference, reason: &str, why: &str) -> Result<()> {
        let report = (claim.uid.clone().unwrap_or_default(), why.to_owned());
        if !self.reported.contains_key(&report) {
            self.api.create_warning_event(claim, &self.driver_name, reason, why)?;
            self.reported.insert(report, Instant::now());
        }
        Ok(())
    }

    /// `None` unless the claim's class is a shared class of this driver.
    fn shared_class_of(&self, claim: &PersistentVolumeClaim) -> Option<Arc<StorageClass>> {
        let name = claim.annotations().get(LEGACY_CLASS_ANNOTATION).or(claim
            .spec
            .as_ref()?
            .storage_class_name
            .as_ref())?;
        self.classes.get(&(String::new(), name.clone())).filter(|class| class.provisioner == self.driver_name)
    }

    /// Enlarges or deletes a volume if its claim was enlarged or deleted. Each node then does so to the volume's tenant.
    fn grow_or_delete_with_claim(&self, volume: &SharedClaimVolume) -> Result<()> {
        if !volume.is_released {
            return self
                .bound
                .claim_of(volume)
                .map_or(Ok(()), |claim| self.api.grow_claim_status_and_volume(volume, &claim));
        }
        match &volume.pending_finalizers {
            None if volume.goes_with_claim => self.api.delete_volume(volume),
            Some(finalizers) if finalizers.iter().any(|name| name == NODE_PROVISIONER_FINALIZER) => {
                self.api.remove_finalizer(volume, NODE_PROVISIONER_FINALIZER)
            }
            _ => Ok(()),
        }
    }
}

/// Keeps only shared classes. A misspelt value of `shared` counts too, so that the claims get an event that names it.
fn keep_if_shared(class: StorageClass) -> Option<StorageClass> {
    (class.parameters.as_ref()?.get(SHARED_PARAMETER)? != "false").then_some(class)
}

fn keep_if_waiting_for_volume(claim: PersistentVolumeClaim) -> Option<PersistentVolumeClaim> {
    let is_waiting = claim.annotations().contains_key(WANTS_VOLUME_ANNOTATION)
        && claim.metadata.deletion_timestamp.is_none()
        && claim.spec.as_ref()?.volume_name.as_deref().is_none_or(str::is_empty);
    is_waiting.then_some(claim)
}
