//! Tenant names of volumes. The prefixes keep the driver away from tenants that it did not create.
//!
//! A claim is `csi.NAME.DIGEST`, which is also its CSI volume ID. DIGEST covers the parameters, so a repeated `CreateVolume` can
//! be compared with the first even after a pod has changed the directory's mode. A shared claim is `csi-shared.NAME.DIGEST`,
//! and an inline volume is `csi-inline.NAME`.

use std::fmt;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

const CLAIM_PREFIX: &str = "csi.";
const SHARED_CLAIM_PREFIX: &str = "csi-shared.";
const INLINE_PREFIX: &str = "csi-inline.";
const MAX_TENANT_BYTES: usize = 64;

/// A valid tenant name, safe as a path component and as a word of a control line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeId(String);

impl VolumeId {
    pub(crate) fn for_persistent_volume_claim(name: &str, parameters: &str, is_shared: bool) -> Self {
        let prefix = if is_shared { SHARED_CLAIM_PREFIX } else { CLAIM_PREFIX };
        Self(format!("{prefix}{}.{}", keep_plain_or_hash(name, prefix), digest(parameters)))
    }

    /// Whether a claim was created with these parameters.
    pub(crate) fn has_parameters(&self, parameters: &str) -> bool {
        self.0.ends_with(&digest(parameters))
    }

    /// The ID of an inline volume. `handle` is the volume ID that kubelet generated for the pod.
    pub(crate) fn for_inline_volume(handle: &str) -> Self {
        Self(format!("{INLINE_PREFIX}{}", keep_plain_or_hash(handle, CLAIM_PREFIX)))
    }

    /// The ID of a claim, or else of an inline volume, for node calls that do not say which kind they mean.
    pub(crate) fn from_pvc_or_inline_volume_id(id: &str) -> Self {
        Self::parse_claim(id).unwrap_or_else(|| Self::for_inline_volume(id))
    }

    /// `None` for a tenant that is not the driver's.
    pub(crate) fn parse(tenant: &str) -> Option<Self> {
        let is_claim = || {
            let parts = tenant
                .strip_prefix(CLAIM_PREFIX)
                .or(tenant.strip_prefix(SHARED_CLAIM_PREFIX))
                .and_then(|rest| rest.split_once('.'));
            parts
                .is_some_and(|(_, digest)| digest.len() == 8 && digest.bytes().all(|b| b.is_ascii_hexdigit()))
        };
        let is_valid = tenant.len() <= MAX_TENANT_BYTES
            && tenant.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
        (is_valid && (tenant.starts_with(INLINE_PREFIX) || is_claim())).then(|| Self(tenant.to_owned()))
    }

    pub(crate) fn parse_claim(id: &str) -> Option<Self> {
        Self::parse(id).filter(|id| !id.is_inline())
    }

    pub(crate) fn is_inline(&self) -> bool {
        self.0.starts_with(INLINE_PREFIX)
    }

    pub(crate) fn is_for_shared_claim(&self) -> bool {
        self.0.starts_with(SHARED_CLAIM_PREFIX)
    }

    /// The part of the ID that does not depend on the parameters: a claim's NAME, or the whole ID of an inline volume.
    pub(crate) fn without_parameter_digest(&self) -> &str {
        self.0.split('.').nth(1).filter(|_| !self.is_inline()).unwrap_or(&self.0)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn digest(parameters: &str) -> String {
    format!("{:08x}", xxh3_64(parameters.as_bytes()) >> 32)
}

/// Keeps a short, plain name readable and hashes any other. Only hashes contain `_`, so the two never collide.
fn keep_plain_or_hash(name: &str, prefix: &str) -> String {
    let most_bytes = MAX_TENANT_BYTES - prefix.len() - ".00000000".len();
    if name.len() <= most_bytes && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
        name.to_owned()
    } else {
        format!("_{:032x}", xxh3_128(name.as_bytes()))
    }
}
