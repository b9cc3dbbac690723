//! A stand-in's first directories, and the settings with which each began: its *origin*.
//!
//! The change back applies a changed setting only if the real store's directory still equals the origin, since only then
//! has the kernel checked the change against the true owner. A directory that a program made or moved has no origin.

use std::os::fd::{AsFd, BorrowedFd};

use super::StandInState;
use super::directory_settings::Directory;
use super::outline::Outline;
use crate::config::TenantEviction;
use crate::error::{Error, Result};
use crate::format::layout;
use crate::key::Tenant;
use crate::os::{self, XattrMode};
use crate::scope::Generation;
use crate::store::index::{NodeId, ROOT};

/// The attribute of a stand-in's directory that has its first key and settings, as JSON.
const ORIGIN: &str = "user.fencefs.origin";

impl StandInState {
    /// Gives this stand-in the outline's tenants that it lacks. If the stand-in `is_new`, the root and the default tenant
    /// also get the outline's settings.
    pub(crate) fn adopt_tenants(&self, outline: &Outline, is_new: bool) -> Result<()> {
        self.raise_epochs(&outline.epochs(), outline.baseline(), Generation(0))?;
        for (path, directory) in outline.directories().filter(|(path, it)| path.is_empty() || it.is_tenant())
        {
            match (self.node_of_path(path), directory.limits()) {
                (None, _) => self.adopt_directory(path, directory)?,
                (Some(id), _) if is_new => self.configure(id, directory)?,
                // Without the drive, the stand-in may not have known that this tenant never evicts.
                (Some(id), Some(limits))
                    if limits.evict == TenantEviction::Never && !self.index.lock().is_never_evicted(id) =>
                {
                    self.configure_limits(id, limits)?;
                }
                (Some(_), _) => {}
            }
        }
        if is_new {
            self.note_origin(ROOT)?;
            self.note_origin(self.tree.tenant_node(&Tenant::default_tenant())?)?;
        }
        Ok(())
    }

    /// Gives this stand-in the whole outline. This happens only once, so that a deleted directory does not come back.
    pub(crate) fn adopt_outline(&self, outline: &Outline, is_new: bool) -> Result<()> {
        if self.root.dir.stat(layout::OUTLINE)?.is_some() {
            return Ok(());
        }
        self.adopt_tenants(outline, is_new)?;
        for (path, directory) in outline.directories() {
            if self.node_of_path(path).is_none() {
                self.adopt_directory(path, directory)?;
            }
        }
        self.save_outline(Some(&Outline::default()))
    }

    fn adopt_directory(&self, path: &str, directory: &Directory) -> Result<()> {
        let Some((parent, name)) = self.place_of_path(path) else { return Ok(()) };
        self.note_origin(self.make_described(parent, &name, directory)?)
    }

    /// Makes a directory's present settings its origin.
    pub(in crate::store) fn note_origin(&self, id: NodeId) -> Result<()> {
        let origin = (self.key_below_tenant(id)?, self.describe(id, None, true)?);
        let text = serde_json::to_vec(&origin).unwrap_or_default();
        self.with_descriptor(id, |fd| os::xattr_set(fd, ORIGIN, &text, XattrMode::Set))
    }

    pub(in crate::store) fn origin(&self, id: NodeId) -> Option<Directory> {
        if id != ROOT && self.records.is_implied(id) {
            return None;
        }
        let text = self.with_descriptor(id, |fd| os::xattr_get(fd, ORIGIN, 1 << 16)).ok()??;
        let (key, directory): (String, _) = serde_json::from_slice(&text).ok()?;
        (key == self.key_below_tenant(id).ok()?).then_some(directory)
    }

    fn key_below_tenant(&self, id: NodeId) -> Result<String> {
        if id == ROOT || self.records.is_tenant_dir(id) {
            return Ok(String::new());
        }
        Ok(crate::percent::encode(self.index.lock().key_of(id.slot())?.as_bytes()))
    }

    /// Calls `work` with the file that has a directory's attributes.
    fn with_descriptor<T>(&self, id: NodeId, work: impl Fn(BorrowedFd<'_>) -> Result<T>) -> Result<T> {
        if id == ROOT {
            work(self.disk.tenants().as_fd())
        } else if self.records.is_tenant_dir(id) {
            self.records.tenant_epoch_of(id)?.top.with(|top| work(top.as_fd()))
        } else {
            work(self.attributes.attribute_file(id)?.ok_or_else(Error::no_key)?.as_fd())
        }
    }
}
