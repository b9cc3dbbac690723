//! Puts: one thread creates temporary files in order, the pool writes them, and the first thread renames them in order.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Result};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::buffer::{Buffer, write_from};
use crate::drive::Drive;
use crate::error::cannot;
use crate::health::Call;
use crate::job::{Key, abandoned};
use crate::lookup::{count_use, examine, metadata};
use crate::plan::Answer;
use crate::pool::spawn;
use crate::staging::{DESCRIPTION, Temporary, describe};

/// The daemon discards staged values beyond its quota, so one writer stages at most the quota divided by this.
const WRITERS_PER_QUOTA: u64 = 8;

/// The queue of a drive's puts. Its thread ends when it is dropped.
pub(crate) struct StoreQueue<B>(Sender<Vec<Key<B>>>);

struct Put<B> {
    key: Key<B>,
    /// `None` in a plain directory.
    epoch: Option<u64>,
    is_retry: bool,
}

/// A temporary file that the pool is writing, and gives back with the result.
struct Staged {
    written: Receiver<(Temporary, Result<()>)>,
    replaces: bool,
    is_direct: bool,
}

impl<B: Buffer> StoreQueue<B> {
    pub(crate) fn new(drive: &Arc<Drive>) -> Result<Self> {
        let (batches, receiver) = channel();
        let writer = Writer { drive: Arc::clone(drive), begun: VecDeque::new(), retries: Vec::new() };
        spawn("fencefs-store", move || writer.run(&receiver))?;
        Ok(StoreQueue(batches))
    }

    pub(crate) fn submit(&self, keys: Vec<Key<B>>) {
        // The receiver lives as long as this sender.
        let _ = self.0.send(keys);
    }
}

struct Writer<B> {
    drive: Arc<Drive>,
    /// The puts in flight, oldest first. A key that already has a value stages nothing.
    begun: VecDeque<(Put<B>, Option<Staged>)>,
    /// Puts that failed, and get a second attempt with nothing else in flight.
    retries: Vec<Put<B>>,
}

impl<B: Buffer> Writer<B> {
    fn run(mut self, batches: &Receiver<Vec<Key<B>>>) {
        loop {
            self.retry();
            let batch = if self.begun.is_empty() { batches.recv().ok() } else { batches.try_recv().ok() };
            match batch {
                Some(keys) => self.begin_batch(keys),
                None if self.begun.is_empty() => return,
                None => self.end_oldest(true),
            }
        }
    }

    fn begin_batch(&mut self, keys: Vec<Key<B>>) {
        let status = match self.drive.status.admit(keys[0].submission()) {
            Ok(Some(status)) => status,
            Ok(None) => return self.fence(&keys[0]),
            Err(e) => return self.drive.refuse(&keys[0], e),
        };
        self.drive
            .budget
            .limit_stores(usize::try_from(status.size / WRITERS_PER_QUOTA).unwrap_or(usize::MAX));
        if let Some(text) = self.drive.directory.description.get()
            && let Ok(None) = metadata(&self.drive, DESCRIPTION)
        {
            // The puts meet and report the same failure.
            let _ = self
                .drive
                .health
                .watch(Call::Metadata, || describe(&self.drive.directory, text, status.epoch));
        }
        for key in keys {
            self.retry();
            if status.epoch.is_some() && key.shape().length as u64 > status.size {
                let cause =
                    format!("its {} bytes exceed the quota of {} bytes", key.shape().length, status.size);
                self.drive.answer(&key, "store", Err(Error::new(ErrorKind::StorageFull, cause)));
            } else {
                self.begin(Put { key, epoch: status.epoch, is_retry: false });
            }
        }
    }

    fn retry(&mut self) {
        while !self.retries.is_empty() && !self.begun.is_empty() {
            self.end_oldest(true);
        }
        for put in std::mem::take(&mut self.retries) {
            self.begin(Put { is_retry: true, ..put });
            self.end_oldest(true);
        }
    }

    fn begin(&mut self, put: Put<B>) {
        self.end_oldest(false);
        // The budget always admits a store when none is in flight.
        while !self.drive.budget.try_begin_store(put.key.shape().length) {
            self.end_oldest(true);
        }
        match self.stage(&put) {
            Ok(staged) => self.begun.push_back((put, staged)),
            Err(e) => self.end(put, false, Err(e)),
        }
    }

    /// Starts writing a value, unless its key has a usable one.
    fn stage(&self, put: &Put<B>) -> Result<Option<Staged>> {
        if put.key.is_answered() {
            return Err(abandoned());
        }
        let replaces = match examine(&self.drive, &put.key)? {
            Answer::Present => return Ok(None),
            answer => answer == Answer::Damaged,
        };
        let (drive, key, epoch) = (Arc::clone(&self.drive), put.key.clone(), put.epoch);
        let wants_direct = drive.uses_direct(key.shape());
        let temporary =
            drive.health.watch(Call::Metadata, || Temporary::create(&drive.directory, wants_direct))?;
        let (is_direct, (sender, written)) = (temporary.is_direct, channel());
        self.drive.transfers.run(move || {
            let result = drive.health.watch(Call::Write, || {
                let file = temporary.for_epoch(epoch)?;
                key.transfer(|buffer| write_from(buffer, file, is_direct))
            });
            let _ = sender.send((temporary, result));
        });
        Ok(Some(Staged { written, replaces, is_direct }))
    }

    /// Ends the oldest put, if its value is written or the caller `waits` for that.
    fn end_oldest(&mut self, waits: bool) {
        let Some((put, staged)) = self.begun.pop_front() else { return };
        let Some(staged) = staged else {
            // The use keeps the start of a prompt from being older than the end that is stored now.
            let result = count_use(&self.drive, put.key.name());
            let result = result
                .and_then(|is_there| is_there.then_some(Answer::Done).ok_or(ErrorKind::NotFound.into()));
            return self.end(put, false, result);
        };
        let written = match staged.written.try_recv() {
            Ok(written) => Ok(written),
            Err(_) if waits => staged.written.recv().map_err(Error::other),
            Err(_) => return self.begun.push_front((put, Some(staged))),
        };
        let result = self.drive.health.watch(Call::Metadata, || {
            let (temporary, result) = written?;
            result.and_then(|()| self.publish(&put.key, temporary, staged.replaces))
        });
        self.end(put, staged.is_direct, result);
    }

    fn publish(&self, key: &Key<B>, temporary: Temporary, replaces: bool) -> Result<Answer> {
        if key.is_answered() {
            return Err(abandoned());
        }
        let (is_direct, length) = (temporary.is_direct, key.shape().length);
        if !temporary.publish(&self.drive.directory.file(key.name()), replaces)? {
            return Ok(Answer::Done);
        }
        // A get has reported the damage that it found.
        if replaces && !self.drive.damage.has(key.name()) {
            self.drive.report_damage(key.name(), || {
                format!("had another length, and was replaced by a value of {length} bytes")
            });
        }
        self.drive.count_transfer(Call::Write, length, is_direct);
        Ok(Answer::Transferred)
    }

    fn end(&mut self, put: Put<B>, was_direct: bool, result: Result<Answer>) {
        self.drive.budget.end_store(put.key.shape().length);
        match &result {
            Ok(_) => self.drive.damage.remove(put.key.name()),
            Err(_) if put.key.is_answered() => {}
            Err(e) if may_be_removal(e) && self.was_cleared(&put) => return self.fence(&put.key),
            Err(e) if !put.is_retry && (was_direct && self.drive.gives_up_direct(e) || may_pass(e)) => {
                return self.retries.push(put);
            }
            Err(_) => {}
        }
        self.drive.answer(&put.key, "store", result);
    }

    fn was_cleared(&self, put: &Put<B>) -> bool {
        let status = self.drive.health.probe(|| self.drive.directory.status());
        status.is_ok_and(|status| status.is_removing || status.epoch != put.epoch)
    }

    /// After a removal the job's other keys would fail too, during one each after the fence's wait.
    fn fence(&self, key: &Key<B>) {
        let cause = Error::new(ErrorKind::StaleNetworkFileHandle, "the tenant was cleared meanwhile");
        key.abandon_all(Answer::Fenced, cannot("store", &self.drive.directory.file(key.name()), cause));
    }
}

/// The kernel repeats a rename that got ESTALE, and gets ENOENT because the daemon has discarded the file.
fn may_be_removal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StaleNetworkFileHandle | ErrorKind::ResourceBusy | ErrorKind::NotFound)
}

/// Whether a second attempt may succeed: other staged values took the room, or a file or directory vanished meanwhile.
fn may_pass(error: &Error) -> bool {
    may_be_removal(error) || matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
