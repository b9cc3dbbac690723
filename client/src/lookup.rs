//! Looks many names up in parallel.

use std::io::{ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::drive::Drive;
use crate::error::cannot;
use crate::job::Key;

/// Whether the key has a value. This does not count as a use of it.
pub(crate) fn is_present<B>(drive: &Drive, key: &Key<B>) -> Result<bool> {
    let path = drive.directory.file(key.name());
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => Err(cannot("use", &path, ErrorKind::IsADirectory)),
        Ok(_) => Ok(true),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(cannot("look up", &path, e)),
    }
}

/// Answers for each key whether it has a value.
pub(crate) fn contains<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let sweep = Sweep::new(drive, keys, |drive, key| drive.answer(key, is_present(drive, key)));
    drive.lookups.run(move || match sweep.drive.directory.probe() {
        Ok(()) => sweep.work(),
        Err(e) => sweep.drive.refuse(&sweep.keys, e),
    });
}

/// Brings the keys' inodes into memory, so that the thread that takes them in order does not wait for the disk at each.
pub(crate) fn look_ahead<B: Send + 'static>(drive: &Arc<Drive>, keys: &[Key<B>]) {
    if let [_, later @ ..] = keys
        && !later.is_empty()
    {
        let sweep = Sweep::new(drive, later.to_vec(), |drive, key| {
            if !key.is_answered() {
                let _ = is_present(drive, key);
            }
        });
        drive.lookups.run(move || sweep.work());
    }
}

/// Visits keys on up to `depth` threads.
struct Sweep<B> {
    drive: Arc<Drive>,
    keys: Vec<Key<B>>,
    visit: fn(&Drive, &Key<B>),
    next: AtomicUsize,
    threads: AtomicUsize,
}

impl<B: Send + 'static> Sweep<B> {
    fn new(drive: &Arc<Drive>, keys: Vec<Key<B>>, visit: fn(&Drive, &Key<B>)) -> Arc<Self> {
        Arc::new(Sweep { drive: Arc::clone(drive), keys, visit, next: 0.into(), threads: 1.into() })
    }

    /// Each thread recruits two more. Names in the kernel's cache are all visited before many have started.
    fn work(self: &Arc<Self>) {
        for _ in 0..2 {
            if self.next.load(Ordering::Relaxed) + 1 < self.keys.len()
                && self.threads.fetch_add(1, Ordering::Relaxed) < self.drive.depth
            {
                let sweep = Arc::clone(self);
                self.drive.lookups.run(move || sweep.work());
            }
        }
        while let Some(key) = self.keys.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            (self.visit)(&self.drive, key);
        }
    }
}
