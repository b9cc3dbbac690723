//! State kept for each recently seen client thread. It is used to count misses, and to recognize directories that
//! are made just for the next put (`namespace/on_demand.rs`).

use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;

use crate::config::limits;
use crate::store::base::index::NodeId;
use crate::store::counters::Counters;
use crate::sync::Mutex;

/// The state of recent client threads, by thread id. The least recent thread is dropped when the table is full.
pub(in crate::store) struct ClientThreads(Mutex<LruCache<u32, ClientThread>>);

tables!(ClientThreads { 0 });

#[derive(Default)]
pub(in crate::store) struct ClientThread {
    pub(in crate::store) miss: Option<PendingMiss>,
    /// The thread seems to write values directly under their final names: its last create had no O_EXCL, and no
    /// rename followed.
    pub(in crate::store) creates_in_place: bool,
    /// What the thread created last. If this is `Some`, the thread's next mkdir may be treated as made just for the
    /// next put, and may then get no record (see `namespace/on_demand.rs`).
    pub(in crate::store) made: Option<LastCreatedByThread>,
}

/// A look-up of a missing name. It counts as a miss unless a create of that name follows.
pub(in crate::store) struct PendingMiss {
    /// A hash of directory and name.
    pub(in crate::store) entry: u64,
    /// Whether the name was looked up more than once in a row. If so, it counts as a miss even if a create follows,
    /// since a create explains only the last look-up.
    pub(in crate::store) is_repeated: bool,
    pub(in crate::store) tenant: Arc<Counters>,
}

/// What a client thread created last.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) enum LastCreatedByThread {
    Value,
    /// A directory, in a chain of nested directories that the thread began after creating a value.
    Path(NodeId),
}

impl Default for ClientThreads {
    fn default() -> Self {
        let capacity = NonZeroUsize::new(limits::THREADS_REMEMBERED).unwrap_or(NonZeroUsize::MIN);
        ClientThreads(Mutex::new(LruCache::new(capacity)))
    }
}

impl ClientThreads {
    /// Updates the state of a thread. Also returns the state of any thread that was dropped from the table to make room.
    pub(in crate::store) fn update_thread_state<T>(
        &self,
        tid: u32,
        change: impl FnOnce(&mut ClientThread) -> T,
    ) -> (T, Option<ClientThread>) {
        let mut threads = self.0.lock();
        let is_full = threads.len() == threads.cap().get() && !threads.contains(&tid);
        let forgotten = if is_full { threads.pop_lru().map(|(_, thread)| thread) } else { None };
        (change(threads.get_or_insert_mut(tid, ClientThread::default)), forgotten)
    }

    pub(in crate::store) fn for_each(&self, change: impl FnMut(&mut ClientThread)) {
        self.0.lock().iter_mut().map(|(_, thread)| thread).for_each(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_least_recent_thread_is_forgotten() {
        let threads = ClientThreads::default();
        let most = limits::THREADS_REMEMBERED as u32;
        let mark = |tid| {
            threads.update_thread_state(tid, |thread| std::mem::replace(&mut thread.creates_in_place, true))
        };
        assert!((0..most).chain([0]).all(|tid| mark(tid).1.is_none()));
        assert!(mark(most).1.is_some_and(|forgotten| forgotten.creates_in_place));
        assert_eq!([mark(0).0, mark(2).0, mark(1).0], [true, true, false]);
    }
}
