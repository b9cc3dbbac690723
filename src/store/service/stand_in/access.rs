//! Checks the real store's permissions for a user who has worked in the stand-in, the temporary fallback store.

use super::StandInTransfer;
use crate::error::Result;
use crate::os;
use crate::os::access::{Credentials, Guard, SEARCH, WRITE};
use crate::os::acl::Acl;
use crate::store::base::index::{DirAttr, NodeId, ROOT};
use crate::store::removal::kept_directories::ACCESS_ACL_XATTR;

/// A user and its groups, with the IDs that the store's files use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UserAndGroups {
    pub(crate) uid: u32,
    pub(crate) groups: Vec<u32>,
}

impl UserAndGroups {
    /// A user who owns nothing and is in no group, so that only the permissions for "others" apply.
    pub(crate) const UNRELATED_USER: UserAndGroups = UserAndGroups { uid: u32::MAX, groups: Vec::new() };

    pub(crate) fn of(who: &Credentials) -> UserAndGroups {
        UserAndGroups { uid: who.uid_after_idmapping(), groups: who.gids_after_idmapping() }
    }
}

impl StandInTransfer {
    /// Like `Records::child`, but also finds what a pending removal hides. The removal may bring a directory back.
    pub(crate) fn child_even_if_hidden(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.base.index.lock().child(parent, name)
    }

    /// Whether a user may look names up in a directory. Its owner always may, since the owner could chmod it.
    pub(crate) fn may_search(&self, user: &UserAndGroups, dir: NodeId) -> bool {
        self.is_owner(user, dir) || self.has_permission_bits(user, dir, SEARCH)
    }

    /// Whether a user may make a name in a directory.
    pub(in crate::store) fn may_create(&self, user: &UserAndGroups, dir: NodeId) -> bool {
        let mut path =
            std::iter::successors(Some(dir), |id| self.tree.parent(*id).ok()).take_while(|id| *id != ROOT);
        // A user's volume may be a bind mount of a directory whose parents are closed to that user.
        let is_in_reach =
            self.is_owner(user, dir) || path.all(|id| self.has_permission_bits(user, id, SEARCH));
        user.uid == 0 || is_in_reach && self.has_permission_bits(user, dir, WRITE)
    }

    fn is_owner(&self, user: &UserAndGroups, dir: NodeId) -> bool {
        self.base.index.lock().dir(dir).is_ok_and(|dir| dir.attr.uid == user.uid)
    }

    fn has_permission_bits(&self, user: &UserAndGroups, id: NodeId, wants: u32) -> bool {
        let Ok(DirAttr { mode, uid, gid, .. }) = self.base.index.lock().dir(id).map(|dir| dir.attr) else {
            return false;
        };
        let Ok(acl) = self.access_acl(id) else { return false };
        Credentials::with_groups(user.uid, &user.groups)
            .may(wants, Guard { mode, uid, gid, acl: acl.as_ref() })
    }

    fn access_acl(&self, id: NodeId) -> Result<Option<Acl>> {
        let file = if self.base.disk.has_acls() && !self.base.node(id).is_implied_directory {
            self.attributes.open_record_for_attributes(id)?
        } else {
            None
        };
        let Some(file) = file else { return Ok(None) };
        os::xattr_get(&file, ACCESS_ACL_XATTR, 1 << 16)?.map(|value| Acl::parse(&value)).transpose()
    }
}
