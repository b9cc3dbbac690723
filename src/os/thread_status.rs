//! `/proc/TID/status`. Reading it takes no lock that a thread in execve(2) could hold, so it is safe during any request.

use std::fs::File;
use std::io::Read;

/// The fields of a thread's status. A thread that is gone, or in a foreign PID namespace, has none.
#[derive(Default)]
pub(super) struct ThreadStatus(String);

impl ThreadStatus {
    pub(super) fn of(tid: u32) -> ThreadStatus {
        if tid == 0 { ThreadStatus::default() } else { ThreadStatus::read(&format!("/proc/{tid}/status")) }
    }

    /// The status of this process, whichever PID namespace /proc belongs to.
    pub(super) fn own() -> ThreadStatus {
        ThreadStatus::read("/proc/self/status")
    }

    fn read(path: &str) -> ThreadStatus {
        // The file reports no length, so `std::fs::read` would begin with 32 bytes and take eight calls.
        let mut bytes = Vec::with_capacity(4096);
        let length = File::open(path).and_then(|file| file.take(u64::MAX).read_to_end(&mut bytes));
        // A program's name can be any bytes.
        ThreadStatus(String::from_utf8_lossy(&bytes[..length.unwrap_or(0)]).into_owned())
    }

    pub(super) fn text(&self, field: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).map(str::trim)
    }

    pub(super) fn number(&self, field: &str) -> Option<u32> {
        self.text(field)?.parse().ok()
    }

    pub(super) fn numbers(&self, field: &str) -> Option<Vec<u32>> {
        self.text(field)?.split_ascii_whitespace().map(|number| number.parse().ok()).collect()
    }

    /// A field that is a hexadecimal bit mask.
    pub(super) fn mask(&self, field: &str) -> Option<u64> {
        u64::from_str_radix(self.text(field)?, 16).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_whole_name() {
        let status =
            ThreadStatus("Name:\tPid: 9\nPidfd:\t3\nPid:\t7\nGroups:\t \nUid:\t1\t2\nCapEff:\t001f\n".into());
        assert_eq!((status.number("Pid"), status.mask("CapEff")), (Some(7), Some(31)));
        assert_eq!((status.numbers("Uid"), status.numbers("Groups")), (Some(vec![1, 2]), Some(vec![])));
        assert_eq!(ThreadStatus::of(0).numbers("Groups"), None);
    }
}
