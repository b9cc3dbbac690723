//! Puts: the pool writes the values, and one thread publishes them in order.
//!
//! On a mount the pool creates unnamed files (O_TMPFILE), and one ioctl links several. Where that is unsupported, the
//! publishing thread also creates the files, under temporary names, and renames each.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Result};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::buffer::{Buffer, write_from};
use crate::drive::Drive;
use crate::error::cannot;
use crate::health::CallKind;
use crate::job::{Key, abandoned};
use crate::lookup::{examine, metadata};
use crate::plan::Answer;
use crate::pool::spawn;
use crate::staging::{DESCRIPTION, Temporary, describe, is_pinned};
use crate::touch::{Expiry, count_use};
use crate::unnamed::{self, Unnamed};

/// The daemon discards staged values beyond its quota, so one writer stages at most the quota divided by this.
const WRITERS_PER_QUOTA: u64 = 8;
/// Written files are collected until there are this many, and are then linked by one ioctl.
const LINKS_AT_ONCE: usize = 16;
/// How long a written file waits for others. A daemon that hands its mount over holds new files back until the open ones are closed.
const LINK_WAIT: Duration = Duration::from_millis(50);

/// The queue of a drive's puts. Its thread ends when it is dropped.
pub(crate) struct PutQueue<B>(Sender<Vec<Key<B>>>);

struct Put<B> {
    key: Key<B>,
    /// The tenant's epoch in which the put may be published. `None` in a plain directory.
    epoch: Option<u64>,
    attempt: Attempt,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Second,
    /// A third attempt, without the replaced value's pin: two failed for the quota, maybe for the tenant's limit on pins.
    WithoutPin,
}

/// The file to which a put writes its value before it is published.
enum Staged {
    /// The key has a usable value already.
    Nothing,
    Named {
        temporary: Temporary,
        replaces: bool,
    },
    Unnamed(Unnamed),
}

/// Whether the drive takes unnamed files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnnamedSupport {
    /// Each put tries an unnamed file, on the publishing thread, since a newer daemon may take over at any time.
    Unknown,
    Seen,
    /// The ioctl was refused.
    Never,
}

/// Whether a put's file has O_DIRECT, and the file once it is written.
type Written = (bool, Result<Staged>);

impl<B: Buffer> PutQueue<B> {
    pub(crate) fn new(drive: &Arc<Drive>) -> Result<Self> {
        let (batches, receiver) = channel();
        let writer = PutWriter {
            drive: Arc::clone(drive),
            support: UnnamedSupport::Unknown,
            begun: VecDeque::new(),
            written: Vec::new(),
            link_by: Instant::now(),
            retries: Vec::new(),
        };
        spawn("fencefs-put", move || writer.run(&receiver))?;
        Ok(PutQueue(batches))
    }

    pub(crate) fn submit(&self, keys: Vec<Key<B>>) {
        // The receiver lives as long as this sender.
        let _ = self.0.send(keys);
    }
}

struct PutWriter<B> {
    drive: Arc<Drive>,
    support: UnnamedSupport,
    /// The puts whose values the pool is writing, oldest first.
    begun: VecDeque<(Put<B>, Receiver<Written>)>,
    /// Written puts of one epoch, whose unnamed files wait to be linked, until `link_by` at the latest.
    written: Vec<(Put<B>, Unnamed)>,
    link_by: Instant,
    /// Puts that failed, and get another attempt with nothing else in flight.
    retries: Vec<Put<B>>,
}

impl<B: Buffer> PutWriter<B> {
    fn run(mut self, batches: &Receiver<Vec<Key<B>>>) {
        loop {
            self.retry();
            let batch = if self.is_idle() { batches.recv().ok() } else { batches.try_recv().ok() };
            match batch {
                Some(keys) => self.begin_batch(keys),
                None if self.is_idle() => return,
                None => self.advance(),
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.begun.is_empty() && self.written.is_empty()
    }

    /// Collects the oldest put from the pool, or links the written files if the pool has no put left.
    fn advance(&mut self) {
        if self.begun.is_empty() { self.link() } else { self.collect_oldest(true) }
    }

    fn begin_batch(&mut self, keys: Vec<Key<B>>) {
        let status = match self.drive.status.admit(keys[0].submission()) {
            Ok(Some(status)) => status,
            Ok(None) => return self.fail_after_removal(&keys[0]),
            Err(e) => return self.drive.refuse(&keys[0], e),
        };
        self.drive.budget.limit_puts(usize::try_from(status.size / WRITERS_PER_QUOTA).unwrap_or(usize::MAX));
        if let Some(text) = self.drive.directory.description.get()
            && let Ok(None) = metadata(&self.drive, DESCRIPTION)
        {
            // Ignore a failure: the puts will meet and report the same one.
            let _ = self
                .drive
                .health
                .watch(CallKind::Metadata, || describe(&self.drive.directory, text, status.epoch));
        }
        for key in keys {
            self.retry();
            if status.epoch.is_some() && key.shape().length as u64 > status.size {
                let cause =
                    format!("its {} bytes exceed the quota of {} bytes", key.shape().length, status.size);
                self.drive.answer(&key, "store", Err(Error::new(ErrorKind::StorageFull, cause)));
            } else {
                self.begin(Put { key, epoch: status.epoch, attempt: Attempt::First });
            }
        }
    }

    fn retry(&mut self) {
        while !self.retries.is_empty() {
            self.finish_all();
            for put in std::mem::take(&mut self.retries) {
                self.begin(put);
                self.finish_all();
            }
        }
    }

    fn finish_all(&mut self) {
        while !self.is_idle() {
            self.advance();
        }
    }

    fn begin(&mut self, put: Put<B>) {
        self.collect_oldest(false);
        // The budget always admits a put when none is in flight.
        let mut has_waited = false;
        while !self.drive.budget.try_begin_put(put.key.shape().length) {
            // Only a link frees bytes of the budget. Link once half the puts are written, so the rest keep the disk busy.
            if self.begun.is_empty() || has_waited && self.written.len() >= self.begun.len() {
                self.link();
                has_waited = false;
            } else {
                self.collect_oldest(true);
                has_waited = true;
            }
        }
        let drive = Arc::clone(&self.drive);
        let key = put.key.clone();
        let epoch = put.epoch;
        let may_be_unnamed = epoch.is_some() && self.support != UnnamedSupport::Never;
        let (sender, written) = channel();
        match (self.support != UnnamedSupport::Seen).then(|| create(&drive, &key, may_be_unnamed)) {
            Some(done @ (Ok(Staged::Nothing) | Err(_))) => drop(sender.send((false, done))),
            created => {
                if let Some(Ok(Staged::Unnamed(_))) = created {
                    self.support = UnnamedSupport::Seen;
                }
                self.drive.transfers.run(move || {
                    let created = created.unwrap_or_else(|| create(&drive, &key, may_be_unnamed));
                    let _ = sender.send(
                        created.map_or_else(|e| (false, Err(e)), |staged| write(&drive, &key, epoch, staged)),
                    );
                });
            }
        }
        self.begun.push_back((put, written));
    }

    /// Takes the oldest put from the pool, if its value is written or the caller `waits` for that.
    fn collect_oldest(&mut self, waits: bool) {
        let Some((put, receiver)) = self.begun.pop_front() else { return };
        let patience = match waits {
            true if self.written.is_empty() => Duration::MAX,
            true => self.link_by.saturating_duration_since(Instant::now()),
            false => Duration::ZERO,
        };
        let (is_direct, staged) = match receiver.recv_timeout(patience) {
            Ok(written) => written,
            Err(e @ RecvTimeoutError::Disconnected) => (false, Err(Error::other(e))),
            Err(RecvTimeoutError::Timeout) => {
                self.begun.push_front((put, receiver));
                if waits {
                    self.link();
                }
                return;
            }
        };
        let result = match staged {
            Ok(Staged::Unnamed(file)) => return self.add_written(put, file),
            Ok(Staged::Named { temporary, replaces }) => {
                self.link();
                if !replaces && self.support == UnnamedSupport::Seen {
                    self.support = UnnamedSupport::Unknown;
                }
                self.drive.health.watch(CallKind::Metadata, || self.publish(&put, temporary, replaces))
            }
            Ok(Staged::Nothing) => {
                self.link();
                // Count a use, or the existing start of a prompt would be older for eviction than the end that is put now.
                count_use(&self.drive, put.key.name(), Expiry::Kept)
                    .and_then(|is_there| is_there.then_some(Answer::Done).ok_or(ErrorKind::NotFound.into()))
            }
            Err(e) => Err(e),
        };
        self.end(put, is_direct, result);
    }

    fn add_written(&mut self, put: Put<B>, file: Unnamed) {
        let names = self.written.iter().map(|(put, _)| put).chain([&put]).map(|put| put.key.name());
        if !unnamed::has_room_for(names)
            || self.written.first().is_some_and(|(first, _)| first.epoch != put.epoch)
        {
            self.link();
        }
        if self.written.is_empty() {
            self.link_by = Instant::now() + LINK_WAIT;
        }
        self.written.push((put, file));
        self.drive.budget.set_written(self.written.len());
        if self.written.len() >= LINKS_AT_ONCE {
            self.link();
        }
    }

    /// Publishes the unnamed files that are written, and ends their puts.
    fn link(&mut self) {
        let Some(epoch) = self.written.first().and_then(|(put, _)| put.epoch) else { return };
        let (wanted, given_up): (Vec<_>, Vec<_>) =
            self.written.drain(..).partition(|(put, _)| !put.key.is_answered());
        let (puts, files): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
        let were_direct: Vec<_> = files.iter().map(|file| file.is_direct).collect();
        let linked = self.drive.health.watch(CallKind::Metadata, || {
            Ok(unnamed::link(files.into_iter().zip(puts.iter().map(|put| put.key.name())).collect(), epoch)?)
        });
        self.drive.budget.set_written(0);
        given_up.into_iter().for_each(|(put, _)| self.end(put, false, Err(abandoned())));
        let results = match linked.map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::IO)) {
            Err(e) if unnamed::is_unavailable(e) => {
                self.support = UnnamedSupport::Never;
                puts.iter().for_each(|put| self.drive.budget.end_put(put.key.shape().length));
                return self
                    .retries
                    .extend(puts.into_iter().map(|put| Put { attempt: Attempt::Second, ..put }));
            }
            Err(e) => vec![Err(e); puts.len()],
            Ok(results) => results,
        };
        for ((put, is_direct), result) in puts.into_iter().zip(were_direct).zip(results) {
            let result = match result {
                Ok(()) => {
                    self.drive.count_transfer(CallKind::Write, put.key.shape().length, is_direct);
                    Ok(Answer::Transferred)
                }
                // Another writer has put the key first.
                Err(Errno::EXIST) => Ok(Answer::Done),
                Err(e) => Err(e.into()),
            };
            self.end(put, false, result);
        }
    }

    fn publish(&self, put: &Put<B>, temporary: Temporary, replaces: bool) -> Result<Answer> {
        let key = &put.key;
        let keeps_pin = put.attempt != Attempt::WithoutPin;
        if key.is_answered() {
            return Err(abandoned());
        }
        let is_direct = temporary.is_direct;
        let length = key.shape().length;
        let target = self.drive.directory.file(key.name());
        if replaces && !self.drive.directory.is_plain() {
            temporary.inherit_from(&target, keeps_pin)?;
        }
        if !temporary.publish(&target, replaces)? {
            return Ok(Answer::Done);
        }
        if replaces && !keeps_pin {
            self.drive.warnings.warn("pin", || {
                format!("{target:?} was replaced and is no longer pinned, because the new value exceeds the tenant's limit for pins")
            });
        }
        // If a get found the damage, it has already reported it.
        if replaces && !self.drive.damage.has(key.name()) {
            self.drive.report_damage(key.name(), || {
                format!("had another length, and was replaced by a value of {length} bytes")
            });
        }
        self.drive.count_transfer(CallKind::Write, length, is_direct);
        Ok(Answer::Transferred)
    }

    fn end(&mut self, put: Put<B>, was_direct: bool, result: Result<Answer>) {
        self.drive.budget.end_put(put.key.shape().length);
        match &result {
            Ok(_) => self.drive.damage.remove(put.key.name()),
            Err(_) if put.key.is_answered() => {}
            Err(e) if may_be_removal(e) && self.was_cleared(&put) => {
                return self.fail_after_removal(&put.key);
            }
            Err(e) => {
                if let Some(attempt) = self.next_attempt(&put, was_direct, e) {
                    return self.retries.push(Put { attempt, ..put });
                }
            }
        }
        self.drive.answer(&put.key, "store", result);
    }

    fn next_attempt(&self, put: &Put<B>, was_direct: bool, error: &Error) -> Option<Attempt> {
        match put.attempt {
            Attempt::First => (was_direct && self.drive.gives_up_direct(error)
                || may_succeed_on_retry(error))
            .then_some(Attempt::Second),
            Attempt::Second if error.kind() == ErrorKind::QuotaExceeded => {
                let target = self.drive.directory.file(put.key.name());
                let has_pin = self.drive.health.watch(CallKind::Metadata, || Ok(is_pinned(&target)));
                has_pin.ok()?.then_some(Attempt::WithoutPin)
            }
            Attempt::Second | Attempt::WithoutPin => None,
        }
    }

    fn was_cleared(&self, put: &Put<B>) -> bool {
        let status = self.drive.health.probe(|| self.drive.directory.status());
        status.is_ok_and(|status| status.is_removing || status.epoch != put.epoch)
    }

    /// Fails all the job's puts on this drive after a removal. Each would fail anyway, maybe after waiting at the fence.
    fn fail_after_removal(&self, key: &Key<B>) {
        let cause = Error::new(ErrorKind::StaleNetworkFileHandle, "the tenant was cleared meanwhile");
        key.abandon_all(Answer::Fenced, cannot("store", &self.drive.directory.file(key.name()), cause));
    }
}

/// Creates the file of a put, unless its key has a usable value.
fn create<B>(drive: &Drive, key: &Key<B>, may_be_unnamed: bool) -> Result<Staged> {
    if key.is_answered() {
        return Err(abandoned());
    }
    let replaces = match examine(drive, key)? {
        Answer::Present => return Ok(Staged::Nothing),
        answer => answer == Answer::Damaged,
    };
    let wants_direct = drive.uses_direct(key.shape());
    drive.health.watch(CallKind::Metadata, || {
        // A link cannot replace an existing file, so a replacement needs a rename.
        if may_be_unnamed
            && !replaces
            && let Some(file) = Unnamed::create(&drive.directory, wants_direct)?
        {
            return Ok(Staged::Unnamed(file));
        }
        Ok(Staged::Named { temporary: Temporary::create(&drive.directory, wants_direct)?, replaces })
    })
}

fn write<B: Buffer>(drive: &Drive, key: &Key<B>, epoch: Option<u64>, staged: Staged) -> Written {
    let is_direct = match &staged {
        Staged::Nothing => return (false, Ok(staged)),
        Staged::Named { temporary, .. } => temporary.is_direct,
        Staged::Unnamed(file) => file.is_direct,
    };
    // The closure owns the file, so that its removal after a failure is watched too.
    let written = drive.health.watch(CallKind::Write, move || {
        let file = match &staged {
            Staged::Nothing => return Ok(staged),
            Staged::Named { temporary, .. } => temporary.for_epoch(epoch)?,
            Staged::Unnamed(unnamed) => &unnamed.file,
        };
        key.transfer(|buffer| write_from(buffer, file, is_direct)).map(|()| staged)
    });
    (is_direct, written)
}

/// Whether a removal may have caused an error. ENOENT counts: the kernel retries after ESTALE, when the file is gone.
fn may_be_removal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StaleNetworkFileHandle | ErrorKind::ResourceBusy | ErrorKind::NotFound)
}

/// Whether a second attempt may succeed: other staged values took the room, or a file or directory vanished meanwhile.
fn may_succeed_on_retry(error: &Error) -> bool {
    may_be_removal(error) || matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
