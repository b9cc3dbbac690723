//! Finds the locked files of a FUSE mount. The kernel keeps those locks by itself, and shows them only in `/proc/locks`.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;

use crate::error::{Error, Result};

/// The kernel lists at most one page in each read(2).
const PAGE_BYTES: usize = 4096;

/// The numbers of the inodes of a connection that have a flock or fcntl lock. The read waits up to some 20 ms for the kernel.
pub(crate) fn locked_inodes(connection: u32) -> Result<HashSet<u64>> {
    let read = |first_bytes| match read_list(first_bytes) {
        // The kernel was built without file locks, or /proc was mounted with `subset=pid`.
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(|e| Error::os("cannot read /proc/locks", e)),
    };
    let mut text = read(PAGE_BYTES)?;
    // If a lock ends between two reads, the second skips a line. So a long list is read again, with other boundaries.
    if text.len() > PAGE_BYTES / 2 {
        text += &read(PAGE_BYTES / 2)?;
    }
    Ok(parse(&text, connection))
}

fn read_list(first_bytes: usize) -> std::io::Result<String> {
    let mut file = File::open("/proc/locks")?;
    let mut page = [0; PAGE_BYTES];
    let mut text = String::new();
    let mut bytes = file.read(&mut page[..first_bytes])?;
    while bytes > 0 {
        text += &String::from_utf8_lossy(&page[..bytes]);
        bytes = file.read(&mut page)?;
    }
    Ok(text)
}

fn parse(text: &str, connection: u32) -> HashSet<u64> {
    let device = format!("00:{connection:02x}:");
    let locks = text.lines().filter(|line| line.contains("ADVISORY"));
    locks
        .flat_map(str::split_whitespace)
        .filter_map(|word| word.strip_prefix(&device)?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_and_waiters_count_but_no_lease_and_no_other_device() {
        let text = "1: FLOCK  ADVISORY  WRITE 7 00:12c:72057594037927939 0 EOF\n\
                    1: -> FLOCK  ADVISORY  WRITE 8 00:12c:4 0 EOF\n\
                    2: OFDLCK ADVISORY  READ -1 00:12c:5 0 9\n\
                    3: LEASE  ACTIVE    READ 9 00:12c:6 0 EOF\n\
                    4: POSIX  ADVISORY  WRITE 9 fe:12c:7 0 EOF\n\
                    5: POSIX  ADVISORY  WRITE 9 00:12:8 0 EOF\n";
        assert_eq!(parse(text, 300), HashSet::from_iter([72_057_594_037_927_939, 4, 5]));
    }
}
