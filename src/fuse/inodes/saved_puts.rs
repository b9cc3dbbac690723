//! The text that passes the list of unfinished puts to the next mount, since a writer may outlive an unmount.
//!
//! Its first line names the host's boot and the FUSE connection. The other lines are those of the journal.

use std::fmt::Write;

use super::InodeNumberMap;
use super::lines::InodeJournalLine;
use super::places::JournalDirectoryIndex;
use crate::os::kernel::boot_id;

/// What has been saved of the list.
#[derive(Debug, Default)]
pub(super) struct SavedPuts {
    /// The list's last sequence number at the previous look. A put that has not changed since then is worth saving.
    settled: u64,
    /// How many puts were saved, and the highest sequence number among them. Any change of those puts changes the pair.
    summary: Option<(usize, u64)>,
    has_ended: bool,
}

fn first_line(connection: Option<u64>) -> String {
    format!("{} {}\n", boot_id().trim(), connection.unwrap_or(0))
}

impl InodeNumberMap {
    /// Adds the puts that an earlier mount has saved. The journal is more recent than what this connection has saved.
    pub(in crate::fuse) fn add_saved_puts(&self, text: &str, connection: Option<u64>) {
        let is_own = connection.is_some() && text.starts_with(&first_line(connection));
        let (first, lines) = text.split_once('\n').unwrap_or_default();
        let is_of_this_boot = first.split_once(' ').is_some_and(|(boot, _)| boot == boot_id().trim());
        if is_of_this_boot && !is_own {
            let mut saved = JournalDirectoryIndex::read(lines).1.puts;
            saved.mark_earlier_daemons_writers_lost();
            self.add_missing_puts(saved.next_batch_after(&mut 0, usize::MAX));
        }
        let mut puts = self.puts.lock();
        puts.saved.settled = puts.list.last_sequence();
    }

    /// The text to save, if it has changed. Until the last call it leaves out the sound puts that are under way, so that
    /// quick puts cause no write. It is empty if there is no put.
    pub(in crate::fuse) fn changed_puts(&self, connection: Option<u64>, is_last: bool) -> Option<String> {
        let mut guard = self.puts.lock();
        let puts = &mut *guard;
        if puts.saved.has_ended {
            return None;
        }
        puts.saved.has_ended = is_last;
        let settled = std::mem::replace(&mut puts.saved.settled, puts.list.last_sequence());
        let rows = || {
            puts.list.rows().filter(|(sequence, _, put)| is_last || *sequence <= settled || put.may_lack_part)
        };
        let summary = Some(rows().fold((0, 0), |(count, _), (sequence, ..)| (count + 1, sequence)));
        if std::mem::replace(&mut puts.saved.summary, summary) == summary {
            return None;
        }
        let lines: Vec<_> =
            rows().map(|(_, name, put)| InodeJournalLine::Put(name.clone(), Some(put))).collect();
        drop(guard);
        let mut text = if lines.is_empty() { String::new() } else { first_line(connection) };
        for line in lines {
            let _never_fails = write!(text, "{line}");
        }
        Some(text)
    }
}
