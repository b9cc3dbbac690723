//! The kernel's mount table. Reading it never waits for a daemon, so it works on dead and hung mounts.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, poll};

use crate::error::{Result, os_error};

const MOUNTINFO: &str = "/proc/self/mountinfo";

#[derive(Clone, Debug)]
pub(crate) struct Mount {
    pub(crate) id: String,
    parent_id: String,
    /// Identifies the FUSE connection.
    device: String,
    /// For fencefs, the directory that is mounted, without the leading slash. `None` for other filesystems.
    pub(crate) directory: Option<String>,
    pub(crate) path: PathBuf,
    pub(crate) options: String,
    store: String,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
        let text = |n: usize| fields.get(n).map(|field| String::from_utf8_lossy(field).into_owned());
        let separator = fields.iter().position(|field| field == b"-")?;
        // The kernel also marks a directory as deleted when it has merely dropped the entry from its cache.
        let directory = text(3)?.trim_end_matches("//deleted").trim_start_matches('/').to_owned();
        Some(Self {
            id: text(0)?,
            parent_id: text(1)?,
            device: text(2)?,
            directory: (text(separator + 1)? == "fuse.fencefs").then_some(directory),
            path: unescape(fields.get(4)?),
            options: text(5)?,
            store: text(separator + 2)?,
        })
    }

    pub(crate) fn is_of_tenant(&self, tenant: &str) -> bool {
        self.directory.as_deref() == Some(tenant)
    }

    /// Whether this mount is left from an earlier FUSE connection of the store that `live` now serves.
    pub(crate) fn is_superseded_by(&self, live: &Mount) -> bool {
        self.store == live.store && self.device != live.device
    }
}

pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read() -> Result<Self> {
        let text = fs::read(MOUNTINFO).map_err(|e| os_error(format!("cannot read {MOUNTINFO}"), e))?;
        Ok(Self(text.split(|b| *b == b'\n').filter_map(Mount::parse).collect()))
    }

    fn is_covered(&self, mount: &Mount) -> bool {
        self.0
            .iter()
            .any(|above| above.parent_id == mount.id && above.id != mount.id && above.path == mount.path)
    }

    /// The topmost mount at a path from [`resolve_parent_directory`].
    pub(crate) fn at(&self, path: &Path) -> Option<&Mount> {
        self.0.iter().rfind(|mount| mount.path == path && !self.is_covered(mount))
    }

    /// The mount of a whole store at `path`.
    pub(crate) fn store_at(&self, path: &Path) -> Option<&Mount> {
        self.at(path).filter(|mount| mount.directory.as_deref() == Some(""))
    }

    /// Any mount of the tenant or of a directory in it (a pod's `subPath`).
    pub(crate) fn mount_using(&self, tenant: &str) -> Option<&Mount> {
        self.0
            .iter()
            .find(|mount| mount.directory.as_ref().is_some_and(|dir| Path::new(dir).starts_with(tenant)))
    }

    /// The mounts of directories inside the tenants of `live`, each with its tenant.
    pub(crate) fn mounts_of_tenant_subdirectories(
        &self,
        live: &Mount,
    ) -> impl Iterator<Item = (&Mount, &str)> {
        let of_store = self.0.iter().filter(|mount| mount.device == live.device);
        of_store.filter_map(|mount| Some((mount, mount.directory.as_ref()?.split_once('/')?.0)))
    }

    /// The topmost dead mounts of the store that `live` now serves, left from earlier FUSE connections.
    pub(crate) fn dead_mounts_superseded_by(&self, live: &Mount) -> impl Iterator<Item = &Mount> {
        self.0.iter().filter(|mount| mount.is_superseded_by(live) && !self.is_covered(mount))
    }
}

/// Waits for changes of the mount table.
pub(crate) struct MountTableWatcher(Option<fs::File>);

impl MountTableWatcher {
    pub(crate) fn watch() -> Self {
        Self(fs::File::open(MOUNTINFO).ok())
    }

    /// Waits at most `most`, and returns early if something was mounted or unmounted since the last call.
    pub(crate) fn wait(&self, most: Duration) {
        let polled = self
            .0
            .as_ref()
            .map(|table| poll(&mut [PollFd::new(table, PollFlags::PRI)], most.try_into().ok().as_ref()));
        if !matches!(polled, Some(Ok(_))) {
            std::thread::sleep(most);
        }
    }
}

/// Resolves a path as the mount table spells it. It does not touch the last component, which may be a dead mount.
pub(crate) fn resolve_parent_directory(path: &Path) -> Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path.to_owned()) };
    match parent.canonicalize() {
        Ok(parent) => Ok(parent.join(name)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(path.to_owned()),
        Err(e) => Err(os_error(format!("cannot resolve {}", parent.display()), e)),
    }
}

/// Decodes a field of the mount table, in which every backslash starts three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|b| *b == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
