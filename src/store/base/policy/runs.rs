//! Key sequences: the keys that one process used in a row in one tenant. `lru-chain` and `mq-chain` evict the last first.
//!
//! An inference engine reads the cached blocks of a prompt in order, and then publishes the remaining blocks in order. A
//! block is useful only together with the blocks before it, so a prompt is best evicted from its end. In any stretch of a
//! process's uses, the blocks of each prompt appear in order, whatever the directory layout, the threads and the concurrent
//! requests. Engines do not mark where a prompt ends, and that does no harm: one sequence may hold many prompts.
//!
//! A sequence must end at some point, because each new key is evicted before its first key, however old that key is. Ending
//! a sequence may split a prompt, whose start is then evicted a little before its rest. To make that rare, a sequence ends
//! only when it is too old or too long. Once past a limit, it ends where a new request seems to begin; at twice that limit,
//! it ends anywhere. Its age is not a time, but the number of keys that the whole store has placed in the order since it
//! began.

use std::time::Instant;

use hashbrown::{HashMap, HashSet};

use super::Slot;
use super::node_id::NodeId;
use crate::config::{MAX_QUEUES, limits};
use crate::key::TenantNumber;

/// A client's thread. The low 22 bits are its process id, and the others tell the threads of a process apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Opener(pub u32);

impl Opener {
    /// The number of bits in the largest process id that Linux gives out (`PID_MAX_LIMIT`).
    const PID_BITS: u32 = 22;

    /// The thread `tid` of a process.
    pub(crate) fn from_pid_and_tid(process: u32, tid: u32) -> Opener {
        Opener(process | tid.wrapping_sub(process) << Self::PID_BITS)
    }

    fn process_id(self) -> u32 {
        self.0 % (1 << Self::PID_BITS)
    }
}

/// One access to a key: the thread that made it, the key's directory, and the time.
#[derive(Debug, Clone, Copy)]
pub struct Use {
    /// The thread that used the key.
    pub opener: Opener,
    /// The key's directory.
    pub directory: Slot,
    /// The time of the use.
    pub at: Instant,
}

/// The tenant of a key that is being used: the tenant's number and size.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct TenantNumberAndSize {
    pub(in crate::store) number: TenantNumber,
    /// How many keys the tenant has.
    pub(in crate::store) keys: usize,
}

/// One use of a key, with the facts that decide to which process's sequence of keys the use belongs.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyAccess {
    pub(super) by: Use,
    pub(in crate::store) tenant: TenantNumberAndSize,
    pub(super) id: NodeId,
    pub(super) publishes: bool,
}

impl KeyAccess {
    fn process_and_tenant(&self) -> ProcessAndTenant {
        ProcessAndTenant { process: self.by.opener.process_id(), tenant: self.tenant.number }
    }
}

/// The process and the tenant to which a sequence of keys used in a row belongs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ProcessAndTenant {
    process: u32,
    tenant: TenantNumber,
}

struct KeySequence {
    /// The value of [`KeySequencesByProcess::clock`] when the process used the first key of this sequence.
    began: u64,
    last: KeyAccess,
    keys: HashSet<NodeId>,
    /// For each queue of the policy, the sequence's keys in the order in which they entered it. Some may have left since.
    queues: [Vec<NodeId>; MAX_QUEUES as usize],
}

impl KeySequence {
    fn new(began: u64, first: KeyAccess) -> KeySequence {
        KeySequence { began, last: first, keys: HashSet::new(), queues: Default::default() }
    }

    /// Guesses whether a new inference request begins with `next`. The signs are a pause, a read after a publication (a
    /// request reads before it publishes), and a read of a key that the sequence already has (requests share first keys).
    fn suggests_new_request(&self, next: &KeyAccess) -> bool {
        let has_paused = next.by.at.saturating_duration_since(self.last.by.at) > limits::RUN_PAUSE;
        has_paused || !next.publishes && (self.last.publishes || self.keys.contains(&next.id))
    }

    /// Returns whether this sequence of keys must end before the use `next`, because it is too old or too long. `clock` is
    /// the current `KeySequencesByProcess::clock`, and `store_keys` is the number of keys in the store.
    fn is_too_old_or_long_for(&self, next: &KeyAccess, clock: u64, store_keys: usize) -> bool {
        if next.id == self.last.id && next.publishes {
            // The last key is published again, as when a temporary file is renamed. That is not a new use.
            return false;
        }
        let divisor = if self.suggests_new_request(next) { 2 } else { 1 };
        let limit = |keys: usize| (2 * keys / limits::RUN_SHARE).max(limits::SHORTEST_RUN_BOUND) / divisor;
        clock - self.began >= limit(store_keys) as u64
            // Also limit the sequence of keys by its tenant's size. A tenant at its quota evicts only its own keys, and if
            // one sequence covered them all, the newest would be evicted first.
            || self.keys.len() >= limit(next.tenant.keys)
            || self.queues.iter().map(Vec::len).sum::<usize>() >= 2 * limits::RUN_KEYS / divisor
    }
}

/// For each process and tenant, the current sequence of keys that the process has used in a row.
#[derive(Default)]
pub(super) struct KeySequencesByProcess {
    runs: HashMap<ProcessAndTenant, KeySequence>,
    /// How many keys have been placed in the eviction order so far. This count measures the age of a sequence of keys.
    clock: u64,
}

tables!(KeySequencesByProcess { runs });

impl KeySequencesByProcess {
    /// Adds a use to its process's sequence of keys, or begins a new one. Returns whether the sequence already had the key.
    pub(super) fn record_access(&mut self, access: &KeyAccess, store_keys: usize) -> bool {
        let client = access.process_and_tenant();
        if self.runs.len() >= limits::RUNS && !self.runs.contains_key(&client) {
            let idlest = self.runs.iter().min_by_key(|(_, run)| run.last.by.at).map(|(client, _)| *client);
            idlest.and_then(|client| self.runs.remove(&client));
        }
        let run = self.runs.entry(client).or_insert_with(|| KeySequence::new(self.clock, *access));
        if run.is_too_old_or_long_for(access, self.clock, store_keys) {
            *run = KeySequence::new(self.clock, *access);
        }
        run.last = *access;
        let is_repeat = !run.keys.insert(access.id);
        self.clock += u64::from(!is_repeat);
        is_repeat
    }

    /// Counts a use of a key by an unknown process, which makes the key sequences of all processes older.
    pub(super) fn count_access_by_unknown_process(&mut self) {
        self.clock += 1;
    }

    /// Notes that a key has entered a queue of the policy. Call `record_access` first. Returns the key's predecessor: of
    /// the keys in the same process's sequence that are still in that queue (`is_in_queue`), the one that entered last.
    pub(super) fn enter_queue_and_find_predecessor(
        &mut self,
        access: &KeyAccess,
        queue: u8,
        is_in_queue: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let keys = self.runs.get_mut(&access.process_and_tenant())?.queues.get_mut(usize::from(queue))?;
        while keys.pop_if(|id| *id == access.id || !is_in_queue(*id)).is_some() {}
        let predecessor = keys.last().copied();
        keys.push(access.id);
        predecessor
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use super::*;
    use crate::config::{EvictOptions, PolicyName};
    use crate::store::base::policy::{self, Heat, Order};

    const CHAINED: [PolicyName; 2] = [PolicyName::LruChain, PolicyName::MqChain];
    /// The slots of the keys that fill the store. In a store of this size, a sequence of keys that one process uses in a
    /// row may end at an age of 64 keys, and must end at 128.
    const OLD_KEYS: Range<Slot> = 10_000..11_024;

    /// A store's eviction order, and the thread that uses it. The tests identify a key by its slot number.
    struct Engine {
        order: Order,
        by: Use,
    }

    impl Engine {
        fn new(policy: PolicyName) -> Engine {
            let mut order = Order::new(policy::new(policy, EvictOptions::default()));
            OLD_KEYS.for_each(|slot| order.restored(slot, Heat::default()));
            Engine { order, by: Use { opener: Opener(1), directory: 0, at: Instant::now() } }
        }

        /// Publishes each key under a temporary name, and renames it.
        fn put_sized(&mut self, keys: impl IntoIterator<Item = Slot>, size_bytes: u64) {
            for key in keys.into_iter().map(u64::from) {
                for hash in [0, key + 2] {
                    self.order.published(NodeId(key), hash, Some(self.by), Some(size_bytes), |_| true);
                }
            }
        }

        fn put(&mut self, keys: impl IntoIterator<Item = Slot>) {
            self.put_sized(keys, 64);
        }

        fn get(&mut self, keys: impl IntoIterator<Item = Slot>) {
            for key in keys {
                self.order.opened(NodeId(key.into()), Some(self.by), None, |_| true);
            }
        }

        fn pause(&mut self) {
            self.by.at += limits::RUN_PAUSE + Duration::from_secs(60);
        }

        /// The keys below `end`, in the order of their eviction.
        fn victims(&self, end: Slot) -> Vec<Slot> {
            self.order.all().into_iter().map(|(slot, _)| slot).filter(|slot| *slot < end).collect()
        }
    }

    #[test]
    fn a_prompt_goes_from_its_end_after_older_keys_whatever_its_sizes() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            for (key, size_bytes) in [(0, 256), (1, 64), (2, 16), (3, 64), (4, 1)] {
                engine.put_sized([key], size_bytes);
            }
            assert_eq!(
                engine.victims(Slot::MAX),
                OLD_KEYS.chain((0..5).rev()).collect::<Vec<_>>(),
                "{policy:?}"
            );
        }
    }

    #[test]
    fn a_prompt_goes_from_its_end_across_pauses_threads_and_other_requests() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            for chunk in 0..4 {
                engine.by.opener = Opener::from_pid_and_tid(1, 2 + chunk);
                engine.put([2 * chunk, 2 * chunk + 1]);
                engine.pause();
                // Another request reads the system prompt, and stores a block.
                engine.get([OLD_KEYS.start]);
                engine.put([100 + chunk]);
            }
            assert_eq!(engine.victims(100), [7, 6, 5, 4, 3, 2, 1, 0], "{policy:?}");
        }
    }

    #[test]
    fn a_start_that_is_read_again_stays_ahead_of_the_rest() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            engine.put(0..4);
            for end in [4, 2, 3, 1] {
                engine.get(0..end);
                assert_eq!(engine.victims(100), [3, 2, 1, 0], "{policy:?}, after reading {end}");
            }
        }
    }

    #[test]
    fn a_prompt_that_is_read_in_a_store_of_few_keys_goes_from_its_end() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            OLD_KEYS.for_each(|slot| engine.order.removed(slot));
            for prompt in [0..8, 8..16, 16..24] {
                engine.put(prompt.clone());
                engine.get(prompt);
            }
            assert_eq!(engine.victims(8), [7, 6, 5, 4, 3, 2, 1, 0], "{policy:?}");
        }
    }

    #[test]
    fn a_deleted_key_does_not_break_its_run() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            engine.put(0..3);
            engine.order.removed(2);
            engine.put([3]);
            assert_eq!(engine.victims(100), [3, 1, 0], "{policy:?}");
        }
    }

    #[test]
    fn an_old_run_ends_between_requests() {
        let between: [fn(&mut Engine); 2] = [Engine::pause, |engine| engine.get([OLD_KEYS.start])];
        for (policy, between) in
            CHAINED.into_iter().flat_map(|policy| between.map(|between| (policy, between)))
        {
            let mut engine = Engine::new(policy);
            for prompt in 0..4 {
                engine.put(50 * prompt..50 * (prompt + 1));
                between(&mut engine);
            }
            assert_eq!(
                engine.victims(200),
                (0..100).rev().chain((100..200).rev()).collect::<Vec<_>>(),
                "{policy:?}"
            );
        }
    }

    #[test]
    fn an_idle_process_does_not_put_new_keys_among_old_ones() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            engine.put([0]);
            engine.by.opener = Opener(2);
            engine.put(100..300);
            engine.by.opener = Opener(1);
            engine.put([1]);
            assert_eq!(engine.victims(300).last(), Some(&1), "{policy:?}");
        }
    }

    #[test]
    fn a_small_tenant_in_a_large_store_loses_its_old_keys_first() {
        for policy in CHAINED {
            let mut engine = Engine::new(policy);
            let tenant = TenantNumberAndSize { number: TenantNumber(1), keys: 32 };
            for key in 0..32 {
                engine.order.record_publication_or_rename(
                    tenant,
                    NodeId(key),
                    key + 2,
                    Some(engine.by),
                    |_| true,
                );
            }
            assert_eq!(engine.victims(100)[..8], [7, 6, 5, 4, 3, 2, 1, 0], "{policy:?}");
        }
    }

    #[test]
    fn runs_are_bounded_in_length_and_number() {
        let mut runs = KeySequencesByProcess::default();
        let mut at = Instant::now();
        let mut put = |process, key| {
            at += Duration::from_micros(1);
            let by = Use { opener: Opener(process), directory: 0, at };
            let access = KeyAccess {
                by,
                tenant: TenantNumberAndSize { number: TenantNumber(0), keys: 1 << 20 },
                id: NodeId(key),
                publishes: true,
            };
            runs.record_access(&access, 1 << 20);
            runs.enter_queue_and_find_predecessor(&access, 0, |_| true)
        };
        assert_eq!((0..6 * limits::RUN_KEYS as u64).filter(|key| put(1, *key).is_none()).count(), 3);
        let processes = 2 * limits::RUNS as u32;
        for process in 2..=processes {
            assert_eq!(put(process, process.into()), None);
        }
        assert_eq!(put(processes, 1 << 20), Some(NodeId(processes.into())), "the latest runs are kept");
        assert_eq!(runs.runs.len(), limits::RUNS);
    }
}
