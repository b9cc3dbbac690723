//! Remembers the files that a get could not use, so that lookups deny them and the next put replaces them.
//!
//! A get deletes nothing, because its buffer may be what has the wrong length.

use std::collections::HashMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use parking_lot::Mutex;

/// Beyond this the list starts again. A key that is forgotten costs one more failed get.
const MAX_KEYS: usize = 1 << 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    OtherLength,
    Unreadable,
}

/// Tells a file from one that has replaced it.
type Version = (u64, i64, i64);

fn version(file: &Metadata) -> Version {
    (file.len(), file.mtime(), file.mtime_nsec())
}

#[derive(Default)]
pub(crate) struct Damage(Mutex<HashMap<String, (Version, Flaw)>>);

impl Damage {
    pub(crate) fn add(&self, name: &str, file: &Metadata, flaw: Flaw) {
        let mut keys = self.0.lock();
        if keys.len() >= MAX_KEYS {
            keys.clear();
        }
        keys.insert(name.to_owned(), (version(file), flaw));
    }

    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.lock().contains_key(name)
    }

    pub(crate) fn flaw(&self, name: &str, file: &Metadata) -> Option<Flaw> {
        self.0.lock().get(name).filter(|(known, _)| *known == version(file)).map(|&(_, flaw)| flaw)
    }
}
