//! Keeps this node's tenants of shared claims in step with Kubernetes: it raises their quotas and deletes them.
//!
//! CSI sends the calls to expand and delete a volume to one node at most, and never to a node that was down. So each node
//! watches the volumes and claims, from the time when it first has such a tenant. Pods never wait for the API.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::api::Kubernetes;
use crate::cache::OpenedCacheMount;
use crate::driver::Driver;
use crate::error::{FailureLogDeduplicator, Result};
use crate::mirror::{ObjectMirror, ObjectWatchSettings};
use crate::mount_table::MountTable;
use crate::objects::{BoundClaim, SharedClaimVolume};
use crate::volume_id::VolumeId;

/// How soon the driver checks again while the mount, or the first list from Kubernetes, is missing, as after its start.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_secs(2);
const FAILURE_LOG_MESSAGE: &str = "cannot bring a shared claim up to date, so its values stay (retrying)";

pub(crate) struct SharedClaimReconciler {
    kubeconfig: Option<PathBuf>,
    runtime: Handle,
    /// The time between two checks. A change does not start a check, or all nodes would call the API at once.
    interval: Duration,
    cluster: Option<ClusterView>,
}

impl SharedClaimReconciler {
    pub(crate) fn new(kubeconfig: Option<PathBuf>, runtime: Handle, interval: Duration) -> Self {
        Self { kubeconfig, runtime, interval, cluster: None }
    }

    /// Runs for the life of the process.
    pub(crate) fn watch(mut self, driver: &Driver) -> ! {
        let mut failures = FailureLogDeduplicator::default();
        let soon = STARTUP_POLL_INTERVAL.min(self.interval);
        loop {
            let Ok(tenants) = shared_tenants(driver) else {
                driver.shared_claims_due.wait(soon);
                continue;
            };
            let was_listed = self.cluster.as_ref().is_some_and(ClusterView::has_completed_first_lists);
            let results = self.resize_or_delete_tenants(driver, &tenants).unwrap_or_else(|e| vec![Err(e)]);
            let is_starting = !was_listed && !tenants.is_empty() && results.iter().all(Result::is_ok);
            failures.log(FAILURE_LOG_MESSAGE, results);
            driver.shared_claims_due.wait(if is_starting { soon } else { self.interval });
        }
    }

    /// Resizes or deletes the given tenants to match their claims, and returns the results.
    fn resize_or_delete_tenants(
        &mut self,
        driver: &Driver,
        tenants: &[(VolumeId, Option<u64>)],
    ) -> Result<Vec<Result<()>>> {
        if tenants.is_empty() {
            return Ok(Vec::new());
        }
        let cluster = match &mut self.cluster {
            Some(cluster) => cluster,
            none => {
                let api = Kubernetes::connect(self.kubeconfig.as_deref(), self.runtime.clone())?;
                none.insert(ClusterView::watch(api, self.interval)?)
            }
        };
        if !cluster.volumes.has_completed_first_list() {
            return Ok(Vec::new());
        }
        let volumes = cluster.volumes.all();
        let by_handle: HashMap<_, _> = volumes.iter().map(|volume| (volume.id.as_str(), volume)).collect();
        let mut results = Vec::new();
        let mut unlisted = Vec::new();
        for (id, quota_bytes) in tenants {
            match by_handle.get(id.as_str()) {
                Some(volume) => results.push(cluster.raise_quota_to_claim_size(driver, volume, *quota_bytes)),
                None => unlisted.push(id),
            }
        }
        results.extend(delete_tenants_of_deleted_volumes(driver, &cluster.api, &unlisted)?);
        Ok(results)
    }
}

/// This node's view of the cluster.
struct ClusterView {
    api: Kubernetes,
    volumes: Arc<ObjectMirror<SharedClaimVolume>>,
    claims: Arc<ObjectMirror<BoundClaim>>,
}

impl ClusterView {
    fn watch(api: Kubernetes, longest_pause: Duration) -> Result<Self> {
        let source = ObjectWatchSettings {
            api,
            longest_pause,
            consequence: FAILURE_LOG_MESSAGE,
            on_change: Arc::new(|| ()),
        };
        let volumes = ObjectMirror::start(&source, SharedClaimVolume::of)?;
        let claims = ObjectMirror::start(&source, BoundClaim::of)?;
        Ok(Self { api: source.api, volumes, claims })
    }

    fn has_completed_first_lists(&self) -> bool {
        self.volumes.has_completed_first_list() && self.claims.has_completed_first_list()
    }

    /// Raises a tenant's quota to its claim's size. A quota is never lowered, and a tenant without a quota gets none.
    fn raise_quota_to_claim_size(
        &self,
        driver: &Driver,
        volume: &SharedClaimVolume,
        quota: Option<u64>,
    ) -> Result<()> {
        let claim = self.claims.claim_of(volume);
        let size = volume.capacity_bytes.max(claim.as_ref().map_or(0, |claim| claim.requested_bytes()));
        if quota.is_some_and(|quota| quota < size) {
            OpenedCacheMount::open(&driver.mountpoint)?.set_quota(&volume.id, size)?;
        }
        // `fencefs-csi bind-claims` has usually recorded the size already, but a cluster need not run it.
        claim.map_or(Ok(()), |claim| self.api.grow_claim_status_and_volume(volume, &claim))
    }
}

/// This node's tenants of shared claims, each with its quota.
fn shared_tenants(driver: &Driver) -> Result<Vec<(VolumeId, Option<u64>)>> {
    let cache = OpenedCacheMount::open(&driver.mountpoint)?;
    Ok(cache
        .tenants_of_claims()
        .filter(|(id, _)| id.is_for_shared_claim())
        .map(|(id, tenant)| (id, tenant.quota_bytes))
        .collect())
}

/// Deletes the unused tenants among `ids` whose PersistentVolumes are gone. The watch cache may lag, so this lists the
/// volumes anew. It holds their locks meanwhile, so no pod can have used a volume that was created after the listing.
fn delete_tenants_of_deleted_volumes(
    driver: &Driver,
    api: &Kubernetes,
    ids: &[&VolumeId],
) -> Result<Vec<Result<()>>> {
    let locked: Vec<_> = ids.iter().filter_map(|id| Some((*id, driver.locks.try_lock(id).ok()?))).collect();
    let table = MountTable::read()?;
    let unused: Vec<_> =
        locked.into_iter().filter(|(id, _)| table.mount_using(id.as_str()).is_none()).collect();
    if unused.is_empty() {
        return Ok(Vec::new());
    }
    let mut listed = HashSet::new();
    api.list(|volume| listed.extend(SharedClaimVolume::of(volume).map(|volume| volume.id.to_string())))?;
    let gone = unused.into_iter().filter(|(id, _)| !listed.contains(id.as_str()));
    Ok(gone
        .map(|(id, _lock)| OpenedCacheMount::open(&driver.mountpoint)?.clear_and_delete_tenant(id))
        .collect())
}
