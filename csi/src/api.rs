//! The Kubernetes API, as far as shared claims need it. Every call blocks its thread, and reads the current state, not a cache.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ListParams, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};
use serde_json::json;
use tokio::runtime::Handle;
use tonic::Status;

use crate::error::Result;
use crate::parameters::parse_size;

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const PAGE_ENTRIES: u32 = 500;
const STORAGE: &str = "storage";

pub(crate) struct Kubernetes {
    client: Client,
    runtime: Handle,
}

/// A PersistentVolume of a CSI driver.
pub(crate) struct Volume(PersistentVolume);

/// The claim that a [`Volume`] is bound to.
pub(crate) struct Claim(PersistentVolumeClaim);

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

    /// The names of all PersistentVolumes, by volume handle. Only this complete list proves that a volume is gone: a proxy can answer
    /// a single name with 404 too.
    pub(crate) fn volume_names(&self) -> Result<HashMap<String, String>> {
        let (mut names, mut pages) = (HashMap::new(), ListParams::default().limit(PAGE_ENTRIES));
        loop {
            let page = self.call("list the PersistentVolumes", self.volumes().list(&pages))?;
            if page.types.kind != "PersistentVolumeList" {
                return Err(Status::unavailable(
                    "cannot list the PersistentVolumes: the answer is no such list",
                ));
            }
            let volumes = page.items.into_iter().map(Volume);
            names.extend(
                volumes.filter_map(|volume| Some((volume.handle()?.to_owned(), volume.0.name_any()))),
            );
            pages.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if pages.continue_token.is_none() {
                return Ok(names);
            }
        }
    }

    pub(crate) fn volume(&self, name: &str) -> Result<Option<Volume>> {
        Ok(self.call(&format!("read the PersistentVolume {name}"), self.volumes().get_opt(name))?.map(Volume))
    }

    /// `None` unless the volume and its claim are bound to each other.
    pub(crate) fn claim_of(&self, Volume(volume): &Volume) -> Result<Option<Claim>> {
        let bound = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let Some((namespace, name)) = bound.and_then(|to| to.namespace.as_ref().zip(to.name.as_ref())) else {
            return Ok(None);
        };
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
        let claim = self.call(&format!("read the claim {namespace}/{name}"), claims.get_opt(name))?;
        let is_bound = |claim: &PersistentVolumeClaim| {
            claim.spec.as_ref().is_some_and(|spec| spec.volume_name == volume.metadata.name)
                && claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
        };
        Ok(claim.filter(is_bound).map(Claim))
    }

    /// Writes the size that a claim asks for into its status and its volume, if they have less. Several nodes may do so at once.
    ///
    /// The claim goes first: while its volume is the larger one, kubelet expects a filesystem to resize.
    pub(crate) fn confirm_size(&self, volume: &Volume, claim: &Claim) -> Result<()> {
        let (Some(size), options) = (claim.request(), PatchParams::default()) else { return Ok(()) };
        let capacity = json!({"capacity": {STORAGE: size}});
        if bytes(claim.capacity()) < claim.requested_bytes() {
            let (namespace, name) = (claim.0.namespace().unwrap_or_default(), claim.0.name_any());
            let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &namespace);
            let patch =
                json!({"metadata": {"resourceVersion": claim.0.resource_version()}, "status": capacity});
            let action = format!("record the new size of the claim {namespace}/{name}");
            self.call(&action, unless_overtaken(claims.patch_status(&name, &options, &Patch::Merge(patch))))?;
        }
        if volume.capacity_bytes() < claim.requested_bytes() {
            let name = volume.0.name_any();
            let patch =
                json!({"metadata": {"resourceVersion": volume.0.resource_version()}, "spec": capacity});
            let action = format!("record the new size of the PersistentVolume {name}");
            self.call(
                &action,
                unless_overtaken(self.volumes().patch(&name, &options, &Patch::Merge(patch))),
            )?;
        }
        Ok(())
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

/// Ignores the conflict with another node's change. The next round sees whether anything is left to do.
async fn unless_overtaken<T>(patch: impl Future<Output = kube::Result<T>>) -> kube::Result<()> {
    match patch.await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        patched => patched.map(drop),
    }
}

impl Volume {
    pub(crate) fn handle(&self) -> Option<&str> {
        Some(&self.0.spec.as_ref()?.csi.as_ref()?.volume_handle)
    }

    pub(crate) fn capacity_bytes(&self) -> u64 {
        bytes(self.0.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get(STORAGE)))
    }
}

impl Claim {
    fn request(&self) -> Option<&Quantity> {
        self.0.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get(STORAGE)
    }

    fn capacity(&self) -> Option<&Quantity> {
        self.0.status.as_ref()?.capacity.as_ref()?.get(STORAGE)
    }

    pub(crate) fn requested_bytes(&self) -> u64 {
        bytes(self.request())
    }
}

/// 0 for a size that is missing or unreadable. The API server writes a fraction such as `1.2Gi` in thousandths of a byte.
fn bytes(quantity: Option<&Quantity>) -> u64 {
    let Some(Quantity(text)) = quantity else { return 0 };
    match text.strip_suffix('m') {
        Some(thousandths) => thousandths.parse::<u64>().map_or(0, |number| number.div_ceil(1000)),
        None => parse_size(text).unwrap_or(0),
    }
}
