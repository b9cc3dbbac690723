//! Copies an attribute change among a key's replaced, current and staged values (`node_view/subject.rs`).

use std::fs::File;
use std::sync::Arc;

use super::AttributeEditor;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::{MAX_XATTR_VALUE_BYTES, STORED_ACCESS_ACL_XATTR};
use crate::os::{self, XattrMode};
use crate::store::values::attributes::change as attributes;
use crate::store::{NodeId, SetAttr};

impl AttributeEditor {
    /// Applies `change` to the key of inode `id`. If `id` was overwritten, the key's current value gets it, as on ext4.
    pub(super) fn apply_to_current_value_of_key(
        &self,
        who: Caller,
        id: NodeId,
        change: impl Fn(NodeId) -> Result<()>,
    ) -> Result<()> {
        let at = self.view.current_node_after_overwrites(who, id);
        let done = change(at);
        // A concurrent overwrite may have copied the attributes before this change. Wait until it is published.
        self.store.attributes.wait_for_publication(at);
        // If the key has a new value by now, the change may have reached only the old one, and must be repeated.
        if self.view.current_node_after_overwrites(who, id) != at
            && done.as_ref().err().is_none_or(|e| self.view.is_lost_key_error(at, e))
        {
            return Err(Error::retryable_after_lost_race());
        }
        // Change the overwritten inode too, since programs may have it open or still reach it through a cached entry.
        if at != id
            && done.is_ok()
            && let Err(e) = change(id)
        {
            log::debug!("cannot apply a key's change to its overwritten value: {e}");
        }
        done
    }

    /// Sets or removes an extended attribute of a staged file.
    fn set_or_remove_staged_xattr(&self, to: &File, name: &str, value: Option<&[u8]>) -> Result<()> {
        match value {
            Some(value) => {
                self.store.attributes.write_xattr_without_accounting(to, (name, value), XattrMode::Set)
            }
            None => os::xattr_remove(to, name).map(drop),
        }
    }

    /// Copies a changed attribute of a key to its staged values. A writer's change to its own staged value is not copied.
    pub(super) fn copy_xattr_to_staged_values(
        &self,
        who: Caller,
        id: NodeId,
        name: &str,
        value: Option<&[u8]>,
    ) -> Result<()> {
        stall!("xattr.share");
        if self.view.staged_write_seen_by_caller(who, id).is_some() {
            return Ok(());
        }
        self.view.writes_under_name_of(id).iter().try_for_each(|other| {
            other.integrity.note_xattr_changed_by_other(name);
            self.set_or_remove_staged_xattr(other.file.file_without_waiting(), name, value)
        })
    }

    /// Copies the owner, mode and ACL that the caller has just changed to all values being written under the node's name.
    pub(super) fn copy_permissions_to_same_named_files(&self, who: Caller, id: NodeId) -> Result<()> {
        // The store does not notice a change of the ACL, so clear its cached read permission here.
        self.store.lifetimes.cache_read_permission(id, None);
        let own = self.view.staged_write_seen_by_caller(who, id);
        let written = self.view.writes_under_name_of(own.as_ref().map_or(id, |own| own.node));
        let Some(from) = (own.is_some() || !written.is_empty())
            .then(|| self.view.file_with_xattrs(who, id))
            .transpose()?
            .flatten()
        else {
            return Ok(());
        };
        let set = SetAttr::guard_of(&os::stat(&*from)?);
        let has_acls = self.store.disk.has_acls();
        let acl = if has_acls {
            os::xattr_get(&*from, STORED_ACCESS_ACL_XATTR, MAX_XATTR_VALUE_BYTES)?
        } else {
            None
        };
        let files = written.iter().map(|other| other.file.file_without_waiting());
        for other in files.filter(|other| !Arc::ptr_eq(other, &from)) {
            attributes::apply(&**other, &set)?;
            has_acls
                .then(|| self.set_or_remove_staged_xattr(other, STORED_ACCESS_ACL_XATTR, acl.as_deref()))
                .transpose()?;
        }
        let Some(at) = own.map(|own| own.target_name()) else { return Ok(()) };
        // A value that replaces the key meanwhile may have inherited the old permissions.
        let mut changed = None;
        while let Some(key) = self.store.child(at.dir, &at.name).filter(|key| changed != Some(*key)) {
            self.set_permissions(key, &set, acl.as_deref())?;
            self.store.attributes.wait_for_publication(key);
            changed = Some(key);
        }
        Ok(())
    }

    /// Sets the owner, mode and ACL of a published value, unless that value is no longer linked under its key.
    fn set_permissions(&self, key: NodeId, set: &SetAttr, acl: Option<&[u8]>) -> Result<()> {
        let shared = self.store.attributes.set_attr(key, set).and_then(|()| match acl {
            Some(acl) => self.store.attributes.lock_record_and_set_xattr(
                key,
                (STORED_ACCESS_ACL_XATTR, acl),
                XattrMode::Set,
            ),
            None if self.store.disk.has_acls() => {
                self.store.attributes.change_record_and_update_usage(key, |file| {
                    os::xattr_remove(file, STORED_ACCESS_ACL_XATTR).map(drop)
                })
            }
            None => Ok(()),
        });
        self.shared.cache.invalidate_attributes(key);
        shared.or_else(|e| if e.kind() == Kind::NotFound { Ok(()) } else { Err(e) })
    }
}
