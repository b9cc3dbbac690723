//! Owns the [`WriteState`] of every file that is being written, finds those files by name, and locks names.
//!
//! A create, an unlink or a rename changes the key and then the writes under its name, and no publication may come in between. The
//! kernel's lock on the directory keeps out neither a close nor a request through `by-key`, so the table locks names itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hashbrown::HashMap;

use super::EntryName;
use super::state::{WriteAction, WriteEvent, WriteState};
use crate::store::NodeId;
use crate::sync::{Condvar, Mutex, MutexGuard};

/// All writes, by their node. `F` holds the resources of one write, and removes that write when it is dropped.
///
/// The lock is never held during I/O, and no `F` is dropped under it.
pub(crate) struct WriteTable<F> {
    inner: Mutex<WriteTableMaps<F>>,
    /// Signalled when a write is no longer staged under its name, or a name is unlocked.
    changed: Condvar,
}

tables!(WriteTable<F> { inner });

struct WriteTableMaps<F> {
    writes: HashMap<NodeId, WriteTableRow<F>>,
    /// The nodes of the staged writes under each name, oldest first.
    by_name: BTreeMap<EntryName, Vec<NodeId>>,
    /// For each overwritten node, the nodes of its overwrites. They stay listed until their `F` is dropped.
    by_old: BTreeMap<NodeId, Vec<NodeId>>,
    /// The locked entry names. Each maps to the staged write, if any, that the lock's holder may publish under that name.
    locked: HashMap<EntryName, Option<NodeId>>,
}

tables!(WriteTableMaps<F> { writes, by_name, by_old, locked });

struct WriteTableRow<F> {
    write: WriteState,
    file: Weak<F>,
}

/// Unlocks its names when it is dropped.
pub(crate) struct LockedNamesGuard<'a, F>(&'a WriteTable<F>, &'a [&'a EntryName]);

impl<F> Drop for LockedNamesGuard<'_, F> {
    fn drop(&mut self) {
        self.0.inner.lock().locked.retain(|name, _| !self.1.contains(&name));
        self.0.changed.notify_all();
    }
}

/// Removes a node from an index, and returns whether it was there.
fn remove_from_index<K: Ord>(index: &mut BTreeMap<K, Vec<NodeId>>, key: &K, node: NodeId) -> bool {
    let Some(nodes) = index.get_mut(key) else { return false };
    let was_listed = nodes.extract_if(.., |other| *other == node).count() > 0;
    if nodes.is_empty() {
        index.remove(key);
    }
    was_listed
}

impl<F> Default for WriteTable<F> {
    fn default() -> Self {
        let (writes, by_name, by_old, locked) = Default::default();
        WriteTable {
            inner: Mutex::new(WriteTableMaps { writes, by_name, by_old, locked }),
            changed: Condvar::new(),
        }
    }
}

impl<F> WriteTable<F> {
    /// Adds a write. It is found by name only after [`WriteTable::index_by_name`].
    pub(crate) fn insert(&self, node: NodeId, write: WriteState, file: &Arc<F>) {
        self.inner.lock().writes.insert(node, WriteTableRow { write, file: Arc::downgrade(file) });
    }

    /// Lets a write be found by its name, so that renames and unlinks of that name apply to it.
    pub(crate) fn index_by_name(&self, node: NodeId) {
        let WriteTableMaps { writes, by_name, by_old, .. } = &mut *self.inner.lock();
        let write = &writes[&node].write;
        by_name.entry(write.name.clone()).or_default().push(node);
        write.inode.overwritten_node().into_iter().for_each(|old| by_old.entry(old).or_default().push(node));
    }

    pub(crate) fn remove(&self, node: NodeId) {
        let mut inner = self.inner.lock();
        let Some(WriteTableRow { write, .. }) = inner.writes.remove(&node) else { return };
        write.inode.overwritten_node().map(|old| remove_from_index(&mut inner.by_old, &old, node));
        if remove_from_index(&mut inner.by_name, &write.name, node) {
            self.changed.notify_all();
        }
    }

    /// Reads the state of a write. `read` must not block.
    pub(crate) fn with_state<T>(&self, node: NodeId, read: impl FnOnce(&WriteState) -> T) -> T {
        read(&self.inner.lock().writes[&node].write)
    }

    /// Changes the state of a write, and the index of names with it.
    pub(crate) fn apply_event(&self, node: NodeId, event: WriteEvent) -> WriteAction {
        let WriteTableMaps { writes, by_name, .. } = &mut *self.inner.lock();
        let Some(WriteTableRow { write, .. }) = writes.get_mut(&node) else { return WriteAction::Nothing };
        let leaves_name =
            matches!(event, WriteEvent::Renamed(_) | WriteEvent::Committed | WriteEvent::Dropped);
        let was_listed = leaves_name && remove_from_index(by_name, &write.name, node);
        let action = write.apply_event(event);
        if was_listed && write.is_staged() {
            by_name.entry(write.name.clone()).or_default().push(node);
        } else if was_listed {
            self.changed.notify_all();
        }
        action
    }

    /// Whether a node's write still has a handle.
    pub(crate) fn is_open(&self, node: NodeId) -> bool {
        self.inner.lock().writes.get(&node).is_some_and(|row| row.write.is_open())
    }

    pub(crate) fn has_staged(&self) -> bool {
        !self.inner.lock().by_name.is_empty()
    }

    /// The staged writes under a name, or under any name in `dir`.
    pub(crate) fn staged_writes_at(&self, dir: NodeId, name: Option<&[u8]>) -> Vec<Arc<F>> {
        let inner = self.inner.lock();
        if inner.by_name.is_empty() {
            return Vec::new();
        }
        let from = inner.by_name.range(EntryName::new(dir, name.unwrap_or_default())..);
        let found = from.take_while(|(at, _)| at.dir == dir && name.is_none_or(|name| *at.name == *name));
        found.flat_map(|(_, nodes)| nodes).filter_map(|node| inner.writes[node].file.upgrade()).collect()
    }

    /// The overwrites of a node whose state passes `filter`.
    pub(crate) fn overwrites_of(&self, old: NodeId, filter: impl Fn(&WriteState) -> bool) -> Vec<Arc<F>> {
        let inner = self.inner.lock();
        let rows = inner.by_old.get(&old).into_iter().flatten().map(|node| &inner.writes[node]);
        rows.filter(|row| filter(&row.write)).filter_map(|row| row.file.upgrade()).collect()
    }

    /// Waits up to `wait` until none of `nodes` is staged. Returns `false` on a timeout.
    pub(crate) fn wait_until_unstaged(&self, nodes: &[NodeId], wait: Duration) -> bool {
        let deadline = Instant::now() + wait;
        let mut inner = self.inner.lock();
        while nodes.iter().any(|node| inner.writes[node].write.is_staged()) {
            if self.changed.wait_until(&mut inner, deadline).timed_out() {
                return false;
            }
        }
        true
    }

    /// Locks names, all at once. Meanwhile only the write `own` can begin a publication under them.
    pub(crate) fn lock_names<'a>(
        &'a self,
        names: &'a [&'a EntryName],
        own: Option<NodeId>,
    ) -> LockedNamesGuard<'a, F> {
        let mut inner = self.inner.lock();
        while names.iter().any(|name| inner.locked.contains_key(*name)) {
            self.changed.wait(&mut inner);
        }
        inner.locked.extend(names.iter().map(|&name| (name.clone(), own)));
        LockedNamesGuard(self, names)
    }

    /// Locks the `value` of a write for its publication. Waits while another request has locked the write's name.
    pub(crate) fn lock_value_once_name_is_free<'a, T>(
        &self,
        node: NodeId,
        value: &'a Mutex<T>,
    ) -> MutexGuard<'a, T> {
        loop {
            let value = value.lock();
            let mut inner = self.inner.lock();
            let write = &inner.writes[&node].write;
            if !write.is_staged() || inner.locked.get(&write.name).is_none_or(|own| *own == Some(node)) {
                return value;
            }
            drop(value);
            self.changed.wait(&mut inner);
        }
    }
}
