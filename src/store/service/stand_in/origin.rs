//! The first directories of a fallback store (stand-in), and the settings with which each began: its *origin*.
//!
//! The real store later takes a changed setting over only if its own directory still equals the origin, since only then has
//! the kernel checked the change against the true owner. A directory that a program made or moved has no origin.

use std::os::fd::{AsFd, BorrowedFd};

use super::StandInTransfer;
use super::directory_settings::DirectorySettings;
use super::outline::Outline;
use crate::config::TenantEviction;
use crate::error::{Error, Result};
use crate::format::layout;
use crate::key::Tenant;
use crate::os::{self, XattrMode};
use crate::scope::Generation;
use crate::store::base::index::{NodeId, ROOT};

/// The attribute of a directory in the stand-in store that holds the key and the settings with which it began, as JSON.
const INITIAL_SETTINGS_XATTR: &str = "user.fencefs.origin";

impl StandInTransfer {
    /// Creates the tenants that this stand-in store lacks, from `outline`, a summary of the real store's directories. If
    /// this store `is_new`, its root and its default tenant also get the outline's settings.
    pub(crate) fn create_tenants_from_outline(&self, outline: &Outline, is_new: bool) -> Result<()> {
        self.apply_unseen_removals(&outline.known_removals(), outline.baseline(), Generation(0))?;
        for (path, directory) in outline.directories().filter(|(path, it)| path.is_empty() || it.is_tenant())
        {
            match (self.node_of_path(path), directory.tenant_limits()) {
                (None, _) => self.create_directory_from_outline(path, directory)?,
                (Some(id), _) if is_new => self.apply_directory_settings(id, directory)?,
                // While the drive was missing, the stand-in store may not have known that this tenant never evicts.
                (Some(id), Some(limits))
                    if limits.evict == TenantEviction::Never
                        && !self.base.index.lock().is_never_evicted(id) =>
                {
                    self.apply_tenant_limits(id, limits)?;
                }
                (Some(_), _) => {}
            }
        }
        if is_new {
            self.save_initial_settings(ROOT)?;
            self.save_initial_settings(self.tree.tenant_node(&Tenant::default_tenant())?)?;
        }
        Ok(())
    }

    /// Creates the real store's directories in `outline` in this stand-in store, only once, so deleted ones stay deleted.
    pub(crate) fn create_dirs_from_outline_once(&self, outline: &Outline, is_new: bool) -> Result<()> {
        if self.base.root.dir.stat(layout::DIRECTORY_SKELETON_FILE)?.is_some() {
            return Ok(());
        }
        self.create_tenants_from_outline(outline, is_new)?;
        for (path, directory) in outline.directories() {
            if self.node_of_path(path).is_none() {
                self.create_directory_from_outline(path, directory)?;
            }
        }
        self.save_outline(Some(&Outline::default()))
    }

    fn create_directory_from_outline(&self, path: &str, directory: &DirectorySettings) -> Result<()> {
        let Some((parent, name)) = self.parent_and_name_of_path(path) else { return Ok(()) };
        self.save_initial_settings(self.make_directory_with_settings(parent, &name, directory)?)
    }

    /// Saves a directory's present settings as its initial ones, to tell later whether a program has changed them.
    pub(in crate::store) fn save_initial_settings(&self, id: NodeId) -> Result<()> {
        let origin = (self.key_below_tenant(id)?, self.read_directory_settings(id)?);
        let text = serde_json::to_vec(&origin).unwrap_or_default();
        self.with_fd_that_holds_directory_xattrs(id, |fd| {
            os::xattr_set(fd, INITIAL_SETTINGS_XATTR, &text, XattrMode::Set)
        })
    }

    pub(in crate::store) fn read_initial_directory_settings(&self, id: NodeId) -> Option<DirectorySettings> {
        if id != ROOT && self.base.node(id).is_implied_directory {
            return None;
        }
        let text = self
            .with_fd_that_holds_directory_xattrs(id, |fd| os::xattr_get(fd, INITIAL_SETTINGS_XATTR, 1 << 16))
            .ok()??;
        let (key, directory): (String, _) = serde_json::from_slice(&text).ok()?;
        (key == self.key_below_tenant(id).ok()?).then_some(directory)
    }

    fn key_below_tenant(&self, id: NodeId) -> Result<String> {
        if id == ROOT || self.base.node(id).is_tenant_dir {
            return Ok(String::new());
        }
        Ok(crate::percent::encode(self.base.index.lock().key_of(id.slot())?.as_bytes()))
    }

    /// Calls `work` with the file that has a directory's attributes.
    fn with_fd_that_holds_directory_xattrs<T>(
        &self,
        id: NodeId,
        work: impl Fn(BorrowedFd<'_>) -> Result<T>,
    ) -> Result<T> {
        if id == ROOT {
            work(self.base.disk.tenants_dir().as_fd())
        } else if self.base.node(id).is_tenant_dir {
            self.base.tenant_epoch_of(id)?.top.with(|top| work(top.as_fd()))
        } else {
            work(self.attributes.open_record_for_attributes(id)?.ok_or_else(Error::no_key)?.as_fd())
        }
    }
}
