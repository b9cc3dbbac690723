//! Keeps the journal's list of open inodes current, so that their file locks hold under the next daemon.

use super::ValuePublisher;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::takeover::backings::RegisteredBackingFile;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::state::WriteState;
use crate::os;

/// Whether a file has yet to get the name under which other programs could lock it.
fn awaits_its_name(write: &WriteState) -> bool {
    write.is_unnamed() || write.is_temporary && write.is_staged()
}

impl ValuePublisher {
    /// Lists an inode at its first open.
    pub(super) fn journal_opened_inode(&self, open: &OpenInode) {
        if self.shared.inodes.has_journal()
            && !open.writing.as_ref().is_some_and(|writing| writing.state(awaits_its_name))
            && let Ok((dir, name)) = self.store.last_parent_and_name(open.node)
        {
            self.journal_inode_under_name(open, &EntryName { dir, name });
        }
    }

    fn journal_inode_under_name(&self, open: &OpenInode, at: &EntryName) {
        let mut journaled = open.uses.journaled.lock();
        if let Some(file) = &*journaled {
            *journaled = Some(self.shared.inodes.journal_renamed_open_file(file, at));
        } else if open.span.is_none()
            && let Ok(attr) = os::stat(&**open.file.file_without_waiting())
            && attr.named
        {
            let backing_id = open.backing.as_ref().map(RegisteredBackingFile::number);
            *journaled = Some(self.shared.inodes.journal_open_file(
                open.node,
                at,
                &attr,
                open.tenant_epoch.epoch,
                backing_id,
            ));
        }
    }

    /// Lists the open inodes that a rename has brought to a name.
    pub(crate) fn journal_inodes_renamed_to(&self, at: &EntryName) {
        let written = self.shared.writes.staged_under_name(at.dir, &*at.name);
        let nodes = written.iter().map(|writing| writing.node).chain(self.store.child(at.dir, &at.name));
        for open in nodes.filter_map(|id| self.count_inode_open(id, None).ok()) {
            // The daemon keeps a closed temporary file open until its rename.
            let is_closed = open.writing.as_ref().is_some_and(|writing| !writing.state(WriteState::is_open));
            if self.shared.inodes.has_journal() && (!is_closed || open.has_readers()) {
                self.journal_inode_under_name(&open, at);
            }
        }
    }

    /// Takes an inode off the list, at its last close or when an unlink or a rename has taken its name.
    pub(crate) fn journal_inode_gone(&self, open: &OpenInode) {
        let journaled = open.uses.journaled.lock().take();
        if journaled.is_some_and(|file| !self.shared.inodes.journal_closed_file(&file)) {
            open.backing.iter().for_each(RegisteredBackingFile::leave_to_next_daemon);
        }
    }
}
