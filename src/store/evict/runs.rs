//! Which keys belong together: the runs of a client.
//!
//! A client of a KV cache reads the blocks of a request in order, then publishes the rest in order. Each block is of use only with those
//! before it. A run is such a sequence of keys of one process in one tenant, in any directories. Engines spread a request over a pool of
//! threads, and load and store at the same time. So a process has one run of reads and one of publications. The keys of concurrent
//! requests interleave in them, and each request still keeps its order.
//!
//! Clients do not mark the end of a request. A run ends when
//! - one of its keys is read again: requests share their first blocks;
//! - the thread that published last reads: a request writes only behind its last hit;
//! - a value is shorter than the one before it, of the same thread and directory: the last block of a request is seldom full;
//! - the process pauses, or the run has reached the greatest length.

use std::time::Instant;

use hashbrown::HashMap;

use super::Slot;
use crate::config::limits;
use crate::store::index::node::NodeId;

/// A thread of a client. The low 22 bits are the id of its process, and the others tell the threads of a process apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Opener(pub u32);

impl Opener {
    /// Linux has no longer process ids (`PID_MAX_LIMIT`).
    const PROCESS_BITS: u32 = 22;

    /// The thread `tid` of a process.
    pub(crate) fn thread_of(process: u32, tid: u32) -> Opener {
        Opener(process | tid.wrapping_sub(process) << Self::PROCESS_BITS)
    }

    fn process(self) -> u32 {
        self.0 % (1 << Self::PROCESS_BITS)
    }
}

/// A use of a key: by whom, in which directory, when.
#[derive(Debug, Clone, Copy)]
pub struct Use {
    /// Who.
    pub opener: Opener,
    /// The key's directory.
    pub directory: Slot,
    /// When.
    pub at: Instant,
}

/// A use, and what it tells.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) by: Use,
    pub(super) tenant: u32,
    pub(super) id: NodeId,
    /// The value's length, where that is known.
    pub(super) size_bytes: Option<u64>,
    pub(super) publishes: bool,
}

/// What a use means for the order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Placing {
    /// The key before it in its run.
    pub(super) after: Option<NodeId>,
    /// The tail of a run, this one or the one before it: its value is shorter than the one before it, and it has the name that
    /// it is to have. A temporary file at the cold end would be evicted before it is renamed.
    pub(super) tail: Option<NodeId>,
}

#[derive(Default)]
struct Run {
    /// The last step, with the last length that is known.
    last: Option<Step>,
    /// Each key with the one before it: a temporary file is placed again when it gets its name.
    keys: HashMap<NodeId, Option<NodeId>>,
    /// The last key in each queue of the policy.
    last_in_queue: Vec<(u8, NodeId)>,
    /// The last value was shorter than the one before it.
    ended: bool,
}

impl Run {
    fn clear(&mut self) {
        self.keys.clear();
        self.last_in_queue.clear();
        (self.last, self.ended) = (None, false);
    }

    /// The last step, unless the process has paused since.
    fn last_before(&self, now: Instant) -> Option<Step> {
        self.last.filter(|last| now.saturating_duration_since(last.by.at) <= limits::RUN_PAUSE)
    }

    /// Adds a key behind `before`.
    fn push(&mut self, step: &Step, before: Option<Step>) {
        let alike = before.filter(|b| (b.by.opener, b.by.directory) == (step.by.opener, step.by.directory));
        let size_before = alike.and_then(|before| before.size_bytes);
        self.ended = step.size_bytes.zip(size_before).is_some_and(|(this, before)| this < before);
        self.keys.insert(step.id, before.map(|before| before.id));
        self.last = Some(Step { size_bytes: step.size_bytes.or(size_before), ..*step });
    }
}

/// The runs of one process in one tenant.
struct Client {
    reads: Run,
    publications: Run,
    /// The value that ended the publications, while it may still be a temporary file.
    tail: Option<Step>,
    at: Instant,
}

impl Client {
    fn step(&mut self, step: &Step, longest: usize) -> Placing {
        let now = step.by.at;
        self.at = now;
        let published = self.publications.last_before(now);
        let is_its_last = |last: &Option<Step>| last.is_some_and(|last| last.id == step.id);
        if (step.publishes && published.is_some() || is_its_last(&published))
            && let Some(&after) = self.publications.keys.get(&step.id)
        {
            // The rename of a temporary file, or a read right after the publication.
            let tail = self.tail.take_if(|tail| step.publishes && tail.id == step.id);
            return Placing { after, tail: tail.map(|tail| tail.id) };
        }
        if is_its_last(&self.reads.last_before(now)) {
            return Placing { after: self.reads.keys.get(&step.id).copied().flatten(), tail: None };
        }
        let tail = self.tail.take_if(|tail| tail.by.opener == step.by.opener).map(|tail| tail.id);
        let goes_on = |run: &Run| run.last_before(now).filter(|_| !run.ended && run.keys.len() < longest);
        let before = if step.publishes {
            goes_on(&self.publications).or_else(|| {
                let is_first = published.is_none();
                self.publications.clear();
                goes_on(&self.reads).filter(|_| is_first)
            })
        } else {
            if published.is_some_and(|last| last.by.opener == step.by.opener) {
                self.publications.clear();
                self.reads.clear();
            }
            goes_on(&self.reads).filter(|_| !self.reads.keys.contains_key(&step.id)).or_else(|| {
                self.reads.clear();
                None
            })
        };
        self.run_of(step).push(step, before);
        if step.publishes && self.publications.ended {
            self.tail = Some(*step);
        }
        Placing { after: before.map(|before| before.id), tail }
    }

    fn run_of(&mut self, step: &Step) -> &mut Run {
        if step.publishes { &mut self.publications } else { &mut self.reads }
    }
}

/// The runs under way, by process and tenant.
#[derive(Default)]
pub(super) struct Runs {
    runs: HashMap<(u32, u32), Client>,
}

/// The longest run among so many keys.
fn longest(resident: usize) -> usize {
    (resident / limits::RUN_SHARE).clamp(limits::SHORTEST_RUN_BOUND, limits::RUN_KEYS)
}

impl Runs {
    /// A use of a key, among so many in all.
    pub(super) fn step(&mut self, step: &Step, resident: usize) -> Placing {
        let of = (step.by.opener.process(), step.tenant);
        if self.runs.len() >= limits::RUNS && !self.runs.contains_key(&of) {
            let oldest = self.runs.iter().min_by_key(|(_, client)| client.at).map(|(of, _)| *of);
            oldest.and_then(|of| self.runs.remove(&of));
        }
        let new =
            || Client { reads: Run::default(), publications: Run::default(), tail: None, at: step.by.at };
        self.runs.entry(of).or_insert_with(new).step(step, longest(resident))
    }

    /// Notes the queue that the policy has given the key of the last step. Returns the key of its run that entered that queue before.
    pub(super) fn entered_queue(&mut self, step: &Step, queue: u8) -> Option<NodeId> {
        let run = self.runs.get_mut(&(step.by.opener.process(), step.tenant))?.run_of(step);
        run.last.filter(|last| last.id == step.id)?;
        match run.last_in_queue.iter_mut().find(|(of, _)| *of == queue) {
            Some((_, last)) => Some(std::mem::replace(last, step.id)).filter(|before| *before != step.id),
            None => {
                run.last_in_queue.push((queue, step.id));
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const KEYS: usize = 1 << 20;

    struct ClientRun {
        runs: Runs,
        now: Instant,
        directory: Slot,
        opener: u32,
        tenant: u32,
    }

    impl ClientRun {
        fn new() -> ClientRun {
            ClientRun { runs: Runs::default(), now: Instant::now(), directory: 1, opener: 1, tenant: 0 }
        }

        /// The key before it, and the tail that is known by now.
        fn step(&mut self, key: u64, size_bytes: Option<u64>, publishes: bool) -> (Option<u64>, Option<u64>) {
            let by = Use { opener: Opener(self.opener), directory: self.directory, at: self.now };
            let placing = self
                .runs
                .step(&Step { by, tenant: self.tenant, id: NodeId(key), size_bytes, publishes }, KEYS);
            (placing.after.map(|id| id.0), placing.tail.map(|id| id.0))
        }

        fn reads(&mut self, key: u64) -> Option<u64> {
            self.step(key, Some(9), false).0
        }

        fn puts(&mut self, key: u64) -> Option<u64> {
            self.step(key, Some(9), true).0
        }
    }

    #[test]
    fn keys_of_one_process_and_tenant_are_a_run_in_any_directory() {
        let mut client = ClientRun::new();
        assert_eq!([client.reads(10), client.reads(11), client.puts(12)], [None, Some(10), Some(11)]);
        client.opener = 2;
        assert_eq!([client.reads(20), client.puts(21)], [None, Some(20)]);
        (client.opener, client.tenant) = (1, 1);
        assert_eq!(client.puts(30), None);
        (client.tenant, client.directory) = (0, 2);
        assert_eq!(client.step(13, Some(4), true), (Some(12), None));
        assert_eq!(client.step(14, Some(4), true), (Some(13), None), "shorter, but in another directory");
    }

    #[test]
    fn threads_of_a_pool_share_their_runs() {
        let mut client = ClientRun::new();
        let mut on = |thread: u32, key, publishes| {
            client.opener = Opener::thread_of(500, 500 + thread).0;
            client.step(key, Some(9), publishes).0
        };
        assert_eq!([on(1, 1, true), on(2, 2, true), on(3, 3, true)], [None, Some(1), Some(2)]);
        assert_eq!(on(2, 2, true), Some(1), "a rename keeps its place");
        assert_eq!([on(7, 10, false), on(8, 11, false)], [None, Some(10)]);
        assert_eq!([on(1, 4, true), on(7, 12, false)], [Some(3), Some(11)], "loads beside stores end no run");
    }

    #[test]
    fn a_run_ends_with_a_key_of_its_own_a_read_after_a_publication_and_a_pause() {
        let mut client = ClientRun::new();
        assert_eq!(
            [client.reads(1), client.reads(2), client.reads(1)],
            [None, Some(1), None],
            "its first key"
        );
        assert_eq!([client.puts(3), client.reads(4)], [Some(1), None], "a read after a publication");
        client.now += limits::RUN_PAUSE;
        assert_eq!(client.reads(5), Some(4), "no longer than the pause");
        client.now += limits::RUN_PAUSE + Duration::from_millis(1);
        assert_eq!(client.reads(6), None, "a pause");
    }

    #[test]
    fn a_key_that_is_used_twice_at_once_is_used_once() {
        let mut client = ClientRun::new();
        assert_eq!(
            [client.puts(1), client.puts(2), client.puts(2), client.reads(2)].map(|a| a.unwrap_or(0)),
            [0, 1, 1, 1]
        );
        assert_eq!(client.puts(3), Some(2));
    }

    #[test]
    fn a_shorter_value_is_the_tail_and_ends_the_run() {
        let mut client = ClientRun::new();
        assert_eq!(client.step(1, Some(9), false), (None, None));
        assert_eq!(
            client.step(2, None, false),
            (Some(1), None),
            "as long as the one before, for all that is known"
        );
        assert_eq!(client.step(3, Some(4), true), (Some(2), None), "it may be a temporary file");
        assert_eq!(client.step(3, Some(4), true), (Some(2), Some(3)), "the same once more: it got its name");
        assert_eq!(client.step(4, Some(4), true), (None, None));
        assert_eq!(client.step(5, Some(9), true), (Some(4), None));
        assert_eq!(client.step(6, Some(8), true), (Some(5), None));
        assert_eq!(client.step(7, Some(9), true), (None, Some(6)), "it had its name from the beginning");
    }

    #[test]
    fn runs_and_their_number_are_bounded() {
        let mut client = ClientRun::new();
        let begun = (0..3 * limits::RUN_KEYS as u64).filter(|key| client.puts(*key).is_none()).count();
        assert_eq!(begun, 3);
        for opener in 0..2 * limits::RUNS as u32 {
            client.opener = opener;
            client.now += Duration::from_micros(1);
            client.puts(u64::from(opener));
        }
        assert_eq!(client.runs.runs.len(), limits::RUNS);
        assert_eq!(client.puts(1 << 20), Some(u64::from(client.opener)), "the last ones are there");
        assert_eq!([longest(3), longest(1600), longest(1 << 20)], [limits::SHORTEST_RUN_BOUND, 100, 1024]);
    }
}
