//! Pathless keys: those that no path can name, such as `a//b`, `../a`, or the value `a` beside the value
//! `a/b`. They come from imports, and are reached through `by-key`. Two exported names call them *pathless*.
//!
//! Each tenant has a separate directory for its pathless keys, in which an entry's name is the whole key. So a pathless
//! key works like any other entry. INVARIANT: a key has at most one node. If the directory or value that blocked a key's
//! path goes away, the key stays in the separate directory until the next start, but look-ups by path find it too.
//!
//! A start creates all directories before any value, so the order of the scan does not decide which keys are pathless.

use super::{DirAttr, Directory, Index, NodeId, NodeState, ROOT};
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::key::{Key, RecordKind};

impl Index {
    /// Creates a new tenant's directory for the keys that no path can name. Its parent is the root, so an entry's key is
    /// just its name.
    pub(in crate::store) fn add_pathless_dir(
        &mut self,
        number: TenantNumber,
        attr: DirAttr,
    ) -> Result<NodeId> {
        let dir = Directory::implied(attr);
        let id = self.add_pending(ROOT, b"", number, RecordKind::Directory, Some(dir));
        self.get_mut(id)?.state = NodeState::Linked;
        Ok(id)
    }

    /// Drops the directory that holds the keys which no path can name, of a tenant that is being deleted.
    pub(in crate::store) fn drop_pathless_dir(&mut self, number: TenantNumber) {
        let id = self.tenants[number.index()].pathless;
        if let Ok(node) = self.get_mut(id) {
            node.state = NodeState::Pending;
            self.abandon(id);
        }
    }

    /// Returns whether `slot` is a tenant's directory for the keys that no path can name.
    pub(in crate::store) fn is_pathless_dir(&self, slot: crate::store::base::policy::Slot) -> bool {
        let tenant = self.tenants.get(self.at(slot).tenant.index());
        tenant.is_some_and(|t| t.pathless == self.id_of(slot))
    }

    /// Whether a tenant has no key and no directory.
    pub(in crate::store) fn is_tenant_empty(&self, number: TenantNumber) -> bool {
        let tenant = &self.tenants[number.index()];
        [tenant.node, tenant.pathless].iter().all(|id| self.dir(*id).is_ok_and(|d| d.children.is_empty()))
    }

    /// Looks for the key of `name` in `parent` in the other place where its node can be. A key's node is either at its path
    /// or in the tenant's flat directory for keys that no path can name. So for an ordinary `parent` this searches the flat
    /// directory, and if `parent` is the flat directory it follows the key's path.
    pub(super) fn find_key_in_alternate_location(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        let number = self.linked(parent).ok()?.tenant;
        let pathless_dir = self.tenants.get(number.index())?.pathless;
        if parent == pathless_dir {
            let (at, name) = self.parent_and_name_for_key(number, &Key::new(name).ok()?).ok()?;
            return if at == pathless_dir { None } else { self.entry(at.slot(), &name) };
        }
        if self.dir(pathless_dir).ok()?.children.is_empty() {
            return None;
        }
        let mut key = Vec::from(self.key_of(parent.slot()).ok()?.as_bytes());
        if !key.is_empty() {
            key.push(b'/');
        }
        key.extend_from_slice(name);
        self.entry(pathless_dir.slot(), &key)
    }

    /// Returns the directory and name under which the value of `key` is, or would be, linked.
    pub(in crate::store) fn parent_and_name_for_key(
        &self,
        number: TenantNumber,
        key: &Key,
    ) -> Result<(NodeId, Box<[u8]>)> {
        let tenant = &self.tenants[number.index()];
        let pathless_dir = (tenant.pathless, Box::from(key.as_bytes()));
        if self.entry(tenant.pathless.slot(), key.as_bytes()).is_some() {
            return Ok(pathless_dir);
        }
        let Some(path) = key.path() else { return Ok(pathless_dir) };
        let mut at = tenant.node;
        let mut parts = path.peekable();
        while let Some(part) = parts.next() {
            let found = self.entry(at.slot(), part);
            let is_last = parts.peek().is_none();
            match (found, found.is_some_and(|id| self.at(id.slot()).dir.is_some())) {
                (Some(id), true) if !is_last => at = id,
                (_, false) if is_last => return Ok((at, part.into())),
                (None, _) => {
                    return Err(Error::new(Kind::NotFound, format!("the directory of {key} does not exist")));
                }
                // No path can name the key, because a directory has the value's name, or a value has a parent's name.
                _ => break,
            }
        }
        Ok(pathless_dir)
    }
}
