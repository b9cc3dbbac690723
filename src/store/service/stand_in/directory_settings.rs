//! A directory's owner, mode and ACLs, and a tenant's limits, in the form in which one store passes them to another.

use std::collections::BTreeMap;
use std::fs::File;

use serde::{Deserialize, Serialize};

use super::StandInTransfer;
use crate::config::TenantEviction;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::RecordKind;
use crate::os::{self, Dir, SetTime, XattrMode};
use crate::store::Writer;
use crate::store::base::disk::owner::Owner;
use crate::store::base::index::{DirAttr, NodeId, ROOT};
use crate::store::names::tenants::tenant_limits::TenantLimits;
use crate::store::records::tenant_limits::WRITES_XATTR;
use crate::store::records::top_mode::shown_attr_of_root_or_tenant_dir;
use crate::store::removal::kept_directories::{ACL_XATTR_NAMES, KEEP_DIRECTORIES_XATTR, acls_in};
use crate::store::values::attributes::change::SetAttr;

const TENANT_XATTR_NAMES: [&str; 3] = [KEEP_DIRECTORIES_XATTR, layout::GROUP_DIRECTORIES_XATTR, WRITES_XATTR];

type XattrMap = BTreeMap<String, Vec<u8>>;

/// The settings of one directory. Daemons of different releases exchange them as JSON, so do not rename the fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::store) struct DirectorySettings {
    uid: u32,
    gid: u32,
    mode: u32,
    /// The ACLs of a directory, or the [`TENANT_XATTR_NAMES`] of a tenant.
    attributes: XattrMap,
    pub(super) tenant: Option<TenantPart>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TenantPart {
    pub(super) epoch: String,
    quota_bytes: Option<u64>,
    reserve_bytes: Option<u64>,
    ttl_seconds: Option<u64>,
    never_evicts: bool,
}

impl TenantPart {
    pub(super) fn new(epoch: String, limits: TenantLimits) -> TenantPart {
        let TenantLimits { quota_bytes, reserve_bytes, ttl_seconds, evict } = limits;
        let never_evicts = evict == TenantEviction::Never;
        TenantPart { epoch, quota_bytes, reserve_bytes, ttl_seconds, never_evicts }
    }

    fn to_tenant_limits(&self) -> TenantLimits {
        let TenantPart { quota_bytes, reserve_bytes, ttl_seconds, .. } = *self;
        let evict = if self.never_evicts { TenantEviction::Never } else { TenantEviction::Auto };
        TenantLimits { quota_bytes, reserve_bytes, ttl_seconds, evict }
    }
}

impl DirectorySettings {
    fn new(attr: DirAttr) -> DirectorySettings {
        DirectorySettings {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode & 0o7777,
            ..DirectorySettings::default()
        }
    }

    /// The permissions of the root or of a tenant, from its directory in a store.
    pub(in crate::store) fn read_root_or_tenant_permissions(top: &Dir) -> Result<DirectorySettings> {
        Ok(DirectorySettings {
            attributes: tenant_attributes(top)?,
            ..DirectorySettings::new(shown_attr_of_root_or_tenant_dir(top)?)
        })
    }

    /// The permissions of any other directory, from its record.
    pub(in crate::store) fn of_record(record: &File) -> Result<DirectorySettings> {
        let os::Attr { uid, gid, mode, .. } = os::stat(record)?;
        let attributes = acls_in(record)?.into_iter().map(|(name, acl)| (name.to_owned(), acl)).collect();
        Ok(DirectorySettings { uid, gid, mode: mode & 0o7777, attributes, tenant: None })
    }

    pub(in crate::store) fn is_tenant(&self) -> bool {
        self.tenant.is_some()
    }

    pub(in crate::store) fn tenant_limits(&self) -> Option<TenantLimits> {
        self.tenant.as_ref().map(TenantPart::to_tenant_limits)
    }

    /// Whether both have the same owner, mode and attributes.
    pub(in crate::store) fn has_same_permissions_as(&self, other: &DirectorySettings) -> bool {
        self.owner() == other.owner() && self.attributes == other.attributes
    }

    /// Resets a tenant's note that all its directories are open to its group, since the stand-in store saw only some.
    pub(in crate::store) fn with_group_access_xattr_reset(mut self) -> DirectorySettings {
        if let Some(state) = self.attributes.get_mut(layout::GROUP_DIRECTORIES_XATTR) {
            *state = b"new".into();
        }
        self
    }

    pub(in crate::store) fn owner(&self) -> Owner {
        Owner { mode: self.mode, uid: self.uid, gid: self.gid }
    }
}

fn tenant_attributes(top: &Dir) -> Result<XattrMap> {
    let mut attributes = XattrMap::new();
    for name in TENANT_XATTR_NAMES {
        if let Some(value) = os::xattr_get(top, name, 8)? {
            attributes.insert(name.to_owned(), value);
        }
    }
    Ok(attributes)
}

/// Where the extended attributes in a directory's settings come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttributeSource {
    /// They are read from the disk. If a read fails, they come from the last outline.
    Disk,
    /// The disk is not touched.
    LastOutline,
}

impl StandInTransfer {
    pub(in crate::store) fn read_directory_settings(&self, id: NodeId) -> Result<DirectorySettings> {
        self.directory_settings_from(AttributeSource::Disk, id, None)
    }

    /// The settings of a directory. `last` is what the last outline has for it.
    pub(super) fn directory_settings_from(
        &self,
        source: AttributeSource,
        id: NodeId,
        last: Option<&DirectorySettings>,
    ) -> Result<DirectorySettings> {
        let mut directory = DirectorySettings::new(self.base.index.lock().dir(id)?.attr);
        if id == ROOT {
            return Ok(directory);
        }
        if self.base.node(id).is_tenant_dir {
            let tenant_epoch = self.base.tenant_epoch_of(id)?;
            directory.tenant = Some(TenantPart::new(
                tenant_epoch.epoch.to_string(),
                self.tree.tenant_limits(&tenant_epoch.tenant)?,
            ));
        } else if !self.base.disk.has_acls() {
            return Ok(directory);
        }
        match ((source == AttributeSource::Disk).then(|| self.read_directory_xattrs(id)), last) {
            (Some(Ok(attributes)), _) => directory.attributes = attributes,
            (_, Some(last)) if last.mode == directory.mode || directory.tenant.is_some() => {
                directory.attributes = last.attributes.clone();
            }
            _ if directory.tenant.is_some() => {}
            // The ACL could not be read and may deny what the mode grants, so allow only the owner.
            _ => directory.mode &= !0o077,
        }
        Ok(directory)
    }

    fn read_directory_xattrs(&self, id: NodeId) -> Result<XattrMap> {
        let tenant_epoch = self.base.tenant_epoch_of(id)?;
        if self.base.node(id).is_tenant_dir {
            return tenant_epoch.top.with(tenant_attributes);
        }
        let key = self.base.index.lock().key_of(id.slot())?;
        let acls = self.remover.acls_of(&tenant_epoch, &key)?;
        Ok(acls.into_iter().map(|(name, acl)| (name.to_owned(), acl)).collect())
    }

    /// Makes a tenant or a directory with these settings. A directory never appears without its ACLs.
    pub(in crate::store) fn make_directory_with_settings(
        &self,
        parent: NodeId,
        name: &[u8],
        directory: &DirectorySettings,
    ) -> Result<NodeId> {
        if parent == ROOT {
            let id = self.namespace.make_dir(parent, name, directory.owner())?;
            return self.apply_directory_settings(id, directory).map(|()| id);
        }
        if self.base.child(parent, name).is_some() {
            return Err(Error::new(Kind::Exists, "the name is taken"));
        }
        let mut staged = self.writer.stage(parent, name, RecordKind::Directory, directory.owner())?;
        self.write_acls(staged.file(), &directory.attributes)?;
        self.writer.publish(&mut staged, Writer::Closed)?;
        Ok(staged.node())
    }

    pub(in crate::store) fn apply_directory_settings(
        &self,
        id: NodeId,
        directory: &DirectorySettings,
    ) -> Result<()> {
        self.apply_directory_permissions(id, directory)?;
        directory.tenant_limits().map_or(Ok(()), |limits| self.apply_tenant_limits(id, limits))
    }

    pub(in crate::store) fn apply_directory_permissions(
        &self,
        id: NodeId,
        directory: &DirectorySettings,
    ) -> Result<()> {
        let DirectorySettings { uid, gid, mode, .. } = *directory;
        let now = self.read_directory_settings(id)?;
        if now.owner() != directory.owner() {
            let keep = SetTime::Keep;
            self.attributes.set_attr(
                id,
                &SetAttr { mode: Some(mode), uid: Some(uid), gid: Some(gid), atime: keep, mtime: keep },
            )?;
        }
        if now.attributes == directory.attributes {
            return Ok(());
        }
        if now.is_tenant() {
            for name in TENANT_XATTR_NAMES {
                self.attributes.set_tenant_dir_xattr(
                    id,
                    name,
                    directory.attributes.get(name).map(Vec::as_slice),
                )?;
            }
            return Ok(());
        }
        if id == ROOT {
            return Err(Error::new(Kind::Invalid, "it can have no ACL"));
        }
        self.attributes.change_record_and_update_usage(id, |file| {
            for name in ACL_XATTR_NAMES.into_iter().filter(|name| !directory.attributes.contains_key(*name)) {
                os::xattr_remove(file, name)?;
            }
            self.write_acls(file, &directory.attributes)
        })
    }

    pub(in crate::store) fn apply_tenant_limits(&self, id: NodeId, limits: TenantLimits) -> Result<()> {
        let tenant = &self.base.tenant_epoch_of(id)?.tenant;
        self.tenants.set_limits_of_new_tenant(tenant, limits)?;
        if self.tree.tenant_limits(tenant)? != limits {
            log::warn!(
                "tenant {tenant} gets no reserve and can be evicted, since the drive has no room for its reserve"
            );
        }
        Ok(())
    }

    fn write_acls(&self, record: &File, acls: &XattrMap) -> Result<()> {
        for (name, acl) in acls {
            self.base.disk.mark_store_as_having_acls();
            os::xattr_set(record, name, acl, XattrMode::Set)?;
        }
        Ok(())
    }
}
