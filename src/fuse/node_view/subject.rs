//! Which file a caller means by an inode, and the other files that count as the same one.
//!
//! A key and the values staged under its name act as one file, as on ext4. Publishing merges the key's attributes into its
//! value (`store/values/writer/inherit.rs`). Until then, and if the key is evicted first, each file needs its own copy of a
//! change.

use std::fs::File;
use std::sync::Arc;

use super::NodeView;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::WriteState;
use crate::store::NodeId;

/// The extended attribute in which a record stores its access ACL.
pub(crate) const STORED_ACCESS_ACL_XATTR: &str = "user.fencefs.acl";
/// Longest value of an attribute (Linux's own limit).
pub(crate) const MAX_XATTR_VALUE_BYTES: usize = 64 * 1024;

/// What a request about an inode applies to.
pub(crate) enum RequestTargetFile {
    /// The staged value that the inode was created for, or the caller's staged overwrite. It may be published any time.
    Staged(Arc<PendingWrite>),
    /// A file without a key that is open, or that the caller's lookup has just found.
    Unlinked(Arc<File>),
    /// The published value or directory that the store has for the node.
    Key,
}

impl RequestTargetFile {
    /// The open file that the request applies to, or `None` if the store must be asked for it.
    pub(crate) fn into_staged_or_unlinked_file(self) -> Option<Arc<File>> {
        match self {
            RequestTargetFile::Staged(writing) => Some(Arc::clone(writing.file.file_without_waiting())),
            RequestTargetFile::Unlinked(file) => Some(file),
            RequestTargetFile::Key => None,
        }
    }

    /// Changes the extended attribute `name` of this file. Returns `None` if the store must be asked for the file.
    ///
    /// A publication replaces every attribute that is not marked as changed by the writer. So no publication may run
    /// between changing the attribute and marking it.
    pub(crate) fn change_xattr<T>(
        &self,
        name: &str,
        change: impl FnOnce(&File) -> Result<T>,
    ) -> Option<Result<T>> {
        match self {
            RequestTargetFile::Staged(writing) => {
                let changed = writing.change_unless_published(|_| {
                    change(writing.file.file_without_waiting())
                        .inspect(|_| writing.integrity.note_xattr_changed_by_writer(name))
                });
                Some(changed.unwrap_or_else(|| Err(Error::retryable_after_lost_race())))
            }
            RequestTargetFile::Unlinked(file) => Some(change(file)),
            RequestTargetFile::Key => None,
        }
    }
}

impl NodeView {
    /// A node's directory and name, or the last ones that it had.
    pub(crate) fn current_or_last_name(&self, id: NodeId) -> Option<EntryName> {
        self.store.last_parent_and_name(id).ok().map(|(dir, name)| EntryName { dir, name })
    }

    /// The staged write that this caller's requests on inode `id` apply to: its own overwrite, or the inode's new value.
    pub(crate) fn staged_write_seen_by_caller(&self, who: Caller, id: NodeId) -> Option<Arc<PendingWrite>> {
        // A write's state lags behind its publication. Meanwhile the value has its key, and may be overwritten already.
        let is_linked =
            |w: &PendingWrite| w.integrity.is_published() && !self.store.node(w.node).is_unpublished;
        let is_own = |w: &Arc<PendingWrite>| w.is_opener(who) && !is_linked(w);
        let own = self.shared.writes.overwrites_of(id, WriteState::is_staged).into_iter().find(is_own);
        let by_inode =
            || self.shared.opens.open_inode_of(id)?.staged_write().filter(|w| !is_linked(w)).cloned();
        // Search by name too, since the caller's overwrite may have begun on an earlier inode of the same key.
        let by_name =
            || self.writes_under_name_of(id).into_iter().rfind(|w| !w.is_for_new_key() && is_own(w));
        own.or_else(by_inode).or_else(by_name)
    }

    pub(crate) fn target_file_for_caller(&self, who: Caller, id: NodeId) -> RequestTargetFile {
        let unlinked = || match self.shared.opens.open_inode_of(id) {
            _ if self.store.node(id).is_named => None,
            // The mount must never change an attached Mooncake file, even after it has lost its name.
            Some(open) => open.span.is_none().then(|| Arc::clone(open.file.file_without_waiting())),
            None => self.shared.retries.valid_value_kept_open(who, id).map(|kept_open| kept_open.file),
        };
        self.staged_write_seen_by_caller(who, id)
            .map(RequestTargetFile::Staged)
            .or_else(|| unlinked().map(RequestTargetFile::Unlinked))
            .unwrap_or(RequestTargetFile::Key)
    }

    /// The file that the caller's change of an inode applies to. Fails if a removal has taken the staged or unlinked file.
    pub(crate) fn target_file_to_change(&self, who: Caller, id: NodeId) -> Result<RequestTargetFile> {
        let subject = self.target_file_for_caller(who, id);
        match (&subject, self.shared.opens.open_inode_of(id)) {
            (RequestTargetFile::Staged(writing), _) => {
                writing.check_not_cancelled_by_removal().map(|()| subject)
            }
            (_, Some(open)) if !self.store.node(id).is_named => {
                open.check_not_deleted_by_removal().map(|()| subject)
            }
            _ => Ok(subject),
        }
    }

    /// The node that has overwritten `id`. Returns `id` if there is none, or if the caller sees a staged value there.
    pub(crate) fn current_node_after_overwrites(&self, who: Caller, id: NodeId) -> NodeId {
        self.store
            .tree
            .value_that_overwrote(id)
            .filter(|_| self.staged_write_seen_by_caller(who, id).is_none())
            .unwrap_or(id)
    }

    /// The file that holds the attributes of a node's key, for this caller; `None` for a directory without a record.
    pub(crate) fn file_with_xattrs(&self, who: Caller, id: NodeId) -> Result<Option<Arc<File>>> {
        let key = self.current_node_after_overwrites(who, id);
        match self.target_file_for_caller(who, key).into_staged_or_unlinked_file() {
            None if !self.store.node(key).is_implied_directory => {
                match self.store.attributes.open_record_for_attributes(key) {
                    Err(_) if self.current_node_after_overwrites(who, id) != key => {
                        Err(Error::retryable_after_lost_race())
                    }
                    file => Ok(file?.map(Arc::new)),
                }
            }
            own => Ok(own),
        }
    }

    /// The staged writes under a node's name. If the node has lost its name, those under the name of its overwrites.
    pub(crate) fn writes_under_name_of(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let at = match () {
            () if id == self.shared.inodes.mount_root_node() || !self.shared.writes.has_staged() => None,
            () if self.store.node(id).is_named => self.current_or_last_name(id),
            () => self
                .shared
                .writes
                .overwrites_of(id, WriteState::is_staged)
                .first()
                .map(|writing| writing.target_name()),
        };
        at.map(|at| self.shared.writes.staged_under_name(at.dir, &*at.name)).unwrap_or_default()
    }

    /// The staged values that are written through an inode.
    pub(crate) fn staged_writes_through_inode(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut writes =
            self.shared.writes.overwrites_of(id, |write| write.uses_old_values_inode() && write.is_staged());
        writes.extend(self.shared.opens.open_inode_of(id).and_then(|open| open.staged_write().cloned()));
        writes
    }

    /// Whether `e` means that the file `id` has lost its key or expired. Never true for a directory.
    pub(crate) fn is_lost_key_error(&self, id: NodeId, e: &Error) -> bool {
        let is_lost = || !self.store.node(id).is_named || self.store.lifetimes.has_expired(id);
        matches!(e.kind(), Kind::Stale | Kind::NotFound) && is_lost() && !self.store.node(id).is_directory
    }

    /// Fails with EEXIST if a key or a staged write has the name. The writes are checked first, since a publication links
    /// the key before it ends the write.
    pub(crate) fn require_name_free(&self, at: &EntryName) -> Result<()> {
        self.require_name_free_given_writes(&self.shared.writes.staged_under_name(at.dir, &*at.name), at)
    }

    /// Fails with EEXIST if a key has the name, or anything is `written` under it.
    pub(crate) fn require_name_free_given_writes(
        &self,
        written: &[Arc<PendingWrite>],
        at: &EntryName,
    ) -> Result<()> {
        if !written.is_empty() || self.store.child(at.dir, &at.name).is_some() {
            return Err(Error::new(Kind::Exists, "the key exists, or somebody is writing it"));
        }
        Ok(())
    }
}
