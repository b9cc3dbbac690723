//! The directory of a drive, and the fencefs tenant that it belongs to.
//!
//! Everything goes by path and no descriptor is kept, so the library follows a mount that is replaced.

use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use crate::error::{cannot, invalid};

const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
const TENANT_NAME_RULE: &str =
    "a tenant's name is 1 to 64 characters of A-Z a-z 0-9 . _ - and does not start with a dot";

pub(crate) struct Directory {
    /// As the caller named it.
    path: PathBuf,
    /// The encoded namespace, or empty.
    namespace: String,
    /// True if `check` found no mount. The directory that a mount covers is never written to.
    may_be_plain: AtomicBool,
    tenant: OnceLock<Tenant>,
}

pub(crate) struct Tenant {
    /// The directory that has the tenant's `.fencefs`.
    root: PathBuf,
    /// The path from `root` to the keys.
    pub(crate) prefix: PathBuf,
}

impl Directory {
    /// Makes no call to the mount.
    pub(crate) fn new(path: &Path, namespace: &str) -> Result<Directory> {
        let path = std::path::absolute(path).map_err(|e| cannot("use", path, e))?;
        Ok(Directory {
            path,
            namespace: namespace.to_owned(),
            may_be_plain: false.into(),
            tenant: OnceLock::new(),
        })
    }

    /// Fails if the path is unusable. A mount whose daemon is dead is accepted, since it may come back.
    pub(crate) fn check(&self) -> Result<()> {
        match self.find_tenant() {
            Ok(Some(tenant)) => drop(self.tenant.set(tenant)),
            Ok(None) => self.may_be_plain.store(true, Ordering::Relaxed),
            Err(e) if matches!(e.kind(), ErrorKind::NotConnected | ErrorKind::ConnectionAborted) => {}
            Err(e) => return Err(cannot("use", &self.path, e)),
        }
        Ok(())
    }

    pub(crate) fn no_answer(&self) -> Error {
        Error::new(ErrorKind::TimedOut, format!("{:?} does not answer", self.path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.path.join(&self.namespace).join(name)
    }

    /// The tenant, or `None` for a plain directory. A tenant that is mounted over a plain directory is found from then on.
    pub(crate) fn tenant(&self) -> Result<Option<&Tenant>> {
        if let Some(tenant) = self.tenant.get() {
            return Ok(Some(tenant));
        }
        match self.find_tenant().map_err(|e| cannot("use", &self.path, e))? {
            Some(tenant) => Ok(Some(self.tenant.get_or_init(|| tenant))),
            None if self.may_be_plain.load(Ordering::Relaxed) => Ok(None),
            None => Err(Error::new(ErrorKind::NotConnected, format!("{:?} is not mounted", self.path))),
        }
    }

    fn find_tenant(&self) -> Result<Option<Tenant>> {
        if !self.path.try_exists()? && is_below_fencefs(&self.path) {
            fs::create_dir_all(&self.path).map_err(|e| {
                if e.kind() == ErrorKind::InvalidInput { invalid(TENANT_NAME_RULE) } else { e }
            })?;
        }
        let path = self.path.canonicalize()?;
        if !path.metadata()?.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        if !is_fuse(&path)? {
            return Ok(None);
        }
        // From the top, because `.fencefs` is an ordinary name below a tenant's directory.
        for root in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            if is_fuse(root)? && root.join(".fencefs/by-key").try_exists()? {
                let below = path.strip_prefix(root).map_err(Error::other)?;
                return Ok(Some(Tenant { root: root.to_owned(), prefix: below.join(&self.namespace) }));
            }
        }
        if is_fencefs(&path)? {
            return Err(invalid(
                "it is on a fencefs mount, but not in a tenant; give a tenant's directory, such as MOUNTPOINT/default",
            ));
        }
        Ok(None)
    }

    /// Creates the keys' directory, which a removal deletes. A tenant that was deleted is not created again.
    pub(crate) fn create(&self) -> Result<()> {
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

    /// Fails if the daemon is dead. The kernel answers stat(2) from its cache even then, but never statfs(2).
    pub(crate) fn probe(&self) -> Result<()> {
        let path = self.tenant.get().map_or(&self.path, |tenant| &tenant.root);
        rustix::fs::statfs(path).map(drop).map_err(|e| cannot("reach", path, e))
    }
}

impl Tenant {
    pub(crate) fn virtual_file(&self, name: &str) -> PathBuf {
        self.root.join(".fencefs").join(name)
    }

    /// The tenant's name and current epoch. Unlike a control command, reading the status needs no write permission.
    pub(crate) fn status(&self) -> Result<(String, u64)> {
        let path = self.virtual_file("status");
        let text = fs::read(&path).map_err(|e| cannot("read", &path, e))?;
        let status: Value = serde_json::from_slice(&text).map_err(|e| cannot("parse", &path, e))?;
        let tenant = &status["tenants"][0];
        let found = tenant["name"].as_str().map(str::to_owned).zip(tenant["epoch"].as_u64());
        found.ok_or_else(|| Error::other(format!("{path:?} names no tenant")))
    }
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
