//! Remembers the files that a get could not use, so that lookups report them as missing and the next put replaces them.
//!
//! A get does not delete a file of the wrong length, because that length may be the fault of the caller's buffer.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::facts::KeyFileStat;

/// At this many keys the list is emptied. A key that is forgotten costs one more failed get.
const MAX_DAMAGED_KEYS: usize = 1 << 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DamageKind {
    OtherLength,
    Unreadable,
}

#[derive(Default)]
pub(crate) struct DamagedFiles(Mutex<HashMap<String, (KeyFileStat, DamageKind)>>);

impl DamagedFiles {
    pub(crate) fn add(&self, name: &str, file: &KeyFileStat, flaw: DamageKind) {
        let mut keys = self.0.lock();
        if keys.len() >= MAX_DAMAGED_KEYS {
            keys.clear();
        }
        keys.insert(name.to_owned(), (*file, flaw));
    }

    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.lock().contains_key(name)
    }

    pub(crate) fn damage_of(&self, name: &str, file: &KeyFileStat) -> Option<DamageKind> {
        self.0.lock().get(name).filter(|(known, _)| known == file).map(|&(_, flaw)| flaw)
    }
}
