//! Who has how many files open. Nearly every one costs the daemon a descriptor, and of those it has a number: whoever has most of
//! them gets no more while that leaves few for the others.
//!
//! What one program may have open is so many times what is still free, and what one user may is more. So no program takes
//! the last descriptor, however many there are, and one that has few open is never refused for the sake of another.

use hashbrown::HashMap;
use rustix::io::Errno;

use crate::config::limits;
use crate::error::{Error, Result};
use crate::sync::Mutex;

/// Whose open file it is. Process 0 is unknown.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) process: u32,
    pub(super) uid: u32,
}

/// Counts by process and by user.
#[derive(Default)]
pub(in crate::fuse) struct Clients(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    handles: HashMap<u64, Client>,
    processes: HashMap<u32, u64>,
    users: HashMap<u32, u64>,
}

fn uncount(counts: &mut HashMap<u32, u64>, of: u32) {
    if let Some(n) = counts.get_mut(&of) {
        *n -= 1;
        if *n == 0 {
            counts.remove(&of);
        }
    }
}

impl Clients {
    /// A handle was opened for somebody.
    pub(super) fn opened(&self, who: Client, handle: u64) {
        let process = who.process;
        let mut counts = self.0.lock();
        counts.handles.insert(handle, who);
        *counts.processes.entry(process).or_default() += 1;
        *counts.users.entry(who.uid).or_default() += 1;
    }

    /// It is closed.
    pub(super) fn closed(&self, handle: u64) {
        let mut counts = self.0.lock();
        if let Some(Client { process, uid }) = counts.handles.remove(&handle) {
            uncount(&mut counts.processes, process);
            uncount(&mut counts.users, uid);
        }
    }

    /// Refuses one more open file where so few descriptors are free that they are for others: EMFILE.
    pub(super) fn may_open(&self, who: Client, free: u64) -> Result<()> {
        let process = who.process;
        let counts = self.0.lock();
        let has = |counts: &HashMap<u32, u64>, of| counts.get(&of).copied().unwrap_or(0);
        let (by_process, by_user) = (has(&counts.processes, process), has(&counts.users, who.uid));
        let (of, open) = if process != 0 && by_process > free.saturating_mul(limits::OPEN_OF_PROGRAM) {
            (format!("process {process}"), by_process)
        } else if by_user > free.saturating_mul(limits::OPEN_OF_USER) {
            (format!("user {}", who.uid), by_user)
        } else {
            return Ok(());
        };
        let told = format!(
            "{of} has {open} files open, and the {free} that the daemon can still open are for others"
        );
        Err(Error::os(told, Errno::MFILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens for as long as it may, with `total` descriptors; how many it has.
    fn open_all(clients: &Clients, who: Client, total: u64) -> u64 {
        let open = || clients.0.lock().handles.len() as u64;
        let before = open();
        while open() < total && clients.may_open(who, total - open()).is_ok() {
            clients.opened(who, open());
        }
        open() - before
    }

    #[test]
    fn whoever_has_most_open_leaves_some_to_the_others() {
        let (clients, total) = (Clients::default(), 20_000);
        let who = |uid, n: u32| Client { uid, process: 1 + n };
        let first = open_all(&clients, who(1, 0), total);
        assert!((17_000..18_000).contains(&first), "{first}");
        let second = open_all(&clients, who(1, 1), total);
        assert!(second > 1000, "another program of the same user: {second}");
        for n in 2..50 {
            open_all(&clients, who(1, n), total);
        }
        let other = open_all(&clients, who(2, 100), total);
        assert!(other > 500, "another user: {other}");
        assert!(open_all(&clients, who(3, 101), total) > 20);
        assert!(clients.may_open(who(1, 0), 100).is_err());
        (0..total).for_each(|handle| clients.closed(handle));
        assert!(clients.may_open(who(1, 0), 0).is_ok(), "it has nothing open");
        let counts = clients.0.lock();
        assert!(counts.handles.is_empty() && counts.processes.is_empty() && counts.users.is_empty());
    }
}
