//! The readers of the event feed, and their unread lines.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use fuser::{PollEvents, PollNotifier};
use parking_lot::Mutex;

use crate::key::Tenant;
use crate::os::access::Credentials;

/// Most unread bytes of a reader. Beyond that its oldest events are dropped and counted.
const MOST_BYTES: usize = 1 << 20;

pub(super) struct Reader {
    pub(super) who: Credentials,
    /// Whose feed it is; `None` at the root.
    pub(super) tenant: Option<Tenant>,
    pub(super) backlog: Backlog,
    /// It gets no more events, and end of file after its backlog.
    pub(super) has_ended: bool,
    pub(super) polled: Option<PollNotifier>,
}

impl Reader {
    pub(super) fn is_ready(&self) -> bool {
        self.has_ended || !self.backlog.is_empty()
    }
}

/// The open feeds, by handle.
#[derive(Default)]
pub(super) struct Readers(pub(super) Mutex<HashMap<u64, Reader>>);

impl Readers {
    /// Takes the notifiers of all who poll.
    pub(super) fn take_polled(&self) -> Vec<PollNotifier> {
        self.0.lock().values_mut().filter_map(|reader| reader.polled.take()).collect()
    }

    /// What a read returns now; `None` if it has to wait.
    pub(super) fn take(&self, handle: u64, size: u32) -> Option<Vec<u8>> {
        let mut readers = self.0.lock();
        let Some(reader) = readers.get_mut(&handle) else { return Some(Vec::new()) };
        reader.is_ready().then(|| reader.backlog.take(size as usize))
    }

    /// What a reader is ready for; `notifier` is told when that changes.
    pub(super) fn poll(&self, handle: u64, notifier: Option<PollNotifier>) -> PollEvents {
        let mut readers = self.0.lock();
        let Some(reader) = readers.get_mut(&handle) else { return PollEvents::POLLERR };
        reader.polled = notifier.or(reader.polled.take());
        if reader.is_ready() { PollEvents::POLLIN } else { PollEvents::empty() }
    }
}

#[derive(Default)]
pub(super) struct Backlog {
    /// The rest of a line that was longer than the reader's buffer.
    partial: Vec<u8>,
    /// Events that were dropped; they came before `lines`.
    missed: u64,
    lines: VecDeque<Arc<[u8]>>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.missed == 0 && self.lines.is_empty()
    }

    pub(super) fn push(&mut self, line: Arc<[u8]>) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.bytes > MOST_BYTES && self.pop().is_some() {
            self.missed += 1;
        }
    }

    pub(super) fn miss(&mut self, count: u64) {
        self.missed += count;
    }

    fn pop(&mut self) -> Option<Arc<[u8]>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }

    /// Takes the whole lines that fit into `size` bytes, or the beginning of the first if that one does not.
    pub(super) fn take(&mut self, size: usize) -> Vec<u8> {
        let mut text = std::mem::take(&mut self.partial);
        if text.is_empty() {
            text = match std::mem::take(&mut self.missed) {
                0 => self.pop().map_or_else(Vec::new, |line| line.to_vec()),
                count => format!("{{\"event\":\"missed\",\"count\":{count}}}\n").into_bytes(),
            };
        }
        self.partial = text.split_off(size.min(text.len()));
        while self.missed == 0 && self.lines.front().is_some_and(|line| text.len() + line.len() <= size) {
            text.extend_from_slice(&self.pop().unwrap_or_default());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_only_for_a_buffer_that_holds_none() {
        let mut backlog = Backlog::default();
        for line in ["one\n", "two\n", "three\n", "four\n"] {
            backlog.push(line.as_bytes().into());
        }
        assert_eq!(
            [11, 4, 99, 99].map(|size| backlog.take(size)),
            [&b"one\ntwo\n"[..], b"thre", b"e\nfour\n", b""]
        );
        assert!(backlog.is_empty());
    }

    #[test]
    fn a_slow_reader_is_told_how_many_it_missed_and_where() {
        let mut backlog = Backlog::default();
        backlog.push(b"first\n"[..].into());
        assert_eq!(backlog.take(2), b"fi");
        for n in 0..1024 + 12 {
            backlog.push(format!("{n:1023}\n").as_bytes().into());
        }
        assert_eq!(backlog.take(4096), b"rst\n");
        let text = String::from_utf8(backlog.take(2 << 20)).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert_eq!((lines[0], lines[1], lines.len()), (r#"{"event":"missed","count":12}"#, "12", 1025));
    }
}
