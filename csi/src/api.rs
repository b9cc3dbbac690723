//! The Kubernetes API, as far as claims that span nodes need it. Every call blocks its thread, and uses no cache.

use std::error::Error;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{
    Event, EventSource, ObjectReference, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::watcher;
use kube::{Api, Client, Config, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Handle;
use tonic::Status;

use crate::connection;
use crate::error::Result;
use crate::objects::{BoundClaim, STORAGE_RESOURCE_NAME, SharedClaimVolume};

const OBJECTS_PER_LIST_PAGE: u32 = 500;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;
const GONE: u16 = 410;
const TOO_MANY_REQUESTS: u16 = 429;

#[derive(Clone)]
pub(crate) struct Kubernetes {
    client: Client,
    runtime: Handle,
}

/// A kind of object that can be listed and watched.
pub(crate) trait Object:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static
{
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static> Object for K {}

impl Kubernetes {
    /// Uses `kubeconfig` or the pod's service account, but never `~/.kube/config`, which may name another cluster.
    pub(crate) fn connect(kubeconfig: Option<&Path>, runtime: Handle) -> Result<Self> {
        let connect = async {
            let config = match kubeconfig {
                Some(file) => {
                    let options = KubeConfigOptions::default();
                    Config::from_custom_kubeconfig(Kubeconfig::read_from(file)?, &options).await?
                }
                None => Config::incluster()?,
            };
            connection::client(config)
        };
        let client = runtime.block_on(connect).map_err(|e| {
            Status::unavailable(format!(
                "cannot find the Kubernetes API: {e} (outside a pod, give --kubeconfig)"
            ))
        })?;
        Ok(Self { client, runtime })
    }

    fn block_on_with_timeout<T>(
        &self,
        action: &str,
        call: impl Future<Output = kube::Result<T>>,
    ) -> Result<T> {
        self.runtime.block_on(connection::with_timeout(call)).map_err(|e| api_error_to_status(action, &e))
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    /// Visits all objects of a kind. Only such a complete list proves that an object is gone: a proxy can answer
    /// a single name with 404 too.
    pub(crate) fn list<K: Object>(&self, mut visit: impl FnMut(K)) -> Result<()> {
        let action = format!("list the {}", K::plural(&()));
        let objects = Api::<K>::all(self.client.clone());
        let mut pages = ListParams::default().limit(OBJECTS_PER_LIST_PAGE);
        loop {
            let page = self.block_on_with_timeout(&action, objects.list(&pages))?;
            if page.types.kind != format!("{}List", K::kind(&())) {
                return Err(Status::unavailable(format!("cannot {action}: the answer is no such list")));
            }
            for object in page.items {
                visit(object);
            }
            pages.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if pages.continue_token.is_none() {
                return Ok(());
            }
        }
    }

    /// Lists all objects of a kind, and then yields their changes for ever. The watch is renewed after `time`.
    pub(crate) fn watch<K: Object>(&self, time: Duration) -> impl Iterator<Item = Result<watcher::Event<K>>> {
        let action = format!("watch the {}", K::plural(&()));
        let options =
            watcher::Config::default().timeout(time.as_secs() as u32).page_size(OBJECTS_PER_LIST_PAGE);
        let start = move || Box::pin(watcher(Api::<K>::all(self.client.clone()), options.clone()));
        let mut events = start();
        std::iter::from_fn(move || {
            let mut event = self.runtime.block_on(events.next())?;
            // It is no failure that the server has forgotten old changes. The watcher then lists again.
            if matches!(&event, Err(watcher::Error::WatchError(status)) if status.code == GONE) {
                event = self.runtime.block_on(events.next())?;
            }
            if event.as_ref().is_err_and(|e| must_restart_watch(e)) {
                events = start();
            }
            Some(event.map_err(|e| api_error_to_status(&action, &e)))
        })
    }

    /// Makes and logs a change that other processes may make too. A conflict or a missing object is not an error: the
    /// caller's next round sees whether anything is left to do.
    fn write_ignoring_conflicts<T>(
        &self,
        action: &str,
        write: impl Future<Output = kube::Result<T>>,
    ) -> Result<()> {
        self.block_on_with_timeout(action, async {
            match write.await {
                Err(kube::Error::Api(status)) if [CONFLICT, NOT_FOUND].contains(&status.code) => Ok(()),
                written => written.map(|_| log::info!("done: {action}")),
            }
        })
    }

    pub(crate) fn create_volume(&self, volume: &PersistentVolume) -> Result<()> {
        let action = format!("create the PersistentVolume {}", volume.name_any());
        self.write_ignoring_conflicts(&action, self.volumes().create(&PostParams::default(), volume))
    }

    /// Deletes the volume unless it has changed, as when an operator has just set it to `Retain`.
    pub(crate) fn delete_volume(&self, volume: &SharedClaimVolume) -> Result<()> {
        let unchanged = Preconditions { resource_version: volume.version.clone(), uid: None };
        let options = DeleteParams::default().preconditions(unchanged);
        let action = format!("delete the PersistentVolume {}", volume.name);
        self.write_ignoring_conflicts(&action, self.volumes().delete(&volume.name, &options))
    }

    pub(crate) fn remove_finalizer(&self, volume: &SharedClaimVolume, finalizer: &str) -> Result<()> {
        let others: Vec<_> =
            volume.pending_finalizers.iter().flatten().filter(|name| *name != finalizer).collect();
        let patch = json!({"metadata": {"resourceVersion": volume.version, "finalizers": others}});
        let action = format!("remove a finalizer from the PersistentVolume {}", volume.name);
        self.write_ignoring_conflicts(
            &action,
            self.volumes().patch(&volume.name, &PatchParams::default(), &Patch::Merge(patch)),
        )
    }

    /// Writes the size that a claim asks for into its status and its volume, if they have less.
    ///
    /// The volume is enlarged only by a later call, which sees the claim's new status. While a volume is larger than its
    /// claim's status, kubelet expects a filesystem to resize.
    pub(crate) fn grow_claim_status_and_volume(
        &self,
        volume: &SharedClaimVolume,
        claim: &BoundClaim,
    ) -> Result<()> {
        let options = PatchParams::default();
        let capacity = json!({"capacity": {STORAGE_RESOURCE_NAME: claim.request}});
        if claim.capacity_bytes < claim.requested_bytes() {
            let (namespace, name) = &claim.name;
            let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
            let patch = json!({"metadata": {"resourceVersion": claim.version}, "status": capacity});
            let action = format!("record the new size of the claim {namespace}/{name}");
            self.write_ignoring_conflicts(
                &action,
                claims.patch_status(name, &options, &Patch::Merge(patch)),
            )?;
        } else if volume.capacity_bytes < claim.requested_bytes() {
            let patch = json!({"metadata": {"resourceVersion": volume.version}, "spec": capacity});
            let action = format!("record the new size of the PersistentVolume {}", volume.name);
            self.write_ignoring_conflicts(
                &action,
                self.volumes().patch(&volume.name, &options, &Patch::Merge(patch)),
            )?;
        }
        Ok(())
    }

    pub(crate) fn create_warning_event(
        &self,
        claim: &ObjectReference,
        driver: &str,
        reason: &str,
        why: &str,
    ) -> Result<()> {
        let namespace = claim.namespace.as_deref().unwrap_or_default();
        let name = claim.name.as_deref().unwrap_or_default();
        let now = Time(Timestamp::now());
        let event = Event {
            metadata: ObjectMeta { generate_name: Some("fencefs-".into()), ..Default::default() },
            involved_object: claim.clone(),
            type_: Some("Warning".into()),
            reason: Some(reason.into()),
            message: Some(why.into()),
            source: Some(EventSource { component: Some(driver.into()), host: None }),
            first_timestamp: Some(now.clone()),
            last_timestamp: Some(now),
            ..Default::default()
        };
        let events = Api::<Event>::namespaced(self.client.clone(), namespace);
        let action = format!("add an event to the claim {namespace}/{name}");
        self.write_ignoring_conflicts(&action, events.create(&PostParams::default(), &event))
    }
}

/// Whether a watch must start again from a new list. Throttling and lost connections keep its resourceVersion valid. Any
/// other refusal may concern that version, and an unreadable event is a missed change.
fn must_restart_watch(error: &(dyn Error + 'static)) -> bool {
    find_api_status(error).is_some_and(|status| status.code != TOO_MANY_REQUESTS)
        || causes(error).any(|cause| cause.is::<serde_json::Error>())
}

/// The error with the API's own message, or else the root cause, since the outer errors say only that a connection failed.
fn api_error_to_status(action: &str, error: &(dyn Error + 'static)) -> Status {
    let why = match find_api_status(error) {
        Some(status) => format!("{} (status {})", status.message.trim(), status.code),
        None => causes(error).last().unwrap_or(error).to_string(),
    };
    Status::unavailable(format!("cannot {action}: {why}"))
}

fn find_api_status<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a kube::core::Status> {
    causes(error).find_map(|cause| match (cause.downcast_ref(), cause.downcast_ref()) {
        (Some(kube::Error::Api(status)), _) | (_, Some(watcher::Error::WatchError(status))) => {
            Some(&**status)
        }
        _ => None,
    })
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
