//! The identity of a node of the index, by which the eviction order knows a key.

use super::Slot;

/// Identifies a node by its slot and the slot's generation, which counts how often the slot was reused. The top eight
/// bits are always 0, so callers may use them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub u64);

/// How many times a slot can be reused before its node IDs repeat. The number is so large that nothing still uses an old
/// ID when it repeats.
const GENERATIONS_PER_SLOT: u32 = 1 << 24;

impl NodeId {
    pub(in crate::store) fn new(slot: Slot, generation: u32) -> Self {
        NodeId(u64::from(generation) << 32 | u64::from(slot))
    }

    /// The slot in the index.
    pub fn slot(self) -> Slot {
        self.0 as Slot
    }

    pub(in crate::store) fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the generation that follows `generation`.
    pub(in crate::store) fn next_generation(generation: u32) -> u32 {
        (generation + 1) % GENERATIONS_PER_SLOT
    }
}
