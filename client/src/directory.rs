//! The directory of a drive, and the fencefs tenant that it belongs to.
//!
//! Everything goes by path and no descriptor is kept, so the library follows a mount that is replaced.

use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use rustix::io::Errno;
use serde_json::Value;
use twox_hash::XxHash3_64;

use crate::error::{failed_action_error, invalid_input_error, is_disconnect};

const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
const STAND_IN_DRIVE_SIZE_BYTES: u64 = 1 << 40;
const MAX_BRIEF_STATUS_BYTES: usize = 2048;
const TENANT_NAME_RULE: &str =
    "a tenant's name is 1 to 64 characters of A-Z a-z 0-9 . _ - and does not start with a dot";

pub(crate) struct DriveDirectory {
    /// The path that the caller gave, made absolute but not resolved.
    path: PathBuf,
    /// The subdirectory for the keys (`Options::namespace`), encoded as a file name, or empty.
    namespace: String,
    /// Whether the path was found to be no fencefs mount. If false, the directory left by an unmount is never written to.
    may_be_plain: AtomicBool,
    /// True if `require_usable` failed, as it does for a drive that is not mounted yet.
    was_unusable: AtomicBool,
    /// True if the last status came from a stand-in, the fallback that serves a mount while its store cannot.
    has_stand_in: AtomicBool,
    tenant: OnceLock<Tenant>,
    /// The JSON text of `Cache::describe`, which says what the namespace holds.
    pub(crate) description: OnceLock<String>,
}

/// The facts about a drive that are needed to choose a key's drive and to put values.
#[derive(Clone)]
pub(crate) struct DriveStatus {
    /// A hash of the store's identity and the tenant's name, or of a plain directory's path.
    pub(crate) identity: u64,
    /// The tenant's quota, or the size of a plain directory's filesystem.
    pub(crate) size: u64,
    /// `None` in a plain directory (one that is not on a fencefs mount), as is `epoch`.
    pub(crate) storage_id: Option<Arc<str>>,
    pub(crate) epoch: Option<u64>,
    /// Whether the epoch may result from a removal of this tenant. It is true if the status does not say.
    pub(crate) was_cleared: bool,
    pub(crate) is_removing: bool,
    pub(crate) is_fleet: bool,
}

pub(crate) struct Tenant {
    /// The directory that has the tenant's `.fencefs`.
    root: PathBuf,
    /// The path from `root` to the keys.
    pub(crate) prefix: PathBuf,
}

impl DriveDirectory {
    /// Makes `path` absolute, without any call to the mount, which might hang.
    pub(crate) fn new(path: &Path, namespace: &str) -> Result<DriveDirectory> {
        let path = std::path::absolute(path).map_err(|e| failed_action_error("use", path, e))?;
        Ok(DriveDirectory {
            path,
            namespace: namespace.to_owned(),
            may_be_plain: false.into(),
            was_unusable: false.into(),
            has_stand_in: false.into(),
            tenant: OnceLock::new(),
            description: OnceLock::new(),
        })
    }

    /// Fails if the path is unusable. A mount whose daemon is dead is accepted, since it may come back.
    pub(crate) fn require_usable(&self) -> Result<()> {
        match self.find_tenant() {
            Ok(Some(tenant)) => drop(self.tenant.set(tenant)),
            Ok(None) => self.may_be_plain.store(true, Ordering::Relaxed),
            Err(e) if is_disconnect(&e) => {}
            Err(e) => {
                self.was_unusable.store(true, Ordering::Relaxed);
                return Err(self.unusable_error(e));
            }
        }
        Ok(())
    }

    fn unusable_error(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::NotFound {
            return failed_action_error("use", &self.path, error);
        }
        let cause =
            format!("{error}; a directory is created only on a fencefs mount, so check that it is mounted");
        failed_action_error("use", &self.path, Error::new(error.kind(), cause))
    }

    pub(crate) fn is_outside_fencefs(&self) -> bool {
        self.tenant.get().is_none() && self.may_be_plain.load(Ordering::Relaxed)
    }

    /// False outside fencefs, and for a drive that is not mounted yet. True for a mount whose daemon does not answer.
    pub(crate) fn was_mounted(&self) -> bool {
        self.tenant.get().is_some()
            || !(self.is_outside_fencefs() || self.was_unusable.load(Ordering::Relaxed))
    }

    pub(crate) fn is_served_by_stand_in(&self) -> bool {
        self.has_stand_in.load(Ordering::Relaxed)
    }

    pub(crate) fn no_answer_error(&self) -> Error {
        Error::new(ErrorKind::TimedOut, format!("{:?} does not answer", self.path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn key_path(&self, name: &str) -> PathBuf {
        self.path.join(&self.namespace).join(name)
    }

    /// Opens the keys' directory for an ioctl. That takes no request to a daemon. Fails outside a fencefs mount.
    pub(crate) fn open(&self) -> Result<fs::File> {
        if self.is_outside_fencefs() {
            Err(ErrorKind::Unsupported.into())
        } else {
            fs::File::open(self.key_path(""))
        }
    }

    /// The directory's tenant, or `None` outside fencefs. If a tenant is mounted there later, it is found from then on.
    pub(crate) fn tenant(&self) -> Result<Option<&Tenant>> {
        if let Some(tenant) = self.tenant.get() {
            return Ok(Some(tenant));
        }
        match self.find_tenant().map_err(|e| self.unusable_error(e))? {
            Some(tenant) => Ok(Some(self.tenant.get_or_init(|| tenant))),
            None if self.may_be_plain.load(Ordering::Relaxed) => Ok(None),
            None => Err(Error::new(ErrorKind::NotConnected, format!("{:?} is not mounted", self.path))),
        }
    }

    fn find_tenant(&self) -> Result<Option<Tenant>> {
        let exists = self.path.try_exists().inspect_err(|e| {
            // While its drive is missing, a mount's stand-in store answers ENODEV in a tenant that never evicts.
            if Errno::from_io_error(e) == Some(Errno::NODEV) && is_below_fencefs(&self.path) {
                self.has_stand_in.store(true, Ordering::Relaxed);
            }
        })?;
        if !exists && is_below_fencefs(&self.path) {
            fs::create_dir_all(&self.path).map_err(|e| {
                if e.kind() == ErrorKind::InvalidInput { invalid_input_error(TENANT_NAME_RULE) } else { e }
            })?;
        }
        let path = self.path.canonicalize()?;
        if !path.metadata()?.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        if !is_fuse(&path)? {
            return Ok(None);
        }
        // Search from the top, because `.fencefs` is an ordinary name below a tenant's directory.
        for root in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            if is_fuse(root)? && root.join(".fencefs/by-key").try_exists()? {
                let below = path.strip_prefix(root).map_err(Error::other)?;
                return Ok(Some(Tenant { root: root.to_owned(), prefix: below.join(&self.namespace) }));
            }
        }
        if is_fencefs(&path)? {
            return Err(invalid_input_error(
                "it is on a fencefs mount, but not in a tenant; give a tenant's directory, such as MOUNTPOINT/default",
            ));
        }
        Ok(None)
    }

    /// Creates the keys' directory, which a removal deletes. A tenant that was deleted is not created again.
    pub(crate) fn create_keys_directory(&self) -> Result<()> {
        let (mut path, below) = match self.tenant()? {
            Some(tenant) => (tenant.root.clone(), tenant.prefix.as_path()),
            None => (self.path.clone(), Path::new(&self.namespace)),
        };
        for component in below {
            path.push(component);
            fs::create_dir(&path)
                .or_else(|e| if e.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(e) })?;
        }
        Ok(())
    }

    /// Fails if the daemon is dead or the mount is gone. The kernel answers stat(2) from its cache, but never statfs(2).
    pub(crate) fn require_live_mount(&self) -> Result<()> {
        if self.is_served_by_stand_in() {
            return self.status().map(drop);
        }
        let tenant = if self.is_outside_fencefs() { None } else { self.tenant()? };
        match tenant {
            None => is_fuse(&self.path).map(drop).map_err(|e| failed_action_error("reach", &self.path, e)),
            Some(tenant) => match is_fuse(&tenant.root) {
                Ok(true) => Ok(()),
                Ok(false) => Err(tenant.gone_error()),
                Err(e) => Err(tenant.explain_error("reach", &tenant.root, e)),
            },
        }
    }

    /// Reads the drive's status. Fails if a fallback store (a stand-in) serves the mount, since it has and keeps no keys.
    pub(crate) fn status(&self) -> Result<DriveStatus> {
        let Some(tenant) = self.tenant()? else {
            let disk =
                rustix::fs::statvfs(&self.path).map_err(|e| failed_action_error("reach", &self.path, e))?;
            let identity = XxHash3_64::oneshot(self.path.canonicalize()?.as_os_str().as_bytes());
            // A filesystem without a size, such as ramfs, reports 0.
            let size = Some(disk.f_blocks.saturating_mul(disk.f_frsize))
                .filter(|&size| size > 0)
                .unwrap_or(STAND_IN_DRIVE_SIZE_BYTES);
            return Ok(DriveStatus {
                identity,
                size,
                storage_id: None,
                epoch: None,
                was_cleared: false,
                is_removing: false,
                is_fleet: false,
            });
        };
        let (name, status) = tenant.status()?;
        let stand_in = stand_in_store_reason(&status);
        self.has_stand_in.store(stand_in.is_some(), Ordering::Relaxed);
        if let Some(reason) = stand_in {
            let sentence = format!("a stand-in serves {:?} in place of its store: {reason}", self.path);
            return Err(Error::new(ErrorKind::NotConnected, sentence));
        }
        let storage_id = status["storage_id"].as_str().unwrap_or_default();
        let own = &status["tenants"][0];
        let below =
            if self.namespace.is_empty() { Some(tenant.prefix.as_path()) } else { tenant.prefix.parent() };
        let place: PathBuf =
            Path::new(storage_id).join(name).join(below.unwrap_or(Path::new(""))).components().collect();
        Ok(DriveStatus {
            identity: XxHash3_64::oneshot(place.as_os_str().as_bytes()),
            size: status["quota_bytes"].as_u64().unwrap_or(STAND_IN_DRIVE_SIZE_BYTES),
            storage_id: Some(storage_id.into()),
            epoch: Some(own["epoch"].as_u64().unwrap_or(0)),
            was_cleared: own["was_cleared"] != false,
            is_removing: own["state"] == "removing" || own["state"] == "failed",
            is_fleet: status["coordinator"] != "local",
        })
    }

    /// A time by which the removal of this generation had been requested, if the daemon still has the request.
    pub(crate) fn removal_request_time(&self, generation: u64) -> Result<Option<SystemTime>> {
        let Some(tenant) = self.tenant()? else { return Ok(None) };
        let text = tenant.read_virtual_file("requests")?;
        let mut requests =
            text.rsplit(|&byte| byte == b'\n').filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        let submitted = requests
            .find(|request| request["generation"] == generation)
            .and_then(|request| request["submitted_ms"].as_u64());
        // The daemon rounds the time down, so add a millisecond.
        Ok(submitted
            .and_then(|ms| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms.saturating_add(1)))))
    }
}

impl Tenant {
    pub(crate) fn virtual_file(&self, name: &str) -> PathBuf {
        self.root.join(".fencefs").join(name)
    }

    /// The tenant's name and status. Unlike a control command, reading the status needs no write permission.
    pub(crate) fn status(&self) -> Result<(String, Value)> {
        let path = self.virtual_file("status");
        let text = self.brief_status().map_or_else(|| self.read_virtual_file("status"), Ok)?;
        let status: Value =
            serde_json::from_slice(&text).map_err(|e| failed_action_error("parse", &path, e))?;
        let name = status["tenants"][0]["name"]
            .as_str()
            .ok_or_else(|| Error::other(format!("{path:?} names no tenant")))?;
        Ok((name.to_owned(), status))
    }

    /// The members of the status that the library uses, in one request. The daemon gives them only while all is well.
    fn brief_status(&self) -> Option<Vec<u8>> {
        let mut text = vec![0; MAX_BRIEF_STATUS_BYTES];
        let length = rustix::fs::getxattr(&self.root, "user.fencefs.status", &mut text[..]).ok()?;
        text.truncate(length);
        Some(text)
    }

    fn read_virtual_file(&self, name: &str) -> Result<Vec<u8>> {
        let path = self.virtual_file(name);
        fs::read(&path).map_err(|e| self.explain_error("read", &path, e))
    }

    fn explain_error(&self, action: &str, path: &Path, error: Error) -> Error {
        if error.kind() == ErrorKind::NotFound {
            self.gone_error()
        } else {
            failed_action_error(action, path, error)
        }
    }

    fn gone_error(&self) -> Error {
        Error::new(
            ErrorKind::NotConnected,
            format!("{:?} is not mounted, or its tenant was deleted", self.root),
        )
    }
}

/// Why a stand-in store serves the mount instead of the real one, if it does. A daemon of 0.5 names only the missing drive,
/// and its stand-in must not pass for the store, or a deletion would report stored keys as absent.
fn stand_in_store_reason(status: &Value) -> Option<String> {
    let missing = || status["missing_drive"].as_str().map(|drive| format!("the drive {drive} cannot serve"));
    status["stand_in"].as_str().map(str::to_owned).or_else(missing)
}

fn is_fuse(path: &Path) -> Result<bool> {
    Ok(rustix::fs::statfs(path)?.f_type == FUSE_SUPER_MAGIC)
}

/// Whether the mount table has the type `fuse.fencefs` for the device of `path`.
fn is_fencefs(path: &Path) -> Result<bool> {
    let device = rustix::fs::stat(path)?.st_dev;
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let table = fs::read("/proc/self/mountinfo")?;
    let is_it = |line: &str| line.split(' ').nth(2) == Some(&device) && line.contains(" - fuse.fencefs ");
    Ok(String::from_utf8_lossy(&table).lines().any(is_it))
}

/// Whether the nearest existing ancestor of `path` is on a fencefs mount.
fn is_below_fencefs(path: &Path) -> bool {
    path.ancestors().find(|above| above.exists()).is_some_and(|above| is_fencefs(above).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn either_member_of_the_status_shows_a_stand_in() {
        assert_eq!(stand_in_store_reason(&json!({"stand_in": null, "missing_drive": null})), None);
        assert_eq!(stand_in_store_reason(&json!({"stand_in": "a scan"})).unwrap(), "a scan");
        assert!(stand_in_store_reason(&json!({"missing_drive": "/nvme"})).unwrap().contains("/nvme"));
    }
}
