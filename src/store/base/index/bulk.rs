//! Adds many nodes to an index that has only its tenants, on several threads.
//!
//! Linking nodes one by one would cost random accesses to the table of names and to a directory for each node. Here threads
//! build groups of nodes, which are appended whole. The table and the listings are built at the end, in parallel.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashMap};

use super::children::Children;
use super::tenant_entry::Usage;
use super::{Directory, FIRST_COOKIE, Index, Node, NodeId, NodeState};
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::key::{Key, RecordKind, is_temporary_name};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::FileHandle;
use crate::store::base::policy::{Heat, Slot};
use crate::store::base::threads::pipeline;
use crate::tables::{ChunkedVec, SplitTable, SubtablesForOneThread};

/// A thread reports its progress each time it has gone through this many names.
const NAMES_PER_PROGRESS_REPORT: usize = 1 << 16;

/// A directory to which a bulk load adds nodes, and the directory's tenant.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct ParentDirAndTenant {
    pub(in crate::store) node: NodeId,
    pub(in crate::store) tenant: TenantNumber,
}

/// The saved fields from which a bulk load builds one node.
pub(in crate::store) struct SavedNode<'a> {
    pub(in crate::store) name: &'a [u8],
    pub(in crate::store) kind: RecordKind,
    pub(in crate::store) pinned: bool,
    pub(in crate::store) unverified: bool,
    pub(in crate::store) blocks: u64,
    pub(in crate::store) cookie: u64,
    pub(in crate::store) heat: Heat,
    pub(in crate::store) handle: FileHandle,
    pub(in crate::store) dir: Option<Directory>,
}

/// An entry's place in its directory's listing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListingPosition {
    dir: Slot,
    cookie: u64,
    entry: Slot,
}

/// The totals of the nodes that a bulk load adds for one tenant.
#[derive(Default, Clone, Copy)]
struct TenantTotals {
    nodes: u32,
    usage: Usage,
    keys_with_bytes: u64,
    pinned_bytes: u64,
}

impl TenantTotals {
    /// Adds `more`. Byte counts saturate, since the nodes may come from a damaged file; `finish` then rejects the totals.
    fn add(&mut self, more: TenantTotals) {
        self.nodes += more.nodes;
        self.usage.keys += more.usage.keys;
        self.keys_with_bytes += more.keys_with_bytes;
        self.usage.bytes = self.usage.bytes.saturating_add(more.usage.bytes);
        self.pinned_bytes = self.pinned_bytes.saturating_add(more.pinned_bytes);
    }
}

/// The facts about the new nodes from which [`BulkLoad::finish`] builds the table of names, the listings and the totals.
#[derive(Default)]
struct NewNodeLinkingData {
    /// The hash of each node's name, in the order of their slots.
    hashes: Vec<u64>,
    positions: Vec<ListingPosition>,
    directories: Vec<Slot>,
    temporary_files: Vec<Slot>,
    totals: HashMap<TenantNumber, TenantTotals>,
}

/// Hands out the slots for the nodes of a bulk load, group by group.
pub(in crate::store) struct BulkLoadSlotAllocator {
    next: usize,
    group_from: usize,
    hasher: DefaultHashBuilder,
}

impl BulkLoadSlotAllocator {
    /// Takes the next slot, and returns the ID that its node will have.
    pub(in crate::store) fn take(&mut self) -> Result<NodeId> {
        // The eviction order's lists use the two highest slot numbers as sentinels.
        let slot = Slot::try_from(self.next).ok().filter(|slot| *slot < Slot::MAX - 1);
        self.next += 1;
        let too_many = || Error::new(Kind::TooMany, "the store has more keys than the index can hold");
        slot.map(|slot| NodeId::new(slot, 0)).ok_or_else(too_many)
    }

    /// How many slots the next group should have, so that the table of nodes can take it without a copy.
    pub(in crate::store) fn group_size(&self) -> usize {
        ChunkedVec::<Node>::entries_until_chunk_is_full(self.next)
    }

    /// Returns an empty group for the slots that were taken since the previous call.
    pub(in crate::store) fn take_group_for_allocated_slots(&mut self) -> ConsecutiveNodeGroup {
        let first = std::mem::replace(&mut self.group_from, self.next);
        let slots = first as Slot..self.next as Slot;
        let hasher = self.hasher.clone();
        ConsecutiveNodeGroup {
            slots,
            hasher,
            nodes: Vec::new(),
            keys: Vec::new(),
            notes: NewNodeLinkingData::default(),
        }
    }
}

/// Nodes for consecutive slots. Any thread can fill it.
pub(in crate::store) struct ConsecutiveNodeGroup {
    slots: std::ops::Range<Slot>,
    hasher: DefaultHashBuilder,
    nodes: Vec<Node>,
    keys: Vec<(Slot, Heat)>,
    notes: NewNodeLinkingData,
}

impl ConsecutiveNodeGroup {
    /// Adds the node for the group's next slot. Values must come in the order of their eviction.
    pub(in crate::store) fn add(&mut self, parent: ParentDirAndTenant, saved: SavedNode<'_>) {
        let SavedNode { name, kind, pinned, unverified, blocks, cookie, heat, handle, dir } = saved;
        if self.nodes.is_empty() {
            self.nodes.reserve_exact(self.slots.len());
        }
        let slot = self.slots.start + self.nodes.len() as Slot;
        let notes = &mut self.notes;
        notes.hashes.push(self.hasher.hash_one((parent.node.slot(), name)));
        notes.positions.push(ListingPosition { dir: parent.node.slot(), cookie, entry: slot });
        match dir {
            Some(_) => notes.directories.push(slot),
            None => self.keys.push((slot, heat)),
        }
        if dir.is_none() && is_temporary_name(name) {
            notes.temporary_files.push(slot);
        }
        let usage = Usage { bytes: blocks * 512, keys: dir.is_none().into() };
        let pinned_bytes = if pinned { usage.bytes } else { 0 };
        let keys_with_bytes = u64::from(dir.is_none() && blocks > 0);
        let totals = TenantTotals { nodes: 1, usage, keys_with_bytes, pinned_bytes };
        notes.totals.entry(parent.tenant).or_default().add(totals);
        let mut node = Node::new(parent.node, name, parent.tenant, kind, dir);
        node.content.unverified = unverified;
        self.nodes.push(Node { state: NodeState::Linked, pinned, handle, blocks, cookie, ..node });
    }
}

/// A load in progress. Dropping it before [`BulkLoad::finish`] has succeeded leaves the index as it was.
pub(in crate::store) struct BulkLoad<'a> {
    index: &'a mut Index,
    /// The position in the node table of the first node that is not part of the index yet.
    first: usize,
    notes: NewNodeLinkingData,
}

/// A directory, its entries and its next cookie.
type LoadedDirectoryListing = (Slot, Children, u64);

/// A job of a bulk load's last step: building all directory listings, or filling one part of the table of names.
enum BulkLoadFinishTask<'a> {
    Listings(Vec<ListingPosition>),
    Names(SubtablesForOneThread<'a, Slot>),
}

fn inconsistent_nodes_error(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, what)
}

impl<'a> BulkLoad<'a> {
    pub(in crate::store) fn begin(index: &'a mut Index) -> (BulkLoad<'a>, BulkLoadSlotAllocator) {
        let first = index.nodes.len();
        let slots = BulkLoadSlotAllocator { next: first, group_from: first, hasher: index.hasher.clone() };
        (BulkLoad { index, first, notes: NewNodeLinkingData::default() }, slots)
    }

    /// Appends the next group, which must be full.
    pub(in crate::store) fn append(&mut self, group: ConsecutiveNodeGroup) {
        let ConsecutiveNodeGroup { slots, nodes, keys, notes, .. } = group;
        debug_assert_eq!((slots.start as usize, slots.len()), (self.index.nodes.len(), nodes.len()));
        self.index.nodes.append(nodes);
        keys.into_iter().for_each(|(slot, heat)| self.index.order.restored(slot, heat));
        self.notes.hashes.extend(notes.hashes);
        self.notes.positions.extend(notes.positions);
        self.notes.directories.extend(notes.directories);
        self.notes.temporary_files.extend(notes.temporary_files);
        for (tenant, more) in notes.totals {
            self.notes.totals.entry(tenant).or_default().add(more);
        }
    }

    /// Links the nodes. `expected` has the usage of every tenant, and its sum must not overflow.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] if the nodes contradict each other or `expected`.
    pub(in crate::store) fn finish(mut self, expected: &[(TenantNumber, Usage)]) -> Result<()> {
        let found = |tenant| self.notes.totals.get(tenant).map_or_else(Usage::default, |totals| totals.usage);
        if expected.iter().any(|(tenant, usage)| found(tenant) != *usage) {
            return Err(inconsistent_nodes_error("its totals are wrong"));
        }
        let (names, listings) = self.build_name_table_and_listings()?;
        let old_names = std::mem::replace(&mut self.index.names, names);
        if self.has_key_twice(&listings) {
            self.index.names = old_names;
            return Err(inconsistent_nodes_error("it lists a key twice"));
        }
        let index = &mut *self.index;
        for (slot, children, next_cookie) in listings {
            if let Some(dir) = &mut index.nodes[slot as usize].dir {
                (dir.children, dir.next_cookie) = (children, next_cookie);
            }
        }
        for &slot in &self.notes.directories {
            let parent = index.at(slot).parent;
            index.nodes[parent as usize].dir.iter_mut().for_each(|dir| dir.subdirs += 1);
            index.tally_linked_directory(slot);
            index.tally_changed_directory(slot, 0);
        }
        for &slot in &self.notes.temporary_files {
            let tenant = index.at(slot).tenant;
            index.order.evict_last_until_renamed(slot, tenant);
        }
        for (&number, &TenantTotals { nodes, usage, keys_with_bytes, pinned_bytes }) in &self.notes.totals {
            index.tenant_numbers.count_nodes(number, nodes);
            *index.keys_with_bytes.entry(number).or_default() += keys_with_bytes;
            index.usage.add(usage);
            index.pinned_bytes += pinned_bytes;
            index.change_tenant(number, |tenant| {
                tenant.usage.add(usage);
                tenant.pinned_bytes += pinned_bytes;
            });
        }
        self.first = index.nodes.len();
        Ok(())
    }

    /// Builds a table of all names, old and new, and the listings of the directories that get entries.
    fn build_name_table_and_listings(&mut self) -> Result<(SplitTable<Slot>, Vec<LoadedDirectoryListing>)> {
        let positions = std::mem::take(&mut self.notes.positions);
        let hashes = std::mem::take(&mut self.notes.hashes);
        let nodes = &self.index.nodes;
        let hasher = &self.index.hasher;
        let first = self.first as Slot;
        let name_of = |slot: Slot| nodes.parent_and_name_of(slot);
        let hash_of = |slot: &Slot| hasher.hash_one(name_of(*slot));
        let mut names = SplitTable::default();
        names.reserve(self.index.names.len() + hashes.len(), hash_of);
        self.index.names.iter().for_each(|slot| names.insert_unique(hash_of(slot), *slot, hash_of));
        let step = LongStep::begin(LongStepKind::Indexing);
        let mut listings = Vec::new();
        let work = |task: BulkLoadFinishTask<'_>| match task {
            BulkLoadFinishTask::Listings(positions) => build_directory_listings(positions),
            BulkLoadFinishTask::Names(mut share) => {
                for (hashes, from) in
                    hashes.chunks(NAMES_PER_PROGRESS_REPORT).zip((first..).step_by(NAMES_PER_PROGRESS_REPORT))
                {
                    let mut added = 0;
                    for (&hash, slot) in hashes.iter().zip(from..) {
                        match share.insert(hash, slot, |other| name_of(*other) == name_of(slot), hash_of) {
                            Some(true) => added += 1,
                            Some(false) => return Err(inconsistent_nodes_error("it lists a name twice")),
                            None => {}
                        }
                    }
                    step.advance(added);
                }
                Ok(Vec::new())
            }
        };
        let threads = pipeline::thread_count_for_key_count(hashes.len() as u64);
        names.fill_subtables_in_parallel(threads.max(1), |shares| {
            let mut tasks = std::iter::once(BulkLoadFinishTask::Listings(positions))
                .chain(shares.into_iter().map(BulkLoadFinishTask::Names));
            let take = |found: Vec<LoadedDirectoryListing>| {
                listings.extend(found);
                Ok(())
            };
            pipeline::run_parallel_in_order(
                if threads == 0 { 0 } else { threads + 1 },
                || Ok(tasks.next()),
                work,
                take,
            )
        })?;
        Ok((names, listings))
    }

    /// Whether a value is listed both at its path and in its tenant's directory for the keys that no path can name.
    fn has_key_twice(&self, listings: &[LoadedDirectoryListing]) -> bool {
        let index = &*self.index;
        let pathless = listings.iter().filter(|(dir, ..)| index.is_pathless_dir(*dir));
        pathless.flat_map(|(_, children, _)| children.slots()).any(|slot| {
            let node = index.at(slot);
            let top = index.tenants[node.tenant.index()].node;
            let at_path = Key::new(&*node.name).ok().and_then(|key| index.entry_at_path(top, &key));
            at_path.is_some_and(|id| index.at(id.slot()).dir.is_none())
        })
    }
}

impl Drop for BulkLoad<'_> {
    fn drop(&mut self) {
        while self.index.nodes.len() > self.first {
            self.index.nodes.pop();
            self.index.order.removed(self.index.nodes.len() as Slot);
        }
    }
}

fn build_directory_listings(mut positions: Vec<ListingPosition>) -> Result<Vec<LoadedDirectoryListing>> {
    positions.sort_unstable();
    let listing = |entries: &[ListingPosition]| {
        let mut children = Children::default();
        let mut next_cookie = FIRST_COOKIE;
        for &ListingPosition { cookie, entry, .. } in entries {
            if !(next_cookie..u64::MAX).contains(&cookie) {
                return Err(inconsistent_nodes_error("two of its entries have the same place in a listing"));
            }
            children.push(cookie, entry);
            next_cookie = cookie + 1;
        }
        Ok((entries[0].dir, children, next_cookie))
    };
    positions.chunk_by(|a, b| a.dir == b.dir).map(listing).collect()
}
