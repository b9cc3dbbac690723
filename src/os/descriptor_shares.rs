//! Shares the daemon's file descriptors among clients. Nearly every open file on the mount costs the daemon one.
//!
//! A process may keep open a multiple of the number of free descriptors, and a user a larger multiple. So no client takes
//! the last descriptor, and a client with few open files is never refused because of another.

use std::fs::File;
use std::os::fd::AsRawFd;

use hashbrown::HashMap;
use rustix::io::Errno;

use crate::config::limits;
use crate::error::{Error, Result};
use crate::os::process::descriptor_limit;

/// The process and user that have opened a file. Process 0 means that the process is unknown.
#[derive(Clone, Copy)]
pub(crate) struct FileOpenerIdentity {
    pub(crate) process: u32,
    pub(crate) uid: u32,
}

/// The numbers of open files, by process and by user.
#[derive(Default)]
pub(crate) struct OpenFileCounts {
    processes: HashMap<u32, u64>,
    users: HashMap<u32, u64>,
    /// The daemon's RLIMIT_NOFILE as last read. It is read again once half is in use, so that prlimit(1) can raise it.
    limit: u64,
}

tables!(OpenFileCounts { processes, users });

impl OpenFileCounts {
    /// Counts the descriptors still free after opening `newest`, minus a few kept for closes. Fails with EMFILE if none is.
    pub(crate) fn count_free_descriptors(&mut self, newest: &File) -> Result<u64> {
        // The kernel assigns the lowest free number, so all numbers below `newest` are in use.
        let in_use = u64::try_from(newest.as_raw_fd()).unwrap_or(u64::MAX);
        let limit = if in_use < self.limit / 2 { self.limit } else { descriptor_limit() };
        self.limit = limit;
        match (limit - limits::SPARE_DESCRIPTORS.min(limit / 4)).saturating_sub(in_use) {
            0 => Err(Error::os(
                format!("the daemon has reached its limit of {limit} open files"),
                Errno::MFILE,
            )),
            free => Ok(free),
        }
    }

    /// Counts an open (1) or a close (-1).
    pub(crate) fn adjust_count(&mut self, who: FileOpenerIdentity, change: i64) {
        for (counts, of) in [(&mut self.processes, who.process), (&mut self.users, who.uid)] {
            let count = counts.remove(&of).unwrap_or(0).saturating_add_signed(change);
            counts.extend((count > 0).then_some((of, count)));
        }
    }

    /// Fails with EMFILE if the client's process or user already has more than its share, given `free` descriptors.
    pub(crate) fn may_open(&self, who: FileOpenerIdentity, free: u64) -> Result<()> {
        let has = |counts: &HashMap<u32, u64>, of| counts.get(&of).copied().unwrap_or(0);
        let by_process = has(&self.processes, who.process);
        let by_user = has(&self.users, who.uid);
        let holder = if who.process != 0 && by_process > free.saturating_mul(limits::OPEN_OF_PROGRAM) {
            format!("process {} has {by_process}", who.process)
        } else if by_user > free.saturating_mul(limits::OPEN_OF_USER) {
            format!("user {} has {by_user}", who.uid)
        } else {
            return Ok(());
        };
        let told = format!(
            "{holder} files open and may open no more: the daemon's last {free} descriptors are \
             kept for others"
        );
        Err(Error::os(told, Errno::MFILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn whoever_has_most_open_leaves_some_to_the_others() {
        let mut clients = OpenFileCounts::default();
        let mut open = Vec::new();
        let who = |uid, n: u32| FileOpenerIdentity { uid, process: 1 + n };
        // Opens files until it is refused, out of 20,000 descriptors, and returns how many it has opened.
        let mut open_all = |who| {
            let before = open.len();
            while open.len() < 20_000 && clients.may_open(who, 20_000 - open.len() as u64).is_ok() {
                clients.adjust_count(who, 1);
                open.push(who);
            }
            open.len() - before
        };
        let first = open_all(who(1, 0));
        assert!((17_000..18_000).contains(&first), "{first}");
        let second = open_all(who(1, 1));
        assert!(second > 1000, "another program of the same user: {second}");
        for n in 2..50 {
            open_all(who(1, n));
        }
        let other = open_all(who(2, 100));
        assert!(other > 500, "another user: {other}");
        assert!(open_all(who(3, 101)) > 20);
        assert_refused(clients.may_open(who(1, 0), 100), "kept for others");
        open.into_iter().for_each(|who| clients.adjust_count(who, -1));
        assert!(clients.may_open(who(1, 0), 0).is_ok(), "it has nothing open");
        assert!(clients.processes.is_empty() && clients.users.is_empty());
    }
}
