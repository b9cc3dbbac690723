//! Files that stay open across steps, and the mount's part in them. Checks that no reader gets zeros, and that a removal
//! tells the kernel of every staged name.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, Weak};

use super::Verdict;
use super::actions::{gone, node};
use super::checks::{Outcome, require};
use super::disk::Disk;
use super::steps::{Data, Op, Path};
use super::survivors::{BORROWER, Survivor};
use super::world::{World, Writer};
use crate::error::{Kind, Result};
use crate::store::base::index::open_nodes::OpenGuard;
use crate::store::base::open_writes::DescriptorDisablingMethod;
use crate::store::values::reader::get::ReadFrom;
use crate::store::values::survivors::descriptors::{Descriptors, FuseConnectionAndInode, OpenFile};
use crate::store::{Event, NodeId, Staged, Store};
use crate::sync::Mutex;

/// The most files that are kept open at once. The oldest is closed first.
const MOST_HELD: usize = 24;

/// A published value that a program keeps open.
struct Held {
    store: Arc<Store>,
    id: NodeId,
    tenant: &'static str,
    file: Arc<File>,
    edits: bool,
    has_lost_tenant: bool,
    _open: OpenGuard,
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.edits {
            // Ignore a failure: a removal or an injected error may refuse to end the edit, as at a real last close.
            drop(self.store.editor.end_edit(self.id, &self.file));
        }
        self.store.tree.release_references(self.id, 1);
    }
}

/// A file that a simulated program keeps open, through one or more descriptors.
pub(super) struct HeldFile {
    pub(super) tenant: &'static str,
    pub(super) inode: u64,
    pub(super) bytes: u64,
    pub(super) is_deleted: bool,
    pub(super) edits: bool,
}

/// The state that a real mount would keep about open files.
#[derive(Default)]
struct Mount {
    /// The staged values whose descriptors can read, until the store disables those descriptors.
    readable: HashSet<NodeId>,
    /// The nodes whose names a removal has asked the kernel to drop from its cache.
    forgotten: HashSet<NodeId>,
    open: HashMap<NodeId, Weak<File>>,
    /// How many daemons have served the FUSE connection.
    daemons: u64,
    /// The FUSE inodes of earlier daemons whose open descriptors the store has disabled.
    revoked: Vec<FuseConnectionAndInode>,
}

impl Mount {
    fn holder(&self, id: NodeId) -> FuseConnectionAndInode {
        FuseConnectionAndInode { connection: 1, inode: self.daemons << 48 ^ id.0 }
    }
}

impl Descriptors for Mutex<Mount> {
    fn open_files(&self) -> Vec<OpenFile> {
        let Mount { open, readable, .. } = &*self.lock();
        let described = |(&id, file): (_, &Weak<_>)| {
            Some(OpenFile { id, file: file.upgrade()?, can_read: readable.contains(&id) })
        };
        open.iter().filter_map(described).collect()
    }

    fn holder(&self, id: NodeId) -> Option<FuseConnectionAndInode> {
        Some(self.lock().holder(id))
    }

    fn changed_puts(&self, _: bool) -> Option<String> {
        None
    }

    fn revoke(&self, holders: Vec<FuseConnectionAndInode>, done: Box<dyn FnOnce(Result<()>) + Send>) {
        self.lock().revoked.extend(holders);
        done(Ok(()));
    }
}

#[derive(Default)]
pub(super) struct OpenFiles {
    held: VecDeque<Held>,
    mount: Arc<Mutex<Mount>>,
    /// A staged file that was open for reading and writing at the last crash, and still is.
    left_in_staging: Option<(Arc<File>, Data, FuseConnectionAndInode)>,
    pub(super) survivors: VecDeque<Survivor>,
    /// Whether the next start must use a checkpoint: the store has just stopped, and only open files could prevent one.
    pub(super) expects_checkpoint: bool,
    /// Whether a fault, rather than the operation itself, has crashed a daemon in this step.
    pub(super) has_crashed_unasked: bool,
}

impl OpenFiles {
    /// Connects a store that has just been opened to a mock of the FUSE layer.
    pub(super) fn connect(&self, store: &Store) {
        let Mount { daemons, revoked, .. } = std::mem::take(&mut *self.mount.lock());
        *self.mount.lock() = Mount { daemons: daemons + 1, revoked, ..Mount::default() };
        store.survivors.set_mount_descriptors(self.mount.clone());
        let mount = Arc::clone(&self.mount);
        store.watch.set_disable_descriptors_callback(Arc::new(move |id, _, means| {
            let readable = &mut mount.lock().readable;
            !readable.contains(&id) || means == DescriptorDisablingMethod::Revoke && readable.remove(&id)
        }));
        let mount = Arc::clone(&self.mount);
        let events = store.events.subscribe();
        std::thread::spawn(move || {
            for event in events {
                if let Event::Emptied { known, .. } = &event {
                    mount.lock().forgotten.extend(known);
                }
            }
        });
    }

    /// Registers a staged file with the mock mount. Every second one is also open for reading.
    pub(super) fn note_opened(&self, staged: &Staged, data: Data) {
        self.mount.lock().open.insert(staged.node(), Arc::downgrade(staged.file()));
        if data.tag.is_multiple_of(2) {
            staged.note_open_for_reading();
            self.mount.lock().readable.insert(staged.node());
        }
    }

    fn can_read(&self, writer: &Writer) -> bool {
        // Exclude a file whose sync has failed, because the simulation then fills it with zeros.
        self.mount.lock().readable.contains(&writer.staged.node()) && !writer.has_failed_sync
    }

    /// Simulates a daemon's death: closes the files kept open, and leaves one readable staged file in `.staging`.
    pub(super) fn outlive<'a>(&mut self, mut writers: impl Iterator<Item = &'a Writer>, disk: &Disk) {
        self.let_go_of_all();
        let Some(writer) = writers.find(|writer| self.can_read(writer)) else { return };
        let staging = disk.store().join("data/.staging");
        let file = writer.staged.file();
        let mut paths = std::fs::read_dir(&staging).unwrap().map(|entry| entry.unwrap().path());
        let is_marked = crate::os::xattr_list(&**file).is_ok_and(|names| !names.is_empty());
        let path = paths.find(|path| path.metadata().unwrap().ino() == file.metadata().unwrap().ino());
        if is_marked && path.is_some_and(|path| std::fs::hard_link(path, staging.join("left")).is_ok()) {
            let holder = self.mount.lock().holder(writer.staged.node());
            self.left_in_staging = Some((Arc::clone(file), writer.data, holder));
        }
    }

    /// Keeps the open files and the readable staged files open across a restart, without telling the store of a close.
    pub(super) fn turn_into_survivors<'a>(&mut self, writers: impl Iterator<Item = &'a Writer>) {
        let survivor = |id, file: &Arc<File>, tenant, edits, staged| {
            let holder = self.mount.lock().holder(id);
            Survivor { file: Arc::clone(file), tenant, holder, edits, staged, must_count: true }
        };
        let writers = writers.filter(|writer| self.can_read(writer) && !writer.is_cancelled);
        let staged =
            writers.map(|w| survivor(w.staged.node(), w.staged.file(), w.tenant, false, Some(w.data)));
        let held = self.held.iter().map(|it| Survivor {
            must_count: !it.has_lost_tenant,
            ..survivor(it.id, &it.file, it.tenant, it.edits, None)
        });
        let all: Vec<_> = staged.chain(held).collect();
        self.survivors.extend(all);
        self.held.drain(..).for_each(|mut held| held.edits = false);
    }

    /// Stops requiring that a deleted tenant's open files count as its usage, or that of a later tenant of the same name.
    pub(super) fn excuse_files_of(&mut self, tenant: &str) {
        self.held.iter_mut().for_each(|it| it.has_lost_tenant |= it.tenant == tenant);
        self.survivors.iter_mut().for_each(|it| it.must_count &= it.tenant != tenant);
    }

    pub(super) fn is_revoked(&self, holder: FuseConnectionAndInode) -> bool {
        self.mount.lock().revoked.contains(&holder)
    }

    pub(super) fn let_go(&mut self) {
        if self.survivors.pop_front().is_none() {
            self.held.pop_front();
        }
    }

    pub(super) fn let_go_of_all(&mut self) {
        self.held.clear();
    }

    pub(super) fn close_all(&mut self) {
        self.held.clear();
        self.survivors.clear();
        self.left_in_staging = None;
    }

    pub(super) fn holds_nothing(&self) -> bool {
        self.held.is_empty() && self.survivors.is_empty()
    }
}

pub(super) fn is_intact(file: &File, data: Data) -> bool {
    let mut bytes = vec![0; data.length];
    file.read_exact_at(&mut bytes, 0).is_ok() && bytes == data.bytes()
}

impl World<'_> {
    /// Lists each file that simulated programs keep open, once, as the filesystem reports it.
    pub(super) fn held_files(&self) -> Vec<HeldFile> {
        let held = self.open_files.held.iter().map(|it| (&it.file, it.tenant, it.edits));
        let survivors = self.open_files.survivors.iter().map(|it| (&it.file, it.tenant, it.edits));
        let inherited = self.inherited_edits();
        let mut by_inode = HashMap::new();
        for (file, tenant, edits) in held.chain(survivors) {
            let attr = crate::os::stat(&**file).unwrap();
            let edits = edits || attr.named && inherited.contains(&attr.ino);
            let new = HeldFile {
                tenant,
                inode: attr.ino,
                bytes: attr.allocated_bytes(),
                is_deleted: !attr.named,
                edits,
            };
            by_inode.entry(attr.ino).or_insert(new).edits |= edits;
        }
        by_inode.into_values().collect()
    }

    /// The inodes of values that were being edited before the last start. An edit lasts until the file's readers close too.
    fn inherited_edits(&self) -> HashSet<u64> {
        let survivors: HashMap<_, _> = self.store().survivors.all().into_iter().collect();
        let inherited = self.store().writes.all().into_iter().filter(|it| survivors.contains_key(&it.node));
        inherited.map(|it| it.file.metadata().unwrap().ino()).collect()
    }

    /// Whether a value of this tenant, or of any, is being edited.
    pub(super) fn is_editing(&self, tenant: Option<&str>) -> bool {
        self.held_files().iter().any(|it| it.edits && tenant.is_none_or(|tenant| tenant == it.tenant))
    }

    /// Whether the store tracks deleted records whose descriptors it may have passed to clients.
    pub(super) fn has_loans(&self) -> bool {
        let loans = &self.store().index.lock().loans;
        loans.deleted.len() > 0 || !loans.has_nothing_to_poll()
    }

    pub(super) fn hold(&mut self, path: &Path, edits: bool) -> Result<()> {
        let store = Arc::clone(self.store());
        let id = node(&store, path)?;
        let is_lent = self.disk.has_handles
            && !edits
            && path.key.len().is_multiple_of(2)
            && self.borrow(id, path.tenant)?;
        if !is_lent {
            self.open_and_hold(id, path.tenant, edits)?;
        }
        if self.open_files.held.len() + self.open_files.survivors.len() > MOST_HELD {
            self.open_files.let_go();
            self.store().survivors.release_closed_and_count_unlinked();
        }
        Ok(())
    }

    /// Gets and keeps a record's descriptor as a client does, unless the store refuses. The store will not see its close.
    fn borrow(&mut self, id: NodeId, tenant: &'static str) -> Result<bool> {
        let store = Arc::clone(self.store());
        let through = crate::os::Handles::on(store.disk.data_dir());
        let file = match store.reader.save_descriptors_passed_flag().and_then(|()| {
            store.reader.open_value_to_pass_to_client(id, None, &through, false, |_, _| Ok(()))
        }) {
            Err(e) if e.kind() == Kind::Unsupported => return Ok(false),
            lent => Arc::new(lent?.ok_or_else(gone)?),
        };
        self.open_files.survivors.push_back(Survivor {
            file,
            tenant,
            holder: BORROWER,
            edits: false,
            staged: None,
            must_count: true,
        });
        Ok(true)
    }

    fn open_and_hold(&mut self, id: NodeId, tenant: &'static str, edits: bool) -> Result<()> {
        let store = Arc::clone(self.store());
        let file = match edits {
            true => store.begin_changing_edit(id)?.ok_or_else(gone)?.0,
            false => Arc::new(store.reader.open_value(id, None, ReadFrom::PageCache)?.ok_or_else(gone)?.file),
        };
        store.tree.add_reference(id)?;
        let _open = store.tree.count_as_open(id);
        self.open_files.mount.lock().open.insert(id, Arc::downgrade(&file));
        self.open_files.held.push_back(Held {
            store,
            id,
            tenant,
            file,
            edits,
            has_lost_tenant: false,
            _open,
        });
        Ok(())
    }

    /// The staged values that `op` discards, if it is a removal that runs at once.
    pub(super) fn staged_under(&self, op: &Op) -> Vec<NodeId> {
        let Op::Remove { tenant, at_once: true, .. } = op else { return Vec::new() };
        let is_covered = |w: &&Writer| !w.is_cancelled && tenant.is_none_or(|name| name == w.tenant);
        self.writers.iter().flatten().filter(is_covered).map(|writer| writer.staged.node()).collect()
    }

    pub(super) fn check_open_files(&self, outcome: &Outcome<'_>) -> Verdict {
        let files = &self.open_files;
        let readable = self.writers.iter().flatten().filter(|writer| files.can_read(writer));
        let left = files.left_in_staging.iter().filter(|(.., holder)| !files.is_revoked(*holder));
        let survivor = left.map(|(file, data, _)| (file, *data));
        for (file, data) in readable.map(|writer| (writer.staged.file(), writer.data)).chain(survivor) {
            require!(is_intact(file, data), "a file is emptied under its reader: {data:?}");
        }
        let is_forgotten = |id| files.mount.lock().forgotten.contains(id);
        require!(
            outcome.result.is_err() || outcome.restarts || outcome.staged.iter().all(is_forgotten),
            "a removal leaves a staged name in the kernel: {:?}",
            outcome.staged
        );
        Ok(())
    }
}
