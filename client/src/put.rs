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
use crate::checksum;
use crate::drive::Drive;
use crate::error::failed_action_error;
use crate::health::SyscallKind;
use crate::job::{JobKeyOnDrive, abandoned_key_error};
use crate::lookup::{check_for_usable_value, stat_key_file};
use crate::plan::{DriveAnswer, JobKind};
use crate::pool::spawn;
use crate::staging::{DESCRIPTION_FILE_NAME, TemporaryFile, write_namespace_description};
use crate::touch::{TouchEffectOnTtl, count_use};
use crate::unnamed::{self, UnnamedFile};

/// The daemon discards staged values beyond its quota, so one writer stages at most the quota divided by this.
const QUOTA_DIVISOR_FOR_STAGED_BYTES: u64 = 8;
/// Written files are collected until there are this many, and are then linked by one ioctl.
const LINK_BATCH_SIZE: usize = 16;
/// How long a written file waits for its batch to fill. During a reload, new opens block until such files are closed.
const LINK_BATCH_WAIT: Duration = Duration::from_millis(50);

/// The queue of a drive's puts. Its thread ends when it is dropped.
pub(crate) struct PutQueue<B>(Sender<Vec<JobKeyOnDrive<B>>>);

struct Put<B> {
    key: JobKeyOnDrive<B>,
    /// The tenant's epoch in which the put may be published. `None` outside a fencefs mount.
    epoch: Option<u64>,
    attempt: PutAttempt,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PutAttempt {
    First,
    Second,
}

/// The file to which a put writes its value before it is published.
enum StagedPutFile {
    /// No file is needed, because the key has a usable value already.
    Nothing,
    Named {
        temporary: TemporaryFile,
        replaces: bool,
    },
    Unnamed(UnnamedFile),
}

/// Whether the drive takes unnamed files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TmpfileSupport {
    /// Each put tries O_TMPFILE, on the publishing thread, since a newer daemon that supports it may take over at any time.
    Unknown,
    Seen,
    /// The ioctl that links unnamed files was refused, so puts use temporary names from now on.
    Never,
}

/// Whether a put's file was opened with O_DIRECT, and the result of writing that file.
type DirectFlagAndWrittenFile = (bool, Result<StagedPutFile>);

impl<B: Buffer> PutQueue<B> {
    pub(crate) fn new(drive: &Arc<Drive>) -> Result<Self> {
        let (batches, receiver) = channel();
        let writer = PutWriter {
            drive: Arc::clone(drive),
            support: TmpfileSupport::Unknown,
            begun: VecDeque::new(),
            written: Vec::new(),
            link_by: Instant::now(),
            retries: Vec::new(),
        };
        spawn("fencefs-put", move || writer.run(&receiver))?;
        Ok(PutQueue(batches))
    }

    pub(crate) fn submit(&self, keys: Vec<JobKeyOnDrive<B>>) {
        // The receiver lives as long as this sender.
        let _ = self.0.send(keys);
    }
}

struct PutWriter<B> {
    drive: Arc<Drive>,
    support: TmpfileSupport,
    /// The puts whose values the pool is writing, oldest first.
    begun: VecDeque<(Put<B>, Receiver<DirectFlagAndWrittenFile>)>,
    /// Written puts of one epoch, whose unnamed files wait to be linked, until `link_by` at the latest.
    written: Vec<(Put<B>, UnnamedFile)>,
    link_by: Instant,
    /// Puts that failed, and get another attempt with nothing else in flight.
    retries: Vec<Put<B>>,
}

impl<B: Buffer> PutWriter<B> {
    fn run(mut self, batches: &Receiver<Vec<JobKeyOnDrive<B>>>) {
        loop {
            self.retry_failed_puts();
            let batch = if self.is_idle() { batches.recv().ok() } else { batches.try_recv().ok() };
            match batch {
                Some(keys) => self.begin_batch(keys),
                None if self.is_idle() => return,
                None => self.await_write_or_link_files(),
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.begun.is_empty() && self.written.is_empty()
    }

    /// Waits for the oldest put that the pool is writing. If there is none, links the written files to their names.
    fn await_write_or_link_files(&mut self) {
        if self.begun.is_empty() { self.link_written_files() } else { self.collect_oldest_write(true) }
    }

    fn begin_batch(&mut self, keys: Vec<JobKeyOnDrive<B>>) {
        let status = match self.drive.status.status_unless_cleared_since(keys[0].submission_time()) {
            Ok(Some(status)) => status,
            Ok(None) => return self.fail_after_removal(&keys[0]),
            Err(e) => return self.drive.fail_keys_of_job(&keys[0], e),
        };
        self.drive.budget.limit_put_bytes(
            usize::try_from(status.size / QUOTA_DIVISOR_FOR_STAGED_BYTES).unwrap_or(usize::MAX),
        );
        if let Some(text) = self.drive.directory.description.get()
            && let Ok(None) = stat_key_file(&self.drive, DESCRIPTION_FILE_NAME)
        {
            // Ignore a failure: the puts will meet and report the same one.
            let _ = self.drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
                write_namespace_description(&self.drive.directory, text, status.epoch)
            });
        }
        for key in keys {
            self.retry_failed_puts();
            if status.epoch.is_some() && key.buffer_layout().length as u64 > status.size {
                let cause = format!(
                    "its {} bytes exceed the quota of {} bytes",
                    key.buffer_layout().length,
                    status.size
                );
                self.drive.record_key_result(&key, "store", Err(Error::new(ErrorKind::StorageFull, cause)));
            } else {
                self.begin(Put { key, epoch: status.epoch, attempt: PutAttempt::First });
            }
        }
    }

    fn retry_failed_puts(&mut self) {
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
            self.await_write_or_link_files();
        }
    }

    fn begin(&mut self, put: Put<B>) {
        self.collect_oldest_write(false);
        // This loop ends, because the budget always admits a put when none is in flight.
        let mut has_waited = false;
        while !self.drive.budget.try_begin_put(put.key.buffer_layout().length) {
            // Only a link frees bytes of the budget. Link once half the puts are written, so the rest keep the disk busy.
            if self.begun.is_empty() || has_waited && self.written.len() >= self.begun.len() {
                self.link_written_files();
                has_waited = false;
            } else {
                self.collect_oldest_write(true);
                has_waited = true;
            }
        }
        let drive = Arc::clone(&self.drive);
        let key = put.key.clone();
        let epoch = put.epoch;
        let may_be_unnamed = epoch.is_some() && self.support != TmpfileSupport::Never;
        // A link cannot replace the value of a writer that has overtaken the first attempt.
        let may_be_unnamed =
            may_be_unnamed && (key.kind() == JobKind::Add || put.attempt == PutAttempt::First);
        let (sender, written) = channel();
        match (self.support != TmpfileSupport::Seen)
            .then(|| create_file_unless_present(&drive, &key, may_be_unnamed))
        {
            Some(done @ (Ok(StagedPutFile::Nothing) | Err(_))) => drop(sender.send((false, done))),
            created => {
                if let Some(Ok(StagedPutFile::Unnamed(_))) = created {
                    self.support = TmpfileSupport::Seen;
                }
                self.drive.transfers.run(move || {
                    let created =
                        created.unwrap_or_else(|| create_file_unless_present(&drive, &key, may_be_unnamed));
                    let _ = sender.send(
                        created.map_or_else(|e| (false, Err(e)), |staged| write(&drive, &key, epoch, staged)),
                    );
                });
            }
        }
        self.begun.push_back((put, written));
    }

    /// Takes the oldest put's written file from the pool, to publish it. If it is not written yet, blocks only if `waits`.
    fn collect_oldest_write(&mut self, waits: bool) {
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
                    self.link_written_files();
                }
                return;
            }
        };
        let result = match staged {
            Ok(StagedPutFile::Unnamed(file)) => return self.queue_file_for_link(put, file),
            Ok(StagedPutFile::Named { temporary, replaces }) => {
                self.link_written_files();
                if !replaces && self.support == TmpfileSupport::Seen {
                    self.support = TmpfileSupport::Unknown;
                }
                self.drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
                    self.publish(&put, temporary, replaces)
                })
            }
            Ok(StagedPutFile::Nothing) => {
                self.link_written_files();
                // Count a use, or eviction would take a prompt's existing first keys before the later ones just put.
                count_use(&self.drive, put.key.name(), TouchEffectOnTtl::Kept).and_then(|is_there| {
                    is_there.then_some(DriveAnswer::Done).ok_or(ErrorKind::NotFound.into())
                })
            }
            Err(e) => Err(e),
        };
        self.finish_or_queue_retry(put, is_direct, result);
    }

    fn queue_file_for_link(&mut self, put: Put<B>, file: UnnamedFile) {
        let names = self.written.iter().map(|(put, _)| put).chain([&put]).map(|put| put.key.name());
        if !unnamed::names_fit_in_one_link_ioctl(names)
            || self.written.first().is_some_and(|(first, _)| first.epoch != put.epoch)
        {
            self.link_written_files();
        }
        if self.written.is_empty() {
            self.link_by = Instant::now() + LINK_BATCH_WAIT;
        }
        self.written.push((put, file));
        self.drive.budget.set_puts_awaiting_link(self.written.len());
        if self.written.len() >= LINK_BATCH_SIZE {
            self.link_written_files();
        }
    }

    /// Publishes the unnamed files that are written, and ends their puts.
    fn link_written_files(&mut self) {
        let Some(epoch) = self.written.first().and_then(|(put, _)| put.epoch) else { return };
        let (wanted, given_up): (Vec<_>, Vec<_>) =
            self.written.drain(..).partition(|(put, _)| !put.key.is_answered());
        let (puts, files): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
        let were_direct: Vec<_> = files.iter().map(|file| file.is_direct).collect();
        let linked = self.drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
            Ok(unnamed::link_tmpfiles_in_epoch(
                files.into_iter().zip(puts.iter().map(|put| put.key.name())).collect(),
                epoch,
            )?)
        });
        self.drive.budget.set_puts_awaiting_link(0);
        given_up
            .into_iter()
            .for_each(|(put, _)| self.finish_or_queue_retry(put, false, Err(abandoned_key_error())));
        let results = match linked.map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::IO)) {
            Err(e) if unnamed::is_link_ioctl_unavailable(e) => {
                self.support = TmpfileSupport::Never;
                puts.iter().for_each(|put| self.drive.budget.end_put(put.key.buffer_layout().length));
                return self
                    .retries
                    .extend(puts.into_iter().map(|put| Put { attempt: PutAttempt::Second, ..put }));
            }
            Err(e) => vec![Err(e); puts.len()],
            Ok(results) => results,
        };
        for ((put, is_direct), result) in puts.into_iter().zip(were_direct).zip(results) {
            let result = match result {
                Ok(()) => {
                    self.drive.count_transfer(SyscallKind::Write, put.key.buffer_layout().length, is_direct);
                    Ok(DriveAnswer::Transferred)
                }
                // Another writer has put the key first.
                Err(Errno::EXIST) if put.key.kind() == JobKind::Add => Ok(DriveAnswer::Done),
                Err(e) => Err(e.into()),
            };
            self.finish_or_queue_retry(put, false, result);
        }
    }

    fn publish(&self, put: &Put<B>, temporary: TemporaryFile, replaces: bool) -> Result<DriveAnswer> {
        let key = &put.key;
        if key.is_answered() {
            return Err(abandoned_key_error());
        }
        let is_direct = temporary.is_direct;
        let length = key.buffer_layout().length;
        let target = self.drive.directory.key_path(key.name());
        if replaces && !self.drive.directory.is_outside_fencefs() {
            temporary.copy_lifetime_xattrs_from(&target)?;
        }
        if !temporary.publish(&target, replaces || key.kind() == JobKind::Put)? {
            return Ok(DriveAnswer::Done);
        }
        // Report the replaced value as damaged, unless a get has already done so.
        if replaces && key.kind() == JobKind::Add && !self.drive.damage.has(key.name()) {
            self.drive.report_damage(key.name(), || {
                format!("had another length, and was replaced by a value of {length} bytes")
            });
        }
        self.drive.count_transfer(SyscallKind::Write, length, is_direct);
        Ok(DriveAnswer::Transferred)
    }

    fn finish_or_queue_retry(&mut self, put: Put<B>, was_direct: bool, result: Result<DriveAnswer>) {
        self.drive.budget.end_put(put.key.buffer_layout().length);
        match &result {
            Ok(_) => self.drive.damage.remove(put.key.name()),
            Err(_) if put.key.is_answered() => {}
            Err(e) if may_be_caused_by_removal(e) && self.was_tenant_cleared_since(&put) => {
                return self.fail_after_removal(&put.key);
            }
            Err(e) => {
                if let Some(attempt) = self.next_attempt(&put, was_direct, e) {
                    return self.retries.push(Put { attempt, ..put });
                }
            }
        }
        self.drive.record_key_result(&put.key, "store", result);
    }

    fn next_attempt(&self, put: &Put<B>, was_direct: bool, error: &Error) -> Option<PutAttempt> {
        match put.attempt {
            PutAttempt::First => (was_direct && self.drive.disable_direct_if_at_fault(error)
                || may_succeed_on_retry(error))
            .then_some(PutAttempt::Second),
            PutAttempt::Second => None,
        }
    }

    fn was_tenant_cleared_since(&self, put: &Put<B>) -> bool {
        let status = self.drive.health.run_as_reachability_probe(|| self.drive.directory.status());
        status.is_ok_and(|status| status.is_removing || status.epoch != put.epoch)
    }

    /// Fails all the job's puts on this drive after a removal. Each would fail anyway, maybe after blocking on the removal.
    fn fail_after_removal(&self, key: &JobKeyOnDrive<B>) {
        let cause = Error::new(ErrorKind::StaleNetworkFileHandle, "the tenant was cleared meanwhile");
        key.abandon_job_keys_on_drive(
            DriveAnswer::Fenced,
            failed_action_error("store", &self.drive.directory.key_path(key.name()), cause),
        );
    }
}

/// Creates the file of a put, unless it is an add whose key has a usable value.
fn create_file_unless_present<B>(
    drive: &Drive,
    key: &JobKeyOnDrive<B>,
    may_be_unnamed: bool,
) -> Result<StagedPutFile> {
    if key.is_answered() {
        return Err(abandoned_key_error());
    }
    let replaces = match check_for_usable_value(drive, key)? {
        DriveAnswer::Present if key.kind() == JobKind::Add => return Ok(StagedPutFile::Nothing),
        answer => answer != DriveAnswer::Absent,
    };
    let wants_direct = drive.should_use_direct_io(key.buffer_layout());
    drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
        // A link cannot replace an existing file, so a replacement needs a rename.
        if may_be_unnamed
            && !replaces
            && let Some(file) = UnnamedFile::create(&drive.directory, wants_direct)?
        {
            return Ok(StagedPutFile::Unnamed(file));
        }
        Ok(StagedPutFile::Named {
            temporary: TemporaryFile::create(&drive.directory, wants_direct)?,
            replaces,
        })
    })
}

fn write<B: Buffer>(
    drive: &Drive,
    key: &JobKeyOnDrive<B>,
    epoch: Option<u64>,
    staged: StagedPutFile,
) -> DirectFlagAndWrittenFile {
    let is_direct = match &staged {
        StagedPutFile::Nothing => return (false, Ok(staged)),
        StagedPutFile::Named { temporary, .. } => temporary.is_direct,
        StagedPutFile::Unnamed(file) => file.is_direct,
    };
    // The closure owns the file, so that a hang in deleting it after a failure is detected too.
    let written = drive.health.run_with_hang_detection(SyscallKind::Write, move || {
        let file = match &staged {
            StagedPutFile::Nothing => return Ok(staged),
            StagedPutFile::Named { temporary, .. } => temporary.tag_with_epoch(epoch)?,
            StagedPutFile::Unnamed(unnamed) => &unnamed.file,
        };
        let sum = key.transfer_with_buffer(|buffer| {
            // The write comes first, because it fails on memory that is gone, where the sum would crash.
            write_from(buffer, file, is_direct)?;
            Ok(drive.uses_checksums().then(|| checksum::of_buffer(buffer)))
        })?;
        if let Some(sum) = sum {
            checksum::state(file, sum)?;
        }
        Ok(staged)
    });
    (is_direct, written)
}

/// Whether a removal may have caused an error. ENOENT counts: the kernel retries after ESTALE, when the file is gone.
fn may_be_caused_by_removal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StaleNetworkFileHandle | ErrorKind::ResourceBusy | ErrorKind::NotFound)
}

/// Whether a second attempt may succeed: other staged values took the room, a file or directory vanished meanwhile, or
/// another writer has put the key first.
fn may_succeed_on_retry(error: &Error) -> bool {
    may_be_caused_by_removal(error)
        || matches!(
            error.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::AlreadyExists
        )
}
