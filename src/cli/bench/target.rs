//! The mount that is measured, and the store below it.

use std::fs;

use std::path::{Path, PathBuf};

use crate::cli::os_error_mapper;
use crate::cli::shared::control_client;
use crate::cli::shared::mountpoint;
use crate::control::status::Status;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;
use crate::os::{self, Dir};

pub(super) struct MeasuredMount {
    /// What the user named: the mountpoint, or a tenant's directory.
    pub(super) directory: PathBuf,
    pub(super) mountpoint: PathBuf,
    pub(super) store: PathBuf,
    /// The store's directory `data`. Its lock keeps other benchmarks out.
    pub(super) disk: Dir,
}

impl MeasuredMount {
    pub(super) fn open(given: &Path) -> Result<MeasuredMount> {
        // This read has a time limit, and explains a path that is no live mount.
        control_client::warn_if_from_stand_in_store(&control_client::status(given)?);
        let directory = mountpoint::resolve(given)?;
        let mounts = mountinfo::read()?;
        let mount = mountinfo::containing(&mounts, &directory);
        let is_writable = |store| rustix::fs::access(store, rustix::fs::Access::WRITE_OK).is_ok();
        let Some(mount) = mount.filter(|m| mountpoint::is_store(&m.source) && is_writable(&m.source)) else {
            let sentence = format!(
                "cannot write to the store of {} (run this where the daemon runs, as root or the daemon's user)",
                given.display()
            );
            return Err(Error::new(Kind::AccessDenied, sentence));
        };
        let disk = Dir::open_root(&mount.source)?.open_dir(crate::format::layout::DATA)?;
        if !os::lock_exclusive(&disk)? {
            let sentence =
                format!("another fencefs bench is running on {} (wait for its end)", mount.source.display());
            return Err(Error::new(Kind::Locked, sentence));
        }
        let mountpoint = mount.mountpoint.clone();
        Ok(MeasuredMount { directory, mountpoint, store: mount.source.clone(), disk })
    }

    /// Reads the mount's status. In a `--tenant` mount or a tenant's directory, this is the tenant's status.
    pub(super) fn status(&self) -> Result<Status> {
        control_client::parse_status(&self.read_virtual_file("status")?)
    }

    /// Reads the named metrics, given without `fencefs_`. They cover the whole store, even in a `--tenant` mount.
    pub(super) fn metrics<const N: usize>(&self, names: [&str; N]) -> Result<[u64; N]> {
        let text = self.read_virtual_file("metrics")?;
        let mut values = [0; N];
        for (value, name) in values.iter_mut().zip(names) {
            let start = format!("fencefs_{name} ");
            let found = text.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok());
            *value = found
                .ok_or_else(|| Error::new(Kind::Unsupported, format!("the daemon has no metric {name}")))?;
        }
        Ok(values)
    }

    pub(super) fn is_store_in_memory(&self) -> bool {
        rustix::fs::fstatfs(&self.disk)
            .is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC as rustix::fs::FsWord)
    }

    fn read_virtual_file(&self, virtual_file: &str) -> Result<String> {
        let path = self.directory.join(".fencefs").join(virtual_file);
        fs::read_to_string(&path).map_err(os_error_mapper("read", &path))
    }
}
