//! Formats the lines of `.fencefs/events`, and queues the lines that each reader has not read yet.

use std::collections::VecDeque;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::key::Tenant;
use crate::printable;
use crate::scope::Generation;
use crate::store::EvictedKeyEvent;
use crate::store::counters::Reason;

/// The most unread bytes that are kept for one reader. Beyond that, its oldest events are dropped and counted.
pub(crate) const MAX_UNREAD_EVENT_BYTES: usize = 1 << 20;

fn to_json_line(object: &Value) -> Arc<[u8]> {
    printable::lines(&format!("{object}\n")).as_bytes().into()
}

pub(crate) fn eviction_line(EvictedKeyEvent { tenant, key, reason, .. }: &EvictedKeyEvent) -> Arc<[u8]> {
    let key = key.as_bytes();
    let mut object = json!({
        "event": if *reason == Reason::Expired { "expired" } else { "evicted" },
        "tenant": tenant.as_str(),
        "key": String::from_utf8_lossy(key),
        "reason": Reason::WORDS[*reason as usize],
    });
    if std::str::from_utf8(key).is_err() {
        object["key_hex"] = key.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat().into();
    }
    to_json_line(&object)
}

pub(crate) fn removal_line(tenant: Option<&Tenant>, generation: Generation) -> Arc<[u8]> {
    let mut object = json!({ "event": "removed", "generation": generation.0 });
    if let Some(tenant) = tenant {
        object["tenant"] = tenant.as_str().into();
    }
    to_json_line(&object)
}

#[derive(Default)]
pub(crate) struct UnreadEvents {
    /// The rest of a line that was longer than the reader's buffer.
    partial: Vec<u8>,
    /// The number of dropped events that the reader has not been told of. They came before `lines`.
    missed: u64,
    lines: VecDeque<Arc<[u8]>>,
    bytes: usize,
}

impl UnreadEvents {
    pub(crate) fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.missed == 0 && self.lines.is_empty()
    }

    pub(crate) fn push(&mut self, line: Arc<[u8]>) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.bytes > MAX_UNREAD_EVENT_BYTES && self.pop().is_some() {
            self.missed += 1;
        }
    }

    pub(crate) fn add_missed_count(&mut self, count: u64) {
        self.missed += count;
    }

    fn pop(&mut self) -> Option<Arc<[u8]>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }

    /// Takes the whole lines that fit into `size` bytes, or the beginning of the first if that one does not.
    pub(crate) fn take_lines_up_to(&mut self, size: usize) -> Vec<u8> {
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
        let mut backlog = UnreadEvents::default();
        for line in ["one\n", "two\n", "three\n", "four\n"] {
            backlog.push(line.as_bytes().into());
        }
        assert_eq!(
            [11, 4, 99, 99].map(|size| backlog.take_lines_up_to(size)),
            [&b"one\ntwo\n"[..], b"thre", b"e\nfour\n", b""]
        );
        assert!(backlog.is_empty());
    }

    #[test]
    fn a_slow_reader_is_told_how_many_it_missed_and_where() {
        let mut backlog = UnreadEvents::default();
        backlog.push(b"first\n"[..].into());
        assert_eq!(backlog.take_lines_up_to(2), b"fi");
        for n in 0..1024 + 12 {
            backlog.push(format!("{n:1023}\n").as_bytes().into());
        }
        assert_eq!(backlog.take_lines_up_to(4096), b"rst\n");
        let text = String::from_utf8(backlog.take_lines_up_to(2 << 20)).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert_eq!((lines[0], lines[1], lines.len()), (r#"{"event":"missed","count":12}"#, "12", 1025));
    }
}
