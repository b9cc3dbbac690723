//! The eviction order: which key goes when room is needed.
//!
//! A policy orders the slots of the index from *cold* (evicted first) to *hot*, and proposes the coldest as the victim.
//! The policy frees nothing: the caller decides which slots may be evicted, deletes the key, and tells the policy. These
//! types do no I/O, and the index lock guards them. `docs/capacity.md` describes the policies.

use crate::config::{EvictOptions, PolicyName};
use crate::key::TenantNumber;
#[cfg(feature = "failpoints")]
use crate::tables::census;

mod ghosts;
mod list;
mod mq;
mod no_eviction;
pub(in crate::store) mod node_id;
mod one_list;
mod order;
mod protected_keys;
mod runs;
mod skip_ranges;
#[cfg(test)]
mod tests;
mod young;

use list::Walk;
pub(in crate::store) use order::EvictionOrderCursor;
pub use order::Order;
pub(in crate::store) use runs::TenantNumberAndSize;
pub use runs::{Opener, Use};

/// A key's slot number in the index. Slots are dense, and reused after [`Policy::remove`].
pub type Slot = u32;

/// The tenant whose keys a search for an eviction victim considers, by its number, or `None` for all tenants.
pub type SearchScope = Option<TenantNumber>;

/// The caller's answer when a victim search proposes a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VictimVerdict {
    /// The slot is the victim.
    Goes,
    /// The slot cannot be evicted now. A later search proposes it again.
    Stays,
    /// The slot is pinned or belongs to another tenant. Later searches of the same scope may skip the slot without asking
    /// again, until the slot moves in the order or [`Policy::forget_passed`] is called.
    Passed,
}

/// The ranges of slots that later searches for a victim can skip, because their keys are pinned or belong to other
/// tenants. Each range is paired with the number of the queue that contains it.
pub type Passed = Vec<(u8, skip_ranges::UnevictableSlotRange)>;

/// The result of a victim search.
#[derive(Debug, Default)]
pub struct VictimSearch {
    /// The victim, if any slot can be evicted.
    pub slot: Option<Slot>,
    /// The ranges of slots that later searches can skip. Give them to [`Policy::note_passed`].
    pub passed: Passed,
}

/// What a policy needs to know about a key that is added to it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Admission {
    /// A hash of the key's tenant and name, by which the policy recognizes an evicted key that is written again.
    pub key: u64,
    /// The key that the same process used just before this one, if any. See `after` in [`Policy::touch`].
    pub after: Option<Slot>,
}

/// A key's rank in the eviction policy: its use count (frequency) and its queue, packed into one byte that is saved
/// across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heat(u8);

impl Default for Heat {
    fn default() -> Self {
        Heat::new(0, 1)
    }
}

impl Heat {
    /// The highest frequency. Counting stops there.
    pub const MOST: u8 = (1 << Self::USE_COUNT_BITS) - 1;
    const USE_COUNT_BITS: u32 = 5;

    fn new(queue: u8, frequency: u8) -> Heat {
        Heat(queue << Self::USE_COUNT_BITS | frequency.min(Self::MOST))
    }

    /// Decodes a key's rank (use count and queue) from the byte that was saved. Every byte is valid.
    pub fn from_byte(byte: u8) -> Heat {
        Heat(byte)
    }

    /// Encodes the key's rank (use count and queue) as the byte that [`Heat::from_byte`] decodes.
    pub fn byte(self) -> u8 {
        self.0
    }

    fn frequency(self) -> u8 {
        (self.0 & Self::MOST).max(1)
    }

    fn eviction_queue_index(self) -> u8 {
        self.0 >> Self::USE_COUNT_BITS
    }

    fn incremented_frequency(frequency: u8) -> u8 {
        (frequency + 1).min(Self::MOST)
    }
}

/// A snapshot of an eviction order. Calling it lists the slots in the order of eviction, and needs no lock.
pub type Later = Box<dyn FnOnce() -> Vec<(Slot, Heat)> + Send>;

#[cfg(feature = "failpoints")]
impl census::Census for Box<dyn Policy> {
    fn count_rows(&self, name: &str, sizes: &mut census::LengthsByFieldPath) {
        self.count_tables(name, sizes);
    }
}

/// An eviction policy: an order of slots from the coldest to the hottest.
pub trait Policy: Send {
    /// Adds a key, which counts as its first use. If the policy already has the slot, the call means that the key got a
    /// new name or value.
    fn insert(&mut self, slot: Slot, admission: Admission);

    /// Does nothing. It remains only because it is exported.
    #[deprecated(note = "a short value is no longer evicted first")]
    fn end_run(&mut self, _slot: Slot) {}

    /// Puts a slot last in line for eviction in the queue that the saved rank `heat` names, without counting a use.
    fn restore(&mut self, slot: Slot, heat: Heat);

    /// Counts a use of the key in `slot`. `after` is the key that the same process used just before. If both keys are in
    /// the same queue, the policies `lru-chain` and `mq-chain` place `slot` so that it is evicted just before `after`. Pass
    /// `slot` itself as `after` to keep the key in its place. Unknown slots are ignored.
    fn touch(&mut self, slot: Slot, after: Option<Slot>);

    /// Adds the number of rows in each of the policy's tables to `sizes`, for the test that no table keeps growing.
    #[cfg(feature = "failpoints")]
    fn count_tables(&self, _name: &str, _sizes: &mut census::LengthsByFieldPath) {}

    /// Whether [`Policy::touch`] changes the order.
    fn moves(&self) -> bool {
        true
    }

    /// A slot's frequency and queue, or `None` if the policy does not have the slot.
    fn heat(&self, slot: Slot) -> Option<Heat>;

    /// Forgets a slot, whose number may then be used for another key. Unknown slots are ignored.
    fn remove(&mut self, slot: Slot);

    /// Forgets a slot whose key may be written again. The policy may remember its frequency under the hash `key`.
    fn evicted(&mut self, slot: Slot, _key: u64) {
        self.remove(slot);
    }

    /// Whether the policy ever proposes a victim.
    fn gives(&self) -> bool {
        true
    }

    /// Whether the policy remembers evicted keys by their hashes. If not, callers need not compute the hashes.
    fn remembers(&self) -> bool {
        false
    }

    /// Proposes slots to `ask`, coldest first, until it answers `Goes`. Skips the ranges that [`Policy::note_passed`]
    /// saved for the scope. The victim stays in the order until the caller removes it.
    fn victim(&self, scope: SearchScope, ask: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch;

    /// Saves the ranges of slots that a search for a victim found to be pinned or another tenant's, so that later
    /// searches of the same scope skip those ranges. The order must not have changed since that search.
    fn note_passed(&mut self, scope: SearchScope, passed: Passed);

    /// Drops the saved ranges of slots that a scope's searches for a victim skip. Call it when a key may have been
    /// unpinned, so that the searches consider that key again.
    fn forget_passed(&mut self, scope: SearchScope);

    /// Takes a snapshot of the order. Restoring its slots one by one into an empty policy reproduces the order.
    fn order_later(&self) -> Later;

    /// Appends the next slots of a walk over the order to `found`, coldest first and at most `most`. Returns whether the
    /// walk has ended. A slot that moves between the calls may be missed or repeated. The default lists all at once.
    #[doc(hidden)]
    fn walk(&mut self, _walk: &mut Walk, _most: usize, found: &mut Vec<(Slot, Heat)>) -> bool {
        found.extend(self.order_later()());
        true
    }

    /// Tells the policy to expect slot numbers below `slots`. The built-in policies grow in small steps, and ignore this.
    fn reserve(&mut self, _slots: usize) {}

    /// The number of slots in the order.
    fn len(&self) -> usize;

    /// Whether the order has no slots.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Creates an empty policy.
pub fn new(name: PolicyName, options: EvictOptions) -> Box<dyn Policy> {
    match name {
        PolicyName::Fifo => Box::new(one_list::SingleListPolicy::fifo()),
        PolicyName::Lru => Box::new(one_list::SingleListPolicy::lru()),
        PolicyName::LruChain => Box::new(one_list::SingleListPolicy::lru_chain()),
        PolicyName::Mq => Box::new(mq::MultiQueuePolicy::mq(options)),
        PolicyName::MqChain => Box::new(mq::MultiQueuePolicy::mq_chain(options)),
    }
}

/// Creates an empty policy that keeps its order but never proposes a victim.
pub fn keeping_all(name: PolicyName, options: EvictOptions) -> Box<dyn Policy> {
    Box::new(no_eviction::NoEvictionPolicy(new(name, options)))
}
