//! Which file a caller means by an inode, and the other files that count as the same one.
//!
//! A key and the values that are staged under its name act as one file, as on ext4. A publication merges the key's attributes into its
//! value (`store/writing/inherit.rs`). Until then, and if the key is evicted first, each file needs its own copy of a change.

use std::fs::File;
use std::sync::Arc;

use super::NodeView;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::Write;
use crate::store::NodeId;

/// The extended attribute in which a record stores its access ACL.
pub(crate) const KEPT_ACCESS: &str = "user.fencefs.acl";
/// Longest value of an attribute (Linux's own limit).
pub(crate) const MAX_VALUE_BYTES: usize = 64 * 1024;

/// What a request about an inode applies to.
pub(crate) enum Subject {
    /// The value that created the inode, or the caller's overwrite of it. It may be published at any moment.
    Staged(Arc<PendingWrite>),
    /// A file without a key that is open, or that the caller's lookup has just found.
    Unlinked(Arc<File>),
    /// The published value or directory that the store has for the node.
    Key,
}

impl Subject {
    /// The subject's file, or `None` if the store must be asked for it.
    pub(crate) fn file(self) -> Option<Arc<File>> {
        match self {
            Subject::Staged(writing) => Some(Arc::clone(writing.file.ignoring_data())),
            Subject::Unlinked(file) => Some(file),
            Subject::Key => None,
        }
    }

    /// Changes the attribute `name` of the subject's file. Returns `None` if the store must be asked for that file.
    ///
    /// A publication replaces the attributes that are not marked as the writer's own. So none may run between
    /// the change and the mark.
    pub(crate) fn change_attribute<T>(
        &self,
        name: &str,
        change: impl FnOnce(&File) -> Result<T>,
    ) -> Option<Result<T>> {
        match self {
            Subject::Staged(writing) => {
                let changed = writing.unless_published(|_| {
                    change(writing.file.ignoring_data())
                        .inspect(|_| writing.integrity.set_own_attribute(name, true))
                });
                Some(changed.unwrap_or_else(|| Err(Error::raced())))
            }
            Subject::Unlinked(file) => Some(change(file)),
            Subject::Key => None,
        }
    }
}

impl NodeView {
    /// A node's directory and name, or the last ones that it had.
    pub(crate) fn last_name(&self, id: NodeId) -> Option<EntryName> {
        self.records.last_place(id).ok().map(|(dir, name)| EntryName { dir, name })
    }

    /// The staged value that the caller means by an inode.
    pub(crate) fn unpublished(&self, who: Caller, id: NodeId) -> Option<Arc<PendingWrite>> {
        // A write's state lags behind its publication. Meanwhile the value has its key, and may be overwritten already.
        let is_linked = |w: &PendingWrite| w.integrity.is_published() && !self.tree.is_pending(w.node);
        let is_own = |w: &Arc<PendingWrite>| w.is_opener(who) && !is_linked(w);
        let own = self.writes.overwrites(id, Write::is_staged).into_iter().find(is_own);
        let by_inode = || self.opens.node(id)?.staged_write().filter(|w| !is_linked(w)).cloned();
        // The caller's overwrite may be of an earlier value of the key.
        let by_name = || self.writes_under_name_of(id).into_iter().rfind(|w| !w.is_created() && is_own(w));
        own.or_else(by_inode).or_else(by_name)
    }

    pub(crate) fn subject(&self, who: Caller, id: NodeId) -> Subject {
        let unlinked = || match self.opens.node(id) {
            _ if self.tree.is_named(id) => None,
            // The mount must never change an attached file, even after it has lost its name.
            Some(open) => open.span.is_none().then(|| Arc::clone(open.file.ignoring_data())),
            None => self.retries.found(who, id).map(|kept_open| kept_open.file),
        };
        self.unpublished(who, id)
            .map(Subject::Staged)
            .or_else(|| unlinked().map(Subject::Unlinked))
            .unwrap_or(Subject::Key)
    }

    /// The subject of a change. Fails if a removal has taken the staged or unlinked file.
    pub(crate) fn subject_to_change(&self, who: Caller, id: NodeId) -> Result<Subject> {
        let subject = self.subject(who, id);
        match (&subject, self.opens.node(id)) {
            (Subject::Staged(writing), _) => writing.admitted().map(|()| subject),
            (_, Some(open)) if !self.tree.is_named(id) => open.admitted().map(|()| subject),
            _ => Ok(subject),
        }
    }

    /// The node that has overwritten `id`, unless the caller means a staged value by `id`. Otherwise `id` itself.
    pub(crate) fn key_of(&self, who: Caller, id: NodeId) -> NodeId {
        self.tree.overwritten_by(id).filter(|_| self.unpublished(who, id).is_none()).unwrap_or(id)
    }

    /// The file that holds the attributes of a node's key, for this caller; `None` for a directory without a record.
    pub(crate) fn attributes(&self, who: Caller, id: NodeId) -> Result<Option<Arc<File>>> {
        let key = self.key_of(who, id);
        match self.subject(who, key).file() {
            None if !self.records.is_implied(key) => match self.attributes.attribute_file(key) {
                Err(_) if self.key_of(who, id) != key => Err(Error::raced()),
                file => Ok(file?.map(Arc::new)),
            },
            own => Ok(own),
        }
    }

    /// The staged writes under a node's name. If the node has lost its name, those under the name of its overwrites.
    pub(crate) fn writes_under_name_of(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let at = match () {
            () if id == self.inodes.top() || !self.writes.has_staged() => None,
            () if self.tree.is_named(id) => self.last_name(id),
            () => self.writes.overwrites(id, Write::is_staged).first().map(|writing| writing.place()),
        };
        at.map(|at| self.writes.at(at.dir, &*at.name)).unwrap_or_default()
    }

    /// The staged values that are written through an inode.
    pub(crate) fn writes_on(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut writes = self.writes.overwrites(id, |write| write.shares_inode() && write.is_staged());
        writes.extend(self.opens.node(id).and_then(|open| open.staged_write().cloned()));
        writes
    }

    /// Whether `e` means that the file `id` has lost its key or expired. Never true for a directory.
    pub(crate) fn has_lost_key(&self, id: NodeId, e: &Error) -> bool {
        let is_lost = || !self.tree.is_named(id) || self.lifetimes.has_expired(id);
        matches!(e.kind(), Kind::Stale | Kind::NotFound) && is_lost() && !self.records.is_directory(id)
    }

    /// Fails with EEXIST if a key or a staged write has the name. The writes are checked first, since a publication links
    /// the key before it ends the write.
    pub(crate) fn refuse_taken(&self, at: &EntryName) -> Result<()> {
        self.refuse_if_exists(&self.writes.at(at.dir, &*at.name), at)
    }

    /// Fails with EEXIST if a key has the name, or anything is `written` under it.
    pub(crate) fn refuse_if_exists(&self, written: &[Arc<PendingWrite>], at: &EntryName) -> Result<()> {
        if !written.is_empty() || self.records.child(at.dir, &at.name).is_some() {
            return Err(Error::new(Kind::Exists, "the key exists, or somebody is writing it"));
        }
        Ok(())
    }
}
