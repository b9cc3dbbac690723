//! The directory `by-key`, which has a tenant's keys under percent-encoded names, even keys that no path can name.
//!
//! An entry here is a second name of an ordinary node. The kernel may not cache it, so deleting a key invalidates only the
//! ordinary name. Creating or unlinking a key here also invalidates its ordinary path, if it has one. The request never
//! waits for that invalidation: it holds the kernel's lock on `by-key`, and a rename between the two directories may hold
//! the lock of the other directory.
//!
//! A key that had no usable path because of a conflict stays listed in `by-key`, and not in its own directory, until it is
//! replaced or the store restarts. Its ordinary path works as soon as the conflict is gone.
//!
//! # Keys by name (docs/reference/files.md)
//!
//! A key has no usable path if it has a NUL or a component that is empty, `.` or `..`, or if its first
//! component is `.fencefs`.
//! Nor has a key that is also a directory of other keys, or that lies below a file.
//!
//! In [the directory `by-key`](../semantics.md#keys-by-name), the unreserved bytes of RFC 3986 stand for themselves, and all
//! others are written as `%XX`.
//! The keys `.` and `..` are `%2E` and `%2E%2E`, and the empty key is `%`.
//! Any other spelling gives ENOENT.
//!
//! - open, create, unlink, stat, extended attributes and pins work there, but mkdir, mknod, symlink
//!   and link fail with EPERM.
//! - If the key has an ordinary path, a create needs that path's directory, and a rename fails with EXDEV.
//! - The permissions of the directories on the ordinary path apply.
//!   If one of them has an ACL, only its owner and root get access.
//! - Programs cannot reach a key whose encoded name exceeds 4,095 bytes, or 1,024 before Linux 6.15.
//!   Listings omit names of more than 3,944 bytes.

use std::borrow::Cow;

use fuser::{FileAttr, FileType};

use super::AccessControl;
use super::entry::{ParentInodeAndName, ResolvedEntryName};
use super::permissions::require_permissions;
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::reply::{self, AttrWithTtl};
use crate::fuse::writes::EntryName;
use crate::key::Key;
use crate::os::Attr;
use crate::os::access::{SEARCH, WRITE};
use crate::percent;
use crate::store::NodeId;

/// The longest name that is listed. With its attributes it still fits the kernel's smallest readdir buffer, one page. A
/// longer name would end the listing.
const MAX_LISTED_NAME_BYTES: usize = 3944;

/// The percent-encoded name under which `by-key` lists a key, unless that name is too long.
pub(crate) fn encoded_name_if_listable(key: &[u8]) -> Option<Cow<'_, [u8]>> {
    Some(percent::encode_as_file_name(key).into_bytes())
        .filter(|name| name.len() <= MAX_LISTED_NAME_BYTES)
        .map(Cow::Owned)
}

fn no_such_key_error() -> Error {
    Error::new(Kind::NotFound, "no key has this name")
}

impl AccessControl {
    /// Resolves the name that a request changes. Fails with [`Kind::NotPermitted`] for `.fencefs` and the files in it.
    pub(crate) fn resolve_name_to_change(
        &self,
        who: Caller,
        name: &ParentInodeAndName,
    ) -> Result<ResolvedEntryName> {
        Ok(match self.shared.inodes.classify_number(name.parent) {
            NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory() => ResolvedEntryName {
                at: self.resolve_by_key_name(who, v, &name.name, SEARCH | WRITE)?,
                by_key: true,
            },
            _ => ResolvedEntryName { at: self.resolve_name_refusing_by_key(name)?, by_key: false },
        })
    }

    /// Resolves the name that a request changes, for changes that are not permitted in the `by-key` directory.
    pub(crate) fn resolve_name_refusing_by_key(
        &self,
        ParentInodeAndName { parent, name }: &ParentInodeAndName,
    ) -> Result<EntryName> {
        let dir = self.shared.inodes.node(*parent)?;
        self.shared.inodes.refuse_reserved_name(dir, name).map(|()| EntryName::new(dir, &**name))
    }

    /// The entry that a name below `by-key` stands for, if the caller has the permissions that it `wants` on its directory.
    pub(crate) fn resolve_by_key_name(
        &self,
        who: Caller,
        v: VirtualIno,
        name: &[u8],
        wants: u32,
    ) -> Result<EntryName> {
        let tenant = self.tenant_of_virtual_inode(v)?.ok_or_else(no_such_key_error)?;
        let key = Key::new(percent::decode_file_name(name).ok_or_else(no_such_key_error)?)?;
        let (dir, name) = self.store.tree.parent_and_name_of_key(&tenant, &key)?;
        if key.as_bytes().is_empty() && self.store.child(dir, &name).is_none() {
            // Only an import can create the empty key. Without that key, the name `%` is a mistake.
            return Err(no_such_key_error());
        }
        self.check_directory_and_ancestors(who, dir, wants).map(|()| EntryName::new(dir, name))
    }

    /// Checks that the caller has the permissions `wants` on `dir`, and may search the directories above it, since the
    /// kernel has not walked through them. The kernel did check the tenant's directory, whose mode `by-key` has.
    pub(super) fn check_directory_and_ancestors(&self, who: Caller, dir: NodeId, wants: u32) -> Result<()> {
        let mut at = self.store.tree.access_controlling_directory(dir);
        let mut wants = wants;
        if self.store.node(at).is_tenant_dir {
            return Ok(());
        }
        let credentials = who.credentials();
        while !self.store.node(at).is_tenant_dir {
            require_permissions(
                &credentials,
                wants,
                &self.view.attr_of(at, who)?.attr,
                self.access_acl(who, at)?,
            )?;
            (at, wants) = (self.store.tree.parent(at)?, SEARCH);
        }
        Ok(())
    }

    /// Refuses to rename a key through `by-key` if it has an ordinary path, whose cached entry would become wrong.
    pub(crate) fn check_rename_through_by_key(
        &self,
        from: &ResolvedEntryName,
        to: &ResolvedEntryName,
    ) -> Result<()> {
        let has_path = |it: &ResolvedEntryName| {
            it.by_key && self.store.tree.access_controlling_directory(it.at.dir) == it.at.dir
        };
        let is_dir = |it: &ResolvedEntryName| {
            self.store.child(it.at.dir, &it.at.name).is_some_and(|id| self.store.node(id).is_directory)
        };
        if has_path(from) || has_path(to) {
            return Err(Error::new(
                Kind::CrossTenant,
                "a key that has a path must be renamed by that path, not through by-key",
            ));
        }
        if (from.by_key || to.by_key) && (is_dir(from) || is_dir(to)) {
            return Err(Error::new(Kind::NotPermitted, "by-key can hold only values and symbolic links"));
        }
        Ok(())
    }

    /// The attributes of `by-key`, which has the owner and mode of the tenant's directory.
    pub(crate) fn by_key_attr(&self, v: VirtualIno) -> FileAttr {
        let above = self.tenant_of_virtual_inode(v).and_then(|tenant| {
            let tenant = tenant.ok_or_else(no_such_key_error)?;
            self.view.attr_of(self.store.tree.tenant_node(&tenant)?, Caller::new(0, 0, 0))
        });
        let (perm, uid, gid) = above.map_or((0, 0, 0), |AttrWithTtl { attr: a, .. }| (a.perm, a.uid, a.gid));
        let attr = Attr { mode: perm.into(), uid, gid, ..Attr::default() };
        // The `by-key` directory's mtime is always now, so the kernel never reuses a cached listing of it.
        reply::attr_with_current_times(self.shared.inodes.virtual_ino(v), FileType::Directory, attr)
    }

    /// The node of the internal directory that holds those keys of the tenant that no path can name.
    pub(crate) fn directory_of_keys_without_path(&self, v: VirtualIno) -> Result<NodeId> {
        self.store.tree.pathless_dir(&self.tenant_of_virtual_inode(v)?.ok_or_else(no_such_key_error)?)
    }
}
