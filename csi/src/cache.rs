//! The node's fencefs mount: listing, creating and removing tenants.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, XattrFlags};
use rustix::io::Errno;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tonic::{Code, Status};

use crate::control::ControlExchange;
use crate::error::{Result, no_such_volume, os_error};
use crate::mount_table::{Mount, MountTable};
use crate::parameters::VolumeParameters;
use crate::volume_id::VolumeId;

#[derive(Debug, Deserialize)]
pub(crate) struct Tenant {
    pub(crate) name: String,
    state: String,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// `None` while creation is unfinished, or after an operator took the quota away.
    pub(crate) quota_bytes: Option<u64>,
    reserve_bytes: Option<u64>,
    evict: Option<String>,
}

impl Tenant {
    /// A tenant that never evicts reserves its whole quota.
    fn reserved_bytes(&self) -> Option<u64> {
        if self.evict.as_deref() == Some("never") { self.quota_bytes } else { self.reserve_bytes }
    }

    /// A message if the tenant refuses writes until an operator acts, because its removal keeps failing.
    pub(crate) fn failing_removal_message(&self) -> Option<String> {
        (self.state == "failed")
            .then(|| format!("a removal of {} keeps failing: see `fencefs requests`", self.name))
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct StoreStatus {
    #[serde(default)]
    state: String,
    /// Set while the daemon serves a stand-in store in place of the real one, whatever the cause.
    missing_drive: Option<String>,
    stand_in_cause: Option<String>,
    pub(crate) quota_bytes: u64,
    /// Sorted by name.
    pub(crate) tenants: Vec<Tenant>,
}

impl StoreStatus {
    /// A message if the store's disk has failed, so that no volume of this node takes values until an operator acts.
    pub(crate) fn disk_failure_message(&self) -> Option<String> {
        let what = self.stand_in_store_reason().unwrap_or("the disk of the node's fencefs store has failed");
        (self.state == "disk_failed").then(|| format!("{what}: see `fencefs status`"))
    }

    /// Why a stand-in store is served in place of the real one. `None` if none is, or if the store is merely being opened.
    fn stand_in_store_reason(&self) -> Option<&'static str> {
        self.missing_drive.as_ref()?;
        Some(match self.stand_in_cause.as_deref()? {
            "drive" => "the disk of the node's fencefs store is missing",
            "coordinator" => "the node's fencefs store cannot join its fleet",
            "daemon" => "the daemon of the node's fencefs store does not start",
            _ => "the node's fencefs store does not open",
        })
    }
}

/// The mount, opened for one call. All paths are relative to `root`, so an unmount cannot redirect them to the disk below.
pub(crate) struct OpenedCacheMount {
    root: OwnedFd,
    pub(crate) mount: Mount,
    /// The store's status at the time when the mount was opened.
    pub(crate) status: StoreStatus,
}

impl OpenedCacheMount {
    /// Opens the mount, and waits if its store is still being opened.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        Self::open_allowing_stand_in_store(path)?.wait_for_store()
    }

    /// Waits for a store that is being opened, and reads its status again, since until then it describes a stand-in store.
    pub(crate) fn wait_for_store(mut self) -> Result<Self> {
        if self.status.state == "opening" {
            self.status = send_control_command(&self.root, "status")?.reply()?;
        }
        Ok(self)
    }

    /// Opens the mount, even if the daemon serves a stand-in store because the real one is not available.
    pub(crate) fn open_allowing_stand_in_store(path: &Path) -> Result<Self> {
        let at = path.display();
        let absent = || {
            Status::unavailable(format!(
                "no fencefs store is mounted at {at}: look at this node's fencefs pod, which must mount without --tenant"
            ))
        };
        let mount = MountTable::read()?.store_at(path).cloned().ok_or_else(absent)?;
        let root = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .map_err(|e| os_error(format!("cannot open {at}"), e))?;
        // Only a mount with `--tenant` has `by-key` at its root. Such a mount has keys there, not tenants.
        if rustix::fs::statat(&root, ".fencefs/by-key", AtFlags::empty()).is_ok() {
            return Err(absent());
        }
        let status = read_status(&root)?;
        Ok(Self { root, mount, status })
    }

    pub(crate) fn tenant(&self, id: &VolumeId) -> Option<&Tenant> {
        self.status.tenants.iter().find(|tenant| tenant.name == id.as_str())
    }

    /// The tenants that stand for PersistentVolumeClaims, sorted by name.
    pub(crate) fn tenants_of_claims(&self) -> impl Iterator<Item = (VolumeId, &Tenant)> {
        self.status.tenants.iter().filter_map(|tenant| Some((VolumeId::parse_claim(&tenant.name)?, tenant)))
    }

    /// The space that a new tenant can get by evicting others.
    pub(crate) fn unreserved_bytes(&self) -> u64 {
        if self.status.missing_drive.is_some() {
            return 0;
        }
        let reserves = self.status.tenants.iter().filter_map(Tenant::reserved_bytes);
        reserves.fold(self.status.quota_bytes, u64::saturating_sub)
    }

    pub(crate) fn open_tenant_directory(&self, id: &VolumeId) -> Result<OwnedFd> {
        match rustix::fs::openat(&self.root, id.as_str(), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        {
            Err(Errno::NOENT) => Err(no_such_volume(id)),
            opened => opened.map_err(|e| os_error(format!("cannot open tenant {id}"), e)),
        }
    }

    /// Creates a tenant, or finishes an interrupted creation. The quota is set last and marks the tenant as complete.
    pub(crate) fn create_tenant(
        &self,
        id: &VolumeId,
        quota_bytes: u64,
        parameters: &VolumeParameters,
    ) -> Result<()> {
        match rustix::fs::mkdirat(&self.root, id.as_str(), Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(os_error(format!("cannot create tenant {id}"), e)),
        }
        let configured = self.configure_tenant(id, quota_bytes, parameters);
        match &configured {
            Ok(()) => log::info!("created {id} with a quota of {quota_bytes} bytes"),
            // The caller retries after these errors. After any other it forgets the volume, so the tenant is removed.
            Err(e) if matches!(e.code(), Code::Unavailable | Code::Aborted) => {}
            Err(_) => self.remove_empty_tenant(id)?,
        }
        configured
    }

    fn configure_tenant(&self, id: &VolumeId, quota_bytes: u64, parameters: &VolumeParameters) -> Result<()> {
        let directory = self.open_tenant_directory(id)?;
        rustix::fs::fchown(&directory, parameters.uid.map(Uid::from_raw), parameters.gid.map(Gid::from_raw))
            .and_then(|()| rustix::fs::fchmod(&directory, parameters.mode().into()))
            .map_err(|e| os_error(format!("cannot set the owner and mode of tenant {id}"), e))?;
        let reserve = parameters.reserve_bytes.map(|bytes| format!("reserve={bytes}B"));
        let ttl = parameters.ttl.as_ref().map(|ttl| format!("ttl={ttl}"));
        let evict = if parameters.never_evicts { " evict=never" } else { "" };
        for limit in [ttl, reserve, Some(format!("bytes={quota_bytes}B{evict}"))].into_iter().flatten() {
            send_control_command(&self.root, &format!("quota tenant={id} {limit}"))?.reply::<IgnoredAny>()?;
        }
        Ok(())
    }

    pub(crate) fn set_quota(&self, id: &VolumeId, quota_bytes: u64) -> Result<()> {
        send_control_command(&self.root, &format!("quota tenant={id} bytes={quota_bytes}B"))?
            .reply::<IgnoredAny>()?;
        log::info!("raised the quota of {id} to {quota_bytes} bytes");
        Ok(())
    }

    /// Removes all values of a tenant, waits until this store has acknowledged that, and removes the tenant.
    pub(crate) fn clear_and_delete_tenant(&self, id: &VolumeId) -> Result<()> {
        if let Some(outage) = self.status.stand_in_store_reason() {
            return Err(Status::unavailable(format!(
                "{id} cannot be deleted while {outage}, since the store may come back with its values"
            )));
        }
        let Some(tenant) = self.tenant(id) else { return Ok(()) };
        // Request no removal while an earlier removal is unfinished, or each retry of this call would add a request.
        if let Some(fault) = tenant.failing_removal_message() {
            return Err(Status::unavailable(fault));
        }
        if tenant.state != "ready" {
            return Err(Status::aborted(format!("a removal of {id} is in progress")));
        }
        // In a fleet, one node's removal empties a shared claim on all nodes. The others need no removal of their own.
        if id.is_for_shared_claim() && self.remove_empty_tenant(id).is_ok() {
            log::info!("deleted {id}, which was empty");
            return Ok(());
        }
        // Turn this off, or the removal would recreate the tenant's directories and the tenant would never be empty.
        self.set_keeps_directories(id, false)?;
        // No `id=`: the removal of a later volume of the same name would match this request, and delete nothing.
        let command = format!("remove-all tenant={id}");
        let mut exchange = send_control_command(&self.root, &command)?;
        let _accepted: IgnoredAny = exchange.reply()?;
        let _acknowledged: IgnoredAny = exchange.reply()?;
        self.remove_empty_tenant(id)?;
        log::info!("deleted {id} with {} keys", tenant.keys);
        Ok(())
    }

    /// Sets whether removals keep the tenant's directories.
    pub(crate) fn set_keeps_directories(&self, id: &VolumeId, keeps: bool) -> Result<()> {
        const KEEP_DIRECTORIES: &str = "user.fencefs.keep_directories";
        let directory = self.open_tenant_directory(id)?;
        let mut value = [0_u8];
        let wanted = if keeps { b"1" } else { b"0" };
        let set = match rustix::fs::fgetxattr(&directory, KEEP_DIRECTORIES, &mut value) {
            Ok(_) if value != *wanted => {
                rustix::fs::fsetxattr(&directory, KEEP_DIRECTORIES, wanted, XattrFlags::empty())
            }
            read => read.map(drop),
        };
        set.map_err(|e| os_error(format!("cannot set {KEEP_DIRECTORIES} of tenant {id}"), e))
    }

    fn remove_empty_tenant(&self, id: &VolumeId) -> Result<()> {
        match rustix::fs::unlinkat(&self.root, id.as_str(), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(e) => Err(os_error(format!("cannot remove tenant {id}"), e)),
        }
    }
}

/// Reads `.fencefs/status`, which unlike the control file answers while the store opens, so that pods can start then.
fn read_status(root: &OwnedFd) -> Result<StoreStatus> {
    let failed = |e: std::io::Error| {
        Status::unavailable(format!("cannot read .fencefs/status: {e} (is the daemon running?)"))
    };
    let file = rustix::fs::openat(root, ".fencefs/status", OFlags::CLOEXEC, Mode::empty());
    let file = std::fs::File::from(file.map_err(|e| failed(e.into()))?);
    let text = std::io::read_to_string(file).map_err(failed)?;
    serde_json::from_str(&text).map_err(|e| Status::internal(format!("cannot parse .fencefs/status: {e}")))
}

fn send_control_command<'a>(root: &OwnedFd, command: &'a str) -> Result<ControlExchange<'a>> {
    let control = rustix::fs::openat(root, ".fencefs/control", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| {
            Status::unavailable(format!("cannot open .fencefs/control: {e} (is the daemon running?)"))
        })?;
    ControlExchange::send(control.into(), command)
}
