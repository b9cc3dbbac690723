//! Whether a change is worth handing to another processor although it will not wait.
//!
//! A hand-over delays its own client by a wake-up, and frees the event loop for the others. That pays only when there are others whom
//! the kernel lets proceed meanwhile, and a processor to spare.

use parking_lot::Mutex;

/// The event loop and one client keep this many processors busy.
const BUSY_PROCESSORS: usize = 2;
/// How many changes are remembered.
const RECENT: usize = 8;

#[derive(Clone, Copy)]
struct Request {
    tid: u32,
    /// The inode of the directory that the kernel holds locked until the answer.
    locked: Option<u64>,
}

/// The latest changes, newest first; `None` on a machine without a spare processor.
pub(crate) struct Crowd(Option<Mutex<[Option<Request>; RECENT]>>);

impl Crowd {
    pub(super) fn new(processors: usize) -> Crowd {
        Crowd((processors > BUSY_PROCESSORS).then(Mutex::default))
    }

    /// Notes a change, and says whether at least two other threads are making changes that it does not lock out.
    pub(crate) fn meets_others(&self, tid: u32, locked: Option<u64>) -> bool {
        let Some(recent) = &self.0 else { return false };
        let mut recent = recent.lock();
        recent.rotate_right(1);
        recent[0] = Some(Request { tid, locked });
        let proceeds = |theirs: Option<u64>| locked.is_none() || theirs.is_some() && theirs != locked;
        let mut others = recent.iter().flatten().filter(|other| other.tid != tid && proceeds(other.locked));
        others.next().is_some_and(|first| others.any(|second| second.tid != first.tid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the create and the close of the last put are handed over, when clients take turns.
    fn handed_over(processors: usize, clients: u32, directories: u32) -> [bool; 2] {
        let crowd = Crowd::new(processors);
        let put = |n: u32| {
            let dir = u64::from(n % directories);
            [Some(dir), None].map(|locked| crowd.meets_others(n % clients, locked))
        };
        (0..20).fold([false; 2], |_, n| put(n))
    }

    #[test]
    fn changes_are_spread_only_where_other_clients_gain_by_it() {
        assert_eq!(handed_over(8, 8, 8), [true, true]);
        assert_eq!(handed_over(8, 8, 1), [false, true], "a create locks their directory");
        assert_eq!(handed_over(8, 1, 8), [false, false], "a sequential client");
        assert_eq!(handed_over(8, 2, 2), [false, false], "the loop keeps up with two");
        assert_eq!(handed_over(2, 8, 8), [false, false], "no processor is free");
    }
}
