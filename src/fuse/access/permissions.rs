//! Permissions that the kernel has not checked, and the permissions of new files.
//!
//! ACLs are kept as attributes of the record, since a directory's record is a file and cannot hold a default ACL.

use std::fs::File;
use std::sync::Arc;

use fuser::{FileAttr, FileType};

use super::AccessControl;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::{MAX_XATTR_VALUE_BYTES, STORED_ACCESS_ACL_XATTR};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::os::access::{Credentials, Guard};
use crate::os::acl::Acl;
use crate::os::{self, XattrMode};
use crate::store::{NodeId, Owner, ROOT, Staged};

/// The attribute of a directory's record that keeps its default ACL.
pub(crate) const STORED_DEFAULT_ACL_XATTR: &str = "user.fencefs.dacl";

/// The mode and umask with which a caller creates a file or directory.
#[derive(Clone, Copy)]
pub(crate) struct ModeAndUmask {
    pub(crate) mode: u32,
    pub(crate) umask: u32,
}

impl ModeAndUmask {
    pub(crate) fn new(mode: fuser::Mode, umask: fuser::Mode) -> ModeAndUmask {
        ModeAndUmask { mode: mode.bits().into(), umask: umask.bits().into() }
    }
}

/// The owner, mode and ACLs of a new file or directory.
pub(crate) struct NewNodePermissions {
    pub(crate) owner: Owner,
    access: Option<Acl>,
    default: Option<Acl>,
    /// The parent directory's set-group-id bit.
    inherited_bits: u32,
}

impl NewNodePermissions {
    /// Calls `stage` to stage a new value with this owner, and then gives that value its ACL.
    pub(crate) fn stage_value_with_acl(&self, stage: impl FnOnce(Owner) -> Result<Staged>) -> Result<Staged> {
        let staged = stage(self.owner)?;
        write_acl(staged.file(), STORED_ACCESS_ACL_XATTR, self.access.as_ref()).map(|()| staged)
    }
}

pub(crate) fn read_acl(file: &File, name: &str) -> Result<Option<Acl>> {
    os::xattr_get(file, name, MAX_XATTR_VALUE_BYTES)?.map(|value| Acl::parse(&value)).transpose()
}

pub(crate) fn write_acl(file: &File, name: &str, acl: Option<&Acl>) -> Result<()> {
    acl.map_or(Ok(()), |acl| os::xattr_set(file, name, &acl.encode(), XattrMode::Set))
}

/// Collects a node's owner, mode and ACL for a permission check, from the attributes that the kernel is shown.
pub(crate) fn permission_check_inputs<'a>(attr: &FileAttr, acl: Option<&'a Acl>) -> Guard<'a> {
    let kind = if attr.kind == FileType::Directory { libc::S_IFDIR } else { libc::S_IFREG };
    Guard { mode: kind | u32::from(attr.perm), uid: attr.uid, gid: attr.gid, acl }
}

/// Fails with EACCES unless `who` has the permissions that it `wants` on a node with these attributes and this ACL.
pub(crate) fn require_permissions(
    who: &Credentials,
    wants: u32,
    attr: &FileAttr,
    acl: Option<Acl>,
) -> Result<()> {
    if who.may(wants, permission_check_inputs(attr, acl.as_ref())) {
        return Ok(());
    }
    Err(Error::new(Kind::AccessDenied, "the file's permissions do not allow this access"))
}

impl AccessControl {
    /// The owner, mode and ACLs of a node that the caller creates in `dir`. A default ACL on `dir` replaces the umask.
    pub(crate) fn permissions_for_new_node(
        &self,
        who: Caller,
        dir: NodeId,
        ModeAndUmask { mode, umask }: ModeAndUmask,
    ) -> Result<NewNodePermissions> {
        let dir = self.store.tree.access_controlling_directory(dir);
        let gone = || Error::new(Kind::NotFound, "no such directory any more");
        let above = self.store.tree.attr(dir)?.ok_or_else(gone)?.attr;
        let inherited_bits = above.mode & libc::S_ISGID;
        let default = self.stored_acl(who, dir, STORED_DEFAULT_ACL_XATTR)?;
        // Programs ask for modes such as 0777 and 0755 by habit, so a mode that admits everybody opens no new tenant.
        let umask = if dir == ROOT && mode & 0o007 != 0 { umask | 0o077 } else { umask };
        let (access, mode) =
            default.as_ref().map_or((None, mode & !umask), |default| Acl::inherit(default, mode & 0o7777));
        let gid = if inherited_bits == 0 { who.gid } else { above.gid };
        let owner = Owner { mode: mode & 0o7777, uid: who.uid, gid };
        Ok(NewNodePermissions { owner, access, default, inherited_bits })
    }

    fn stored_acl(&self, who: Caller, id: NodeId, name: &str) -> Result<Option<Acl>> {
        let file = if self.store.disk.has_acls() { self.view.file_with_xattrs(who, id)? } else { None };
        file.map_or(Ok(None), |file| read_acl(&file, name))
    }

    /// The access ACL of a node. `None` if its mode alone decides who may use it.
    pub(crate) fn access_acl(&self, who: Caller, id: NodeId) -> Result<Option<Acl>> {
        self.stored_acl(who, id, STORED_ACCESS_ACL_XATTR)
    }

    /// Checks that the sticky bit of `dir` lets the caller remove a file of `owner`, where the kernel cannot check.
    pub(crate) fn check_sticky(&self, who: Caller, dir: NodeId, owner: u32) -> Result<()> {
        if who
            .credentials()
            .may_take(permission_check_inputs(&self.view.attr_of(dir, who)?.attr, None), owner)
        {
            return Ok(());
        }
        Err(Error::new(Kind::NotPermitted, "the directory is sticky, and the file belongs to another user"))
    }

    /// Applies the sticky bit of `dir` to staged files, whose owner the kernel may not know.
    pub(crate) fn check_sticky_for_staged_files(
        &self,
        who: Caller,
        dir: NodeId,
        staged: &[Arc<PendingWrite>],
    ) -> Result<()> {
        let Some(foreign) = staged.iter().find(|writing| !writing.is_opener(who)) else { return Ok(()) };
        self.check_sticky(who, dir, self.view.attr_of_pending_write(foreign.node, foreign)?.attr.uid)
    }

    /// Checks that the caller may open `value` with `flags`, since the kernel's own check, if any, was of another value.
    pub(crate) fn check_open_permission(
        &self,
        who: Caller,
        id: NodeId,
        value: &File,
        flags: OpenFileFlags,
    ) -> Result<()> {
        self.check_permission_with_attr(
            &who.credentials(),
            id,
            value,
            os::stat(value)?,
            flags.needed_permissions(),
        )
    }

    /// Like `check_open_permission`, when the caller's credentials and the attributes of `value` are known already.
    pub(crate) fn check_permission_with_attr(
        &self,
        who: &Credentials,
        id: NodeId,
        value: &File,
        attr: os::Attr,
        wants: u32,
    ) -> Result<()> {
        let attr = self.view.named_value_attr(id, attr);
        let acl = if self.store.disk.has_acls() { read_acl(value, STORED_ACCESS_ACL_XATTR)? } else { None };
        require_permissions(who, wants, &attr, acl)
    }

    pub(crate) fn make_dir(&self, new: &NewNodePermissions, tid: u32, at: &EntryName) -> Result<NodeId> {
        let mode = new.owner.mode | new.inherited_bits;
        let owner = Owner { mode: mode | self.extra_mode_bits_for_new_directory(at.dir, mode)?, ..new.owner };
        let id = self.store.namespace.make_dir_for_client_thread(tid, at.dir, &at.name, owner)?;
        step!("mkdir.unnoted");
        if new.default.is_some() {
            let access = new.access.clone().map(|acl| acl.with_mode(owner.mode));
            self.store.attributes.change_record_and_update_usage(id, |file| {
                write_acl(file, STORED_ACCESS_ACL_XATTR, access.as_ref())?;
                write_acl(file, STORED_DEFAULT_ACL_XATTR, new.default.as_ref())
            })?;
        }
        Ok(id)
    }
}
