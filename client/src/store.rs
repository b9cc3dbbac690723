//! Puts: one thread creates temporary files in order, the pool writes them, and the first thread renames them in order.
//!
//! Writing under the final name would save a request. But a partial value would then be visible to the writer's own threads,
//! and published if the process exits or the daemon cannot see that it was killed.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use rustix::fs::{
    AtFlags, CWD, OFlags, RenameFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, XattrFlags,
};
use rustix::io::Errno;

use crate::buffer::{Buffer, write_from};
use crate::drive::Drive;
use crate::error::cannot;
use crate::job::Key;
use crate::lookup::{is_present, look_ahead};
use crate::pool::spawn;

/// The queue of a drive's puts. Its thread ends when it is dropped.
pub(crate) struct StoreQueue<B> {
    drive: Arc<Drive>,
    batches: Sender<Vec<Put<B>>>,
}

struct Put<B> {
    key: Key<B>,
    /// The tenant's epoch at submission, or `None` in a plain directory.
    epoch: Option<u64>,
}

/// A temporary file that the pool is writing.
struct Staged {
    path: PathBuf,
    file: Arc<File>,
    written: Receiver<Result<bool>>,
}

impl<B: Buffer> StoreQueue<B> {
    pub(crate) fn new(drive: &Arc<Drive>) -> Result<Self> {
        let (batches, receiver) = channel();
        let writer =
            Writer { drive: Arc::clone(drive), begun: VecDeque::new(), names: RandomState::new(), count: 0 };
        spawn("fencefs-store", move || writer.run(&receiver))?;
        Ok(StoreQueue { drive: Arc::clone(drive), batches })
    }

    pub(crate) fn submit(&self, keys: Vec<Key<B>>, epoch: Option<u64>) {
        look_ahead(&self.drive, &keys);
        // The receiver lives as long as this sender.
        let _ = self.batches.send(keys.into_iter().map(|key| Put { key, epoch }).collect());
    }
}

struct Writer<B> {
    drive: Arc<Drive>,
    /// The puts in flight, oldest first. A key that already has a value stages nothing.
    begun: VecDeque<(Key<B>, Option<Staged>)>,
    /// With `count`, gives temporary names that no other writer uses.
    names: RandomState,
    count: u64,
}

impl<B: Buffer> Writer<B> {
    fn run(mut self, batches: &Receiver<Vec<Put<B>>>) {
        loop {
            let batch = if self.begun.is_empty() { batches.recv().ok() } else { batches.try_recv().ok() };
            match batch {
                Some(batch) => batch.into_iter().for_each(|put| self.begin(put)),
                None if self.begun.is_empty() => return,
                None => self.end_oldest(true),
            }
        }
    }

    fn begin(&mut self, put: Put<B>) {
        self.end_oldest(false);
        // The budget always admits a store when none is in flight.
        while !self.drive.budget.try_begin_store(put.key.shape().length) {
            self.end_oldest(true);
        }
        if put.key.is_answered() {
            return self.end(&put.key, Ok(false));
        }
        match self.stage(&put) {
            Ok(staged) => self.begun.push_back((put.key, staged)),
            Err(e) => self.end(&put.key, Err(e)),
        }
    }

    /// Starts writing a value, unless its key has one.
    fn stage(&mut self, put: &Put<B>) -> Result<Option<Staged>> {
        let directory = &self.drive.directory;
        if is_present(&self.drive, &put.key)? {
            return Ok(None);
        }
        self.count += 1;
        let path = directory.file(&format!(".tmp{:016x}", self.names.hash_one(self.count)));
        let create = || put.key.shape().open(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
        let file = Arc::new(match create() {
            Err(e) if e.kind() == ErrorKind::NotFound => directory.create().and_then(|()| create())?,
            created => created?,
        });
        let (sender, written) = channel();
        let (key, epoch, target) = (put.key.clone(), put.epoch, Arc::clone(&file));
        self.drive.transfers.run(move || {
            let result = write(&key, epoch, &target);
            drop(target);
            let _ = sender.send(result);
        });
        Ok(Some(Staged { path, file, written }))
    }

    /// Ends the oldest put, if its value is written or the caller `waits` for that.
    fn end_oldest(&mut self, waits: bool) {
        let Some((key, staged)) = self.begun.pop_front() else { return };
        let Some(staged) = staged else {
            return self.end(&key, touch(&self.drive.directory.file(key.name())));
        };
        let written = match staged.written.try_recv() {
            Ok(written) => written,
            Err(_) if waits => staged.written.recv().unwrap_or(Ok(false)),
            Err(_) => return self.begun.push_front((key, Some(staged))),
        };
        let result = match written {
            Ok(true) if !key.is_answered() => publish(&staged.path, &self.drive.directory.file(key.name())),
            written => {
                let _ = fs::remove_file(&staged.path);
                written.map(|_| false)
            }
        };
        // The close comes last: it would publish the temporary file as a key of its own.
        drop(staged.file);
        self.end(&key, result);
    }

    fn end(&self, key: &Key<B>, result: Result<bool>) {
        self.drive.budget.end_store(key.shape().length);
        let result = result.map_err(|e| cannot("store", &self.drive.directory.file(key.name()), e));
        match result {
            // After a removal the job's other keys would fail too, during one each after the fence's wait.
            Err(e) if matches!(e.kind(), ErrorKind::StaleNetworkFileHandle | ErrorKind::ResourceBusy) => {
                key.abandon_all(e);
                self.drive.answer(key, Ok(false));
            }
            result => self.drive.answer(key, result),
        }
    }
}

/// Counts a use of a key, so that the start of a prompt is not older than the end that is stored now. False if it is gone.
fn touch(path: &Path) -> Result<bool> {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(UTIME_OMIT) };
    match rustix::fs::utimensat(CWD, path, &times, AtFlags::empty()) {
        // Only its owner may touch a key.
        Ok(()) | Err(Errno::PERM) => Ok(true),
        Err(Errno::NOENT) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

fn write<B: Buffer>(key: &Key<B>, epoch: Option<u64>, file: &File) -> Result<bool> {
    if let Some(epoch) = epoch {
        rustix::fs::fsetxattr(file, "user.fencefs.epoch", epoch.to_string().as_bytes(), XattrFlags::empty())?;
    }
    key.transfer(|buffer| write_from(buffer, file))
}

/// The rename of an open file publishes it, after the daemon has checked the epoch and the quota.
fn publish(temporary: &Path, path: &Path) -> Result<bool> {
    let Err(error) = rustix::fs::renameat_with(CWD, temporary, CWD, path, RenameFlags::NOREPLACE) else {
        return Ok(true);
    };
    let _ = fs::remove_file(temporary);
    match error {
        Errno::EXIST => Ok(true),
        // The kernel repeats a rename that got ESTALE, and by then the daemon has discarded the file.
        Errno::NOENT => {
            Err(Error::new(ErrorKind::StaleNetworkFileHandle, "the tenant was cleared meanwhile"))
        }
        _ => Err(error.into()),
    }
}
