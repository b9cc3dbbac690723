//! Keeps this node's tenants of shared claims in step with Kubernetes: a larger claim raises the quota, and a deleted one is cleared.
//!
//! CSI sends those two calls to one node at most, and never to one that was down. So each node asks the API about its own tenants.
//! A node without such tenants makes no call, and pods never wait for one.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::api::{Kubernetes, Volume};
use crate::cache::Cache;
use crate::driver::Driver;
use crate::error::{LastingFailures, Result};
use crate::mount_table::MountTable;
use crate::volume_id::VolumeId;

/// How soon the driver looks again while the mount is missing, as it is just after the node's start.
const MOUNT_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct SharedClaims {
    kubeconfig: Option<PathBuf>,
    runtime: Handle,
    /// The names of PersistentVolumes by volume handle, as of the last list.
    names: HashMap<String, String>,
    api: Option<Kubernetes>,
}

impl SharedClaims {
    pub(crate) fn new(kubeconfig: Option<PathBuf>, runtime: Handle) -> Self {
        Self { kubeconfig, runtime, names: HashMap::new(), api: None }
    }

    /// Runs for the life of the process.
    pub(crate) fn watch(mut self, driver: &Driver, interval: Duration) -> ! {
        let mut failures = LastingFailures::default();
        loop {
            let Ok(tenants) = shared_tenants(driver) else {
                driver.shared_claims_due.wait(MOUNT_WAIT.min(interval));
                continue;
            };
            let results = self.check(driver, &tenants).unwrap_or_else(|e| vec![Err(e)]);
            failures.log("cannot bring a shared claim up to date, so its values stay (retrying)", results);
            driver.shared_claims_due.wait(interval);
        }
    }

    /// Returns a result for each tenant.
    fn check(&mut self, driver: &Driver, tenants: &[(VolumeId, Option<u64>)]) -> Result<Vec<Result<()>>> {
        if tenants.is_empty() {
            return Ok(Vec::new());
        }
        let api = match &mut self.api {
            Some(api) => api,
            none => none.insert(Kubernetes::connect(self.kubeconfig.as_deref(), self.runtime.clone())?),
        };
        if tenants.iter().any(|(id, _)| !self.names.contains_key(id.as_str())) {
            self.names = api.volume_names()?;
        }
        let (mut results, mut unlisted) = (Vec::new(), Vec::new());
        for (id, quota_bytes) in tenants {
            let volume = self.names.get(id.as_str()).map_or(Ok(None), |name| api.volume(name));
            match volume.map(|found| found.filter(|volume| volume.handle() == Some(id.as_str()))) {
                Ok(Some(volume)) => results.push(resize(driver, api, id, *quota_bytes, &volume)),
                Ok(None) => {
                    self.names.remove(id.as_str());
                    unlisted.push(id);
                }
                Err(e) => results.push(Err(e)),
            }
        }
        results.extend(delete_if_gone(driver, api, &unlisted)?);
        Ok(results)
    }
}

/// Each with its quota.
fn shared_tenants(driver: &Driver) -> Result<Vec<(VolumeId, Option<u64>)>> {
    let cache = Cache::open(&driver.mountpoint)?;
    Ok(cache.claims().filter(|(id, _)| id.is_shared()).map(|(id, tenant)| (id, tenant.quota_bytes)).collect())
}

/// A quota is never lowered, and a tenant without one keeps none.
fn resize(
    driver: &Driver,
    api: &Kubernetes,
    id: &VolumeId,
    quota: Option<u64>,
    volume: &Volume,
) -> Result<()> {
    let claim = api.claim_of(volume)?;
    let size = volume.capacity_bytes().max(claim.as_ref().map_or(0, |claim| claim.requested_bytes()));
    if quota.is_some_and(|quota| quota < size) {
        Cache::open(&driver.mountpoint)?.set_quota(id, size)?;
    }
    claim.map_or(Ok(()), |claim| api.confirm_size(volume, &claim))
}

/// The list is read under the volumes' locks, so no pod can have used a volume that was made after it.
fn delete_if_gone(driver: &Driver, api: &Kubernetes, ids: &[&VolumeId]) -> Result<Vec<Result<()>>> {
    let locked: Vec<_> = ids.iter().filter_map(|id| Some((*id, driver.locks.try_lock(id).ok()?))).collect();
    let table = MountTable::read()?;
    let unused: Vec<_> = locked.into_iter().filter(|(id, _)| table.user_of(id.as_str()).is_none()).collect();
    if unused.is_empty() {
        return Ok(Vec::new());
    }
    let listed = api.volume_names()?;
    let gone = unused.into_iter().filter(|(id, _)| !listed.contains_key(id.as_str()));
    Ok(gone.map(|(id, _lock)| Cache::open(&driver.mountpoint)?.delete(id)).collect())
}
