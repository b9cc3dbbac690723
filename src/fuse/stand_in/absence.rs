//! The stand-in's rule for names: what a program is told is absent, the store drops before it serves again.

use super::{RequestTarget, StandInRequestFilter};
use crate::control::stand_in::{RequestKind, RequestTargetKind};
use crate::error::{Error, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::key::Key;
use crate::percent;
use crate::store::service::stand_in::absent::Absence;
use crate::store::{NodeId, ROOT};

/// What an answer tells a program.
pub(super) struct Claim {
    /// A node of the tenant.
    dir: NodeId,
    keys: Vec<Key>,
    absence: Absence,
}

impl StandInRequestFilter {
    /// What a request other than a lookup tells its caller, if it is served.
    pub(super) fn claim_of_request(
        &self,
        asked: RequestKind<'_>,
        about: RequestTarget<'_>,
        subject: RequestTargetKind,
    ) -> Option<Claim> {
        use RequestKind::{Readdir, Rename, Rmdir, Unlink};
        use RequestTargetKind::{Directory, Unseen};
        let name = match about {
            RequestTarget::Name(name) | RequestTarget::NewName(name, _) => name,
            RequestTarget::Inode(ino) if matches!(asked, Readdir) && subject == Directory => {
                let dir = self.directory_of_keys(ino)?;
                let key = self.store.stand_in.key_below(dir, b"").ok()?;
                return Some(Claim { dir, keys: vec![key], absence: Absence::Listed });
            }
            RequestTarget::Inode(_) => return None,
        };
        match (asked, subject) {
            (Unlink | Rmdir, Unseen) | (Rmdir | Rename, Directory) => {
                self.claim_below(name, &[Vec::new()], Absence::Deleted)
            }
            _ => None,
        }
    }

    /// The claim about each of `paths` below a name. An empty path stands for the name itself.
    pub(super) fn claim_below(
        &self,
        name: &ParentInodeAndName,
        paths: &[Vec<u8>],
        absence: Absence,
    ) -> Option<Claim> {
        let dir = self.directory_of_keys(name.parent)?;
        let first = match self.shared.inodes.classify_number(name.parent) {
            NodeOrVirtualInode::Node(_) => name.name.to_vec(),
            NodeOrVirtualInode::Virtual(_) => percent::decode_file_name(&name.name)?,
        };
        let key_of = |path: &Vec<u8>| self.store.stand_in.key_below(dir, &[&first[..], path].concat()).ok();
        Some(Claim { dir, keys: paths.iter().filter_map(key_of).collect(), absence })
    }

    /// The directory at which the keys in `ino` begin. For `by-key`, that is the tenant's.
    fn directory_of_keys(&self, ino: fuser::INodeNo) -> Option<NodeId> {
        match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(dir) => Some(dir).filter(|dir| *dir != ROOT),
            NodeOrVirtualInode::Virtual(_) => self.store.tree.tenant_node(&self.tenant_at(ino)?).ok(),
        }
    }

    /// Whether the store would not drop all that a claim is about. A disk error counts as a yes.
    pub(super) fn store_contradicts(&self, claim: &Claim) -> bool {
        let keeps =
            |key| self.store.stand_in.store_keeps(claim.dir, key).unwrap_or_else(|e: Error| e.is_of_disk());
        claim.keys.iter().any(keeps)
    }

    /// Makes a claim hold beyond the mount's end, where that is possible. This syncs a file.
    pub(super) fn make_durable(&self, claim: &Claim) -> Result<()> {
        claim.keys.iter().try_for_each(|key| self.store.stand_in.supersede_stored_value(claim.dir, key))
    }

    pub(super) fn note(&self, claim: &Claim) -> Result<()> {
        claim.keys.iter().try_for_each(|key| self.store.stand_in.note_absent(claim.dir, key, claim.absence))
    }
}
