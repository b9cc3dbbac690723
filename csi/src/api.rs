//! The Kubernetes API, as far as shared claims need it. Every call blocks its thread, and reads the current state, not a cache.

use std::fmt::Debug;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{Event, EventSource, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{
    DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions, WatchEvent,
    WatchParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Handle;
use tonic::Status;

use crate::error::Result;
use crate::objects::{BoundClaim, Name, STORAGE, Volume, name_of};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The API server sends a bookmark about every minute, so a watch that is silent for this long may be cut off.
const LONGEST_SILENCE: Duration = Duration::from_secs(10 * 60);
const PAGE_ENTRIES: u32 = 500;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;
const GONE: u16 = 410;

#[derive(Clone)]
pub(crate) struct Kubernetes {
    client: Client,
    runtime: Handle,
}

/// A kind of object that can be listed and watched.
pub(crate) trait Object:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + 'static
{
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + 'static> Object for K {}

pub(crate) struct Change<K> {
    pub(crate) name: Name,
    /// `None` if the object was deleted.
    pub(crate) object: Option<K>,
}

impl Kubernetes {
    /// Without a `kubeconfig` it uses the pod's service account. `~/.kube/config` is never read: it may name another cluster.
    pub(crate) fn connect(kubeconfig: Option<&Path>, runtime: Handle) -> Result<Self> {
        let connect = async {
            let config = match kubeconfig {
                Some(file) => {
                    let options = KubeConfigOptions::default();
                    Config::from_custom_kubeconfig(Kubeconfig::read_from(file)?, &options).await?
                }
                None => Config::incluster()?,
            };
            Ok::<_, Box<dyn std::error::Error>>(Client::try_from(config)?)
        };
        let client = runtime.block_on(connect).map_err(|e| {
            Status::unavailable(format!(
                "cannot find the Kubernetes API: {e} (outside a pod, give --kubeconfig)"
            ))
        })?;
        Ok(Self { client, runtime })
    }

    fn call<T>(&self, action: &str, call: impl Future<Output = kube::Result<T>>) -> Result<T> {
        let failed = |why: String| Status::unavailable(format!("cannot {action}: {why}"));
        self.runtime
            .block_on(async { tokio::time::timeout(CALL_TIMEOUT, call).await })
            .map_err(|_| failed(format!("the Kubernetes API did not answer within {CALL_TIMEOUT:?}")))?
            .map_err(|e| failed(explain(&e)))
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    /// Visits all objects of a kind, and returns the list's resource version. Only such a complete list proves
    /// that an object is gone: a proxy can answer a single name with 404 too.
    pub(crate) fn list<K: Object>(&self, mut visit: impl FnMut(K)) -> Result<String> {
        let action = format!("list the {}", K::plural(&()));
        let objects = Api::<K>::all(self.client.clone());
        let mut pages = ListParams::default().limit(PAGE_ENTRIES);
        loop {
            let page = self.call(&action, objects.list(&pages))?;
            if page.types.kind != format!("{}List", K::kind(&())) {
                return Err(Status::unavailable(format!("cannot {action}: the answer is no such list")));
            }
            for object in page.items {
                visit(object);
            }
            pages.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if pages.continue_token.is_none() {
                return Ok(page.metadata.resource_version.unwrap_or_default());
            }
        }
    }

    /// Visits the changes since `version`, for at most `time`. Returns the version from which the next watch
    /// goes on, or `None` if the server has forgotten those changes and a new list is needed.
    pub(crate) fn watch<K: Object>(
        &self,
        mut version: String,
        time: Duration,
        mut visit: impl FnMut(Change<K>),
    ) -> Result<Option<String>> {
        let action = format!("watch the {}", K::plural(&()));
        let failed = |e| Status::unavailable(format!("cannot {action}: {}", explain(&e)));
        let options = WatchParams::default().timeout(time.as_secs() as u32);
        let objects = Api::<K>::all(self.client.clone());
        let mut events = pin!(self.call(&action, objects.watch(&options, &version))?);
        loop {
            let next = async { tokio::time::timeout(LONGEST_SILENCE, events.next()).await };
            let Ok(Some(event)) = self.runtime.block_on(next) else { return Ok(Some(version)) };
            match event.map_err(failed)? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    version = object.resource_version().unwrap_or(version);
                    visit(Change { name: name_of(&object), object: Some(object) });
                }
                WatchEvent::Deleted(object) => {
                    version = object.resource_version().unwrap_or(version);
                    visit(Change { name: name_of(&object), object: None });
                }
                WatchEvent::Bookmark(bookmark) => version = bookmark.metadata.resource_version,
                WatchEvent::Error(status) if status.code == GONE => return Ok(None),
                WatchEvent::Error(status) => return Err(failed(kube::Error::Api(status))),
            }
        }
    }

    /// Makes a change that others may make too, and logs it. If another was first, the caller's next round sees
    /// whether anything is left to do.
    fn write<T>(&self, action: &str, write: impl Future<Output = kube::Result<T>>) -> Result<()> {
        self.call(action, async {
            match write.await {
                Err(kube::Error::Api(status)) if [CONFLICT, NOT_FOUND].contains(&status.code) => Ok(()),
                written => written.map(|_| log::info!("done: {action}")),
            }
        })
    }

    pub(crate) fn create_volume(&self, volume: &PersistentVolume) -> Result<()> {
        let action = format!("create the PersistentVolume {}", volume.name_any());
        self.write(&action, self.volumes().create(&PostParams::default(), volume))
    }

    /// Deletes the volume unless it has changed, as when an operator has just set it to `Retain`.
    pub(crate) fn delete_volume(&self, volume: &Volume) -> Result<()> {
        let unchanged = Preconditions { resource_version: volume.version.clone(), uid: None };
        let options = DeleteParams::default().preconditions(unchanged);
        let action = format!("delete the PersistentVolume {}", volume.name);
        self.write(&action, self.volumes().delete(&volume.name, &options))
    }

    /// Removes a finalizer from a volume that is being deleted.
    pub(crate) fn remove_finalizer(&self, volume: &Volume, finalizer: &str) -> Result<()> {
        let others: Vec<_> = volume.waits_for.iter().flatten().filter(|name| *name != finalizer).collect();
        let patch = json!({"metadata": {"resourceVersion": volume.version, "finalizers": others}});
        let action = format!("remove a finalizer from the PersistentVolume {}", volume.name);
        self.write(&action, self.volumes().patch(&volume.name, &PatchParams::default(), &Patch::Merge(patch)))
    }

    /// Writes the size that a claim asks for into its status and its volume, if they have less.
    ///
    /// The volume waits for a later call, which sees the claim's new status: while the volume is the larger
    /// one, kubelet expects a filesystem to resize.
    pub(crate) fn confirm_size(&self, volume: &Volume, claim: &BoundClaim) -> Result<()> {
        let options = PatchParams::default();
        let capacity = json!({"capacity": {STORAGE: claim.request}});
        if claim.capacity_bytes < claim.requested_bytes() {
            let (namespace, name) = &claim.name;
            let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
            let patch = json!({"metadata": {"resourceVersion": claim.version}, "status": capacity});
            let action = format!("record the new size of the claim {namespace}/{name}");
            self.write(&action, claims.patch_status(name, &options, &Patch::Merge(patch)))?;
        } else if volume.capacity_bytes < claim.requested_bytes() {
            let patch = json!({"metadata": {"resourceVersion": volume.version}, "spec": capacity});
            let action = format!("record the new size of the PersistentVolume {}", volume.name);
            self.write(&action, self.volumes().patch(&volume.name, &options, &Patch::Merge(patch)))?;
        }
        Ok(())
    }

    /// Adds an event to a claim that says why it gets no volume.
    pub(crate) fn report_refusal(
        &self,
        claim: &PersistentVolumeClaim,
        driver: &str,
        why: &str,
    ) -> Result<()> {
        let (namespace, name) = name_of(claim);
        let now = Time(Timestamp::now());
        let event = Event {
            metadata: ObjectMeta { generate_name: Some("fencefs-".into()), ..Default::default() },
            involved_object: claim.object_ref(&()),
            type_: Some("Warning".into()),
            reason: Some("ProvisioningFailed".into()),
            message: Some(why.into()),
            source: Some(EventSource { component: Some(driver.into()), host: None }),
            first_timestamp: Some(now.clone()),
            last_timestamp: Some(now),
            ..Default::default()
        };
        let events = Api::<Event>::namespaced(self.client.clone(), &namespace);
        let action = format!("add an event to the claim {namespace}/{name}");
        self.write(&action, events.create(&PostParams::default(), &event))
    }
}

/// The API's own message, or else the first cause: the errors around that say only that a connection failed.
fn explain(error: &kube::Error) -> String {
    let kube::Error::Api(status) = error else {
        let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
        return causes.last().map(ToString::to_string).unwrap_or_default();
    };
    format!("{} (status {})", status.message.trim(), status.code)
}
