//! The journal's lines about open files. The next daemon keeps their inodes, since the kernel keeps file locks by inode.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;

use super::InodeNumberMap;
use super::lines::{InodeJournalLine, JournalParentAndName, OpenFileLine};
use crate::fuse::writes::EntryName;
use crate::key::Epoch;
use crate::os::Attr;
use crate::percent::decode;
use crate::store::{NodeId, Owner};

/// The open files that the journal lists, by inode number. The closes of an inode's earlier opens may still be running, so
/// each line is ended only through the [`JournaledOpenFile`] that was returned for it.
pub(super) type OpenFileLines = BTreeMap<u64, Arc<OpenFileLine>>;

/// An open file that the journal lists.
#[derive(Debug)]
pub(crate) struct JournaledOpenFile(Arc<OpenFileLine>);

impl JournaledOpenFile {
    pub(in crate::fuse) fn number(&self) -> u64 {
        self.0.number
    }

    /// The ID of the inode's passthrough file.
    pub(in crate::fuse) fn backing_id(&self) -> Option<u32> {
        Some(self.0.backing_id).filter(|id| *id != 0)
    }

    /// Whether the inode was opened on the store's file with these attributes.
    pub(in crate::fuse) fn is_file(&self, attr: &Attr) -> bool {
        self.0.file == (attr.dev, attr.ino)
    }

    /// Whether a removal has deleted the file, if its tenant is now in `epoch`.
    pub(in crate::fuse) fn is_removed(&self, epoch: Epoch) -> bool {
        self.0.epoch < epoch.0
    }

    pub(in crate::fuse) fn owner(&self) -> Owner {
        let (mode, uid, gid) = self.0.owner;
        Owner { mode, uid, gid }
    }

    /// The inode number of the file's directory, and the file's name.
    pub(in crate::fuse) fn parent_and_name(&self) -> Option<(u64, Box<[u8]>)> {
        Some((self.0.place.parent, decode(self.0.place.word.as_bytes())?.into()))
    }
}

/// The inode numbers of earlier daemons' open files, and the nodes that they stand for now.
#[derive(Default)]
pub(super) struct AdoptedFiles {
    pub(super) numbers: HashMap<NodeId, u64>,
    pub(super) nodes: HashMap<u64, NodeId>,
}

tables!(AdoptedFiles { numbers, nodes });

impl InodeNumberMap {
    /// Whether another daemon may take the connection over.
    pub(in crate::fuse) fn has_journal(&self) -> bool {
        self.journal.is_some()
    }

    /// Lists the open inode `id`, whose file in the store has `attr`.
    pub(in crate::fuse) fn journal_open_file(
        &self,
        id: NodeId,
        at: &EntryName,
        attr: &Attr,
        epoch: Epoch,
        backing_id: Option<u32>,
    ) -> JournaledOpenFile {
        let Owner { mode, uid, gid } = Owner::from(attr);
        self.write_open_file_line(OpenFileLine {
            number: self.number(id).0,
            backing_id: backing_id.unwrap_or(0),
            file: (attr.dev, attr.ino),
            epoch: epoch.0,
            owner: (mode, uid, gid),
            place: JournalParentAndName::of_file(self.number(at.dir).0, &at.name),
        })
    }

    pub(in crate::fuse) fn journal_renamed_open_file(
        &self,
        file: &JournaledOpenFile,
        to: &EntryName,
    ) -> JournaledOpenFile {
        let place = JournalParentAndName::of_file(self.number(to.dir).0, &to.name);
        self.write_open_file_line(OpenFileLine { place, ..*file.0 })
    }

    fn write_open_file_line(&self, line: OpenFileLine) -> JournaledOpenFile {
        let line = Arc::new(line);
        if let Some(mut journal) = self.lock_journal() {
            journal.write_postponed(&[InodeJournalLine::Open(Arc::clone(&line))]);
            journal.open_files.insert(line.number, Arc::clone(&line));
            self.compact_journal_if_outdated(&mut journal);
        }
        JournaledOpenFile(line)
    }

    /// Takes a file off the list. Returns `false` if the journal has ended, so that the next daemon will still find the file.
    pub(in crate::fuse) fn journal_closed_file(&self, file: &JournaledOpenFile) -> bool {
        let Some(mut journal) = self.lock_journal() else { return true };
        if journal.open_files.get(&file.number()).is_some_and(|line| Arc::ptr_eq(line, &file.0)) {
            journal.open_files.remove(&file.number());
            journal.write_postponed(&[InodeJournalLine::Closed(file.number())]);
            self.compact_journal_if_outdated(&mut journal);
        }
        !journal.has_ended
    }

    /// The files that were open under the last daemon. Call this before the first request.
    pub(in crate::fuse) fn earlier_daemons_open_files(&self) -> Vec<JournaledOpenFile> {
        let lines = self.lock_journal().map(|journal| journal.open_files.clone()).unwrap_or_default();
        lines.into_values().map(JournaledOpenFile).collect()
    }

    /// Makes these inode numbers of earlier daemons stand for these nodes. Call this once, before the first request.
    pub(in crate::fuse) fn adopt_file_numbers(&self, numbers: HashMap<NodeId, u64>) {
        let nodes = numbers.iter().map(|(id, number)| (*number, *id)).collect();
        self.adopted_files.get_or_init(|| AdoptedFiles { numbers, nodes });
    }
}
