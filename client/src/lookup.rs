//! Finding and deleting keys.

use std::fs;
use std::io::{ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::fs::CWD;

use crate::damage::Flaw;
use crate::drive::Drive;
use crate::facts::Facts;
use crate::health::Call;
use crate::job::Key;
use crate::plan::{Answer, Kind};
use crate::pool::Pool;

/// After so many keys a thread lets other jobs go first, so that a long job does not hold up a short one.
const KEYS_PER_TURN: usize = 16;

/// Runs a call on a key's file. `None` means that there is no such file.
pub(crate) fn on_file<T>(drive: &Drive, call: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    match drive.health.watch(Call::Metadata, call) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// This does not count as a use of the key.
pub(crate) fn metadata(drive: &Drive, name: &str) -> Result<Option<Facts>> {
    match on_file(drive, || Facts::of(CWD, &drive.directory.file(name)))? {
        Some(file) if file.is_directory => Err(ErrorKind::IsADirectory.into()),
        file => Ok(file),
    }
}

/// Whether the drive has a value that the key's job can use.
pub(crate) fn examine<B>(drive: &Drive, key: &Key<B>) -> Result<Answer> {
    let Some(file) = metadata(drive, key.name())? else { return Ok(Answer::Absent) };
    let flaw = drive.damage.flaw(key.name(), &file);
    let is_usable = match key.kind() {
        // The load finds out.
        Kind::Get => true,
        Kind::Put => file.length == key.shape().length as u64 && flaw != Some(Flaw::Unreadable),
        _ => flaw.is_none(),
    };
    Ok(if is_usable { Answer::Present } else { Answer::Damaged })
}

pub(crate) fn find<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let pool = if keys[0].kind() == Kind::BackgroundContains { background } else { lookups };
    Sweep::new(drive, pool, keys, |drive, key| drive.answer(key, "look up", examine(drive, key)))
        .probe_and_start();
}

pub(crate) fn delete<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let visit = |drive: &Drive, key: &Key<B>| {
        let deleted = on_file(drive, || fs::remove_file(drive.directory.file(key.name())));
        if let Ok(Some(())) = deleted {
            drive.report_loss(key.name(), "deleted");
        }
        drive.answer(key, "delete", deleted.map(|file| file.map_or(Answer::Absent, |()| Answer::Done)));
    };
    Sweep::new(drive, lookups, keys, visit).probe_and_start();
}

/// Brings the keys' inodes into memory, so that the thread that takes them in order does not wait for the disk at each.
pub(crate) fn look_ahead<B: Send + 'static>(drive: &Arc<Drive>, keys: &[Key<B>]) {
    if let [_, later @ ..] = keys
        && !later.is_empty()
    {
        Sweep::new(drive, lookups, later.to_vec(), |drive, key| drop(metadata(drive, key.name()))).queue();
    }
}

fn lookups(drive: &Drive) -> &Pool {
    &drive.lookups
}

fn background(drive: &Drive) -> &Pool {
    &drive.background
}

/// Visits the keys that have no answer yet, on the threads of a pool.
struct Sweep<B> {
    drive: Arc<Drive>,
    pool: fn(&Drive) -> &Pool,
    keys: Vec<Key<B>>,
    visit: fn(&Drive, &Key<B>),
    next: AtomicUsize,
    threads: AtomicUsize,
}

impl<B: Send + 'static> Sweep<B> {
    fn new(
        drive: &Arc<Drive>,
        pool: fn(&Drive) -> &Pool,
        keys: Vec<Key<B>>,
        visit: fn(&Drive, &Key<B>),
    ) -> Arc<Self> {
        Arc::new(Sweep { drive: Arc::clone(drive), pool, keys, visit, next: 0.into(), threads: 1.into() })
    }

    fn pool(&self) -> &Pool {
        (self.pool)(&self.drive)
    }

    fn probe_and_start(self: &Arc<Self>) {
        let sweep = Arc::clone(self);
        self.pool().run(move || match sweep.drive.probe() {
            Ok(()) => sweep.work(),
            Err(e) => sweep.drive.refuse(&sweep.keys[0], e),
        });
    }

    fn queue(self: &Arc<Self>) {
        let sweep = Arc::clone(self);
        self.pool().run(move || sweep.work());
    }

    /// Each thread recruits two more. Names in the kernel's cache are all visited before many have started.
    fn work(self: &Arc<Self>) {
        for _ in 0..2 {
            if self.next.load(Ordering::Relaxed) + 1 < self.keys.len()
                && self.threads.fetch_add(1, Ordering::Relaxed) < self.pool().max_threads()
            {
                self.queue();
            }
        }
        let mut visited = 0;
        while let Some(key) = self.keys.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            if !key.is_answered() {
                (self.visit)(&self.drive, key);
            }
            visited += 1;
            if visited % KEYS_PER_TURN == 0 && self.pool().has_backlog() {
                return self.queue();
            }
        }
    }
}
