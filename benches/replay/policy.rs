//! A disk tier that evicts by fencefs's own eviction order, without a store.

use std::hash::BuildHasher;
use std::io::Result;
use std::time::Instant;

use fencefs::internal::{NodeId, Opener, Order, Policy, Slot, Use, VictimVerdict};
use hashbrown::HashMap;
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use crate::disk::{Batch, Disk};
use crate::layout::{Call, File, Layout};

/// The hash of a temporary name.
const TEMPORARY: u64 = 0;
/// An `Opener` has the process in so many low bits, and the thread above them.
const PROCESS_BITS: u32 = 22;

pub struct Simulated {
    order: Order,
    ids: HashMap<File, NodeId>,
    /// The node and the file in each slot.
    slots: Vec<Option<(NodeId, File)>>,
    free: Vec<Slot>,
    overwrites: bool,
    used: u64,
    capacity: u64,
    start: Instant,
    pub puts: u64,
    pub evictions: u64,
}

fn hash(file: File) -> u64 {
    Xxh3DefaultBuilder.hash_one(file)
}

fn is_linked(slots: &[Option<(NodeId, File)>], id: NodeId) -> bool {
    slots[id.slot() as usize].is_some_and(|(linked, _)| linked == id)
}

impl Simulated {
    pub fn new(policy: Box<dyn Policy>, layout: Layout, capacity: u64) -> Simulated {
        Simulated {
            order: Order::new(policy),
            ids: HashMap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            overwrites: layout.overwrites(),
            used: 0,
            capacity,
            start: Instant::now(),
            puts: 0,
            evictions: 0,
        }
    }

    fn use_by(&self, batch: &Batch, call: &Call) -> Option<Use> {
        let opener = Opener((call.rank + 1) | batch.thread << PROCESS_BITS);
        Some(Use { opener, directory: 0, at: self.start + batch.at })
    }

    /// Publishes a temporary file and renames it, as clients do.
    fn put(&mut self, file: File, by: Option<Use>) {
        while self.used + file.size() > self.capacity
            && let Some(victim) = self.order.victim(None, &mut |_| VictimVerdict::Goes).slot
        {
            self.evict(victim);
            self.evictions += 1;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as Slot - 1
        });
        self.puts += 1;
        self.used += file.size();
        let id = NodeId(self.puts << 32 | u64::from(slot));
        self.slots[slot as usize] = Some((id, file));
        self.order.published(id, TEMPORARY, by, Some(file.size()), |id| is_linked(&self.slots, id));
        if let Some(replaced) = self.ids.get(&file) {
            self.evict(replaced.slot());
        }
        self.ids.insert(file, id);
        self.order.published(id, hash(file), by, Some(file.size()), |id| is_linked(&self.slots, id));
    }

    fn evict(&mut self, slot: Slot) {
        if let Some((_, file)) = self.slots[slot as usize].take() {
            self.order.evicted(slot, hash(file));
            self.ids.remove(&file);
            self.free.push(slot);
            self.used -= file.size();
        }
    }
}

impl Disk for Simulated {
    fn has(&self, file: File) -> bool {
        self.ids.contains_key(&file)
    }

    fn load(&mut self, batch: &Batch) -> Result<()> {
        self.touch(batch)
    }

    fn store(&mut self, batch: &Batch) -> Result<()> {
        for call in &batch.calls {
            if self.overwrites || !self.has(call.file) {
                self.put(call.file, self.use_by(batch, call));
            }
        }
        Ok(())
    }

    fn touch(&mut self, batch: &Batch) -> Result<()> {
        for call in &batch.calls {
            if let Some(&id) = self.ids.get(&call.file) {
                let by = self.use_by(batch, call);
                self.order.opened(id, by, Some(call.file.size()), |id| is_linked(&self.slots, id));
            }
        }
        Ok(())
    }
}
