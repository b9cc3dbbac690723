//! Reads values: one thread opens the keys in order, a batch at a time, and a pool of threads reads them.
//!
//! One request asks the daemon for a batch's descriptors. A key that gets none, and is no miss, is opened by path.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use crate::buffer::{self, Buffer, read_into};
use crate::checksum;
use crate::corruption::delete_if_corrupt;
use crate::damage::DamageKind;
use crate::drive::Drive;
use crate::error::is_disk_error;
use crate::facts::KeyFileStat;
use crate::health::SyscallKind;
use crate::job::{JobKeyOnDrive, abandoned_key_error};
use crate::lookup::{call_on_key_file, prefetch_inodes, stat_key_file};
use crate::plan::DriveAnswer;
use crate::sweep::{ParallelForEach, ParallelForEachLimits};

const MAX_KEYS_PER_BATCH: usize = 32;
/// Files that are opened by path go to the reading threads after this time, even if their batch is not full.
const MAX_BATCH_OPEN_TIME: Duration = Duration::from_micros(200);

/// A key whose value is ready to be read.
struct OpenedKey<B> {
    key: JobKeyOnDrive<B>,
    source: ValueSource,
}

enum ValueSource {
    /// The key's file, and whether it has O_DIRECT.
    Path(File, bool),
    /// A read-only descriptor of the key's record, which the daemon has passed to this process.
    Borrowed(File),
}

pub(crate) fn submit<B: Buffer>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    drive.budget.add_queued_loads(keys.len());
    let may_borrow = drive.borrower.should_request_fds(&drive.directory);
    if !may_borrow {
        prefetch_inodes(drive, &keys);
    }
    let own = Arc::clone(drive);
    drive.opener.run(move || KeyFileOpener { drive: &own, may_borrow, is_probed: false }.open_all(&keys));
}

/// Opens the keys of one job, in their order.
struct KeyFileOpener<'a> {
    drive: &'a Arc<Drive>,
    /// Whether to ask the daemon for open descriptors. Once that fails, the job prefetches and opens its keys by path.
    may_borrow: bool,
    /// Whether this job has checked that the mount is alive. Only then does a missing name count as a miss.
    is_probed: bool,
}

impl KeyFileOpener<'_> {
    fn open_all<B: Buffer>(&mut self, mut keys: &[JobKeyOnDrive<B>]) {
        while !keys.is_empty() {
            self.drive.budget.wait_until_may_open_more();
            let slice = &keys[..keys.len().min(MAX_KEYS_PER_BATCH).min(self.drive.budget.max_values())];
            let borrowed = if self.may_borrow { self.request_fds_and_start_reads(slice) } else { Some(0) };
            match borrowed {
                Some(_) if !self.may_borrow => {}
                Some(count) => prefetch_inodes(self.drive, &slice[count..]),
                None => prefetch_inodes(self.drive, keys),
            }
            self.may_borrow &= borrowed.is_some();
            self.open_by_path(&slice[borrowed.unwrap_or(0)..]);
            keys = &keys[slice.len()..];
        }
    }

    /// Asks the daemon for the keys' open records, and starts reading them. Returns how many of the first keys got a
    /// descriptor or are misses, or `None` if the daemon passes no descriptors.
    fn request_fds_and_start_reads<B: Buffer>(&mut self, keys: &[JobKeyOnDrive<B>]) -> Option<usize> {
        let drive = self.drive;
        if keys[0].is_answered() || drive.directory.is_served_by_stand_in() {
            return None;
        }
        let files = drive
            .health
            .run_refusable_ioctl(|| {
                let names = keys.iter().map(JobKeyOnDrive::name);
                drive.borrower.request_record_fds(&drive.directory, names, drive.uses_checksums())
            })
            .ok()?;
        let count = files.len();
        let mut opened = Vec::new();
        for (key, file) in keys.iter().zip(files) {
            match file {
                Some(file) => {
                    opened.push(OpenedKey { key: key.clone(), source: ValueSource::Borrowed(file) })
                }
                None => self.answer_without_reading(key, Ok(DriveAnswer::Absent)),
            }
        }
        self.start_reading(opened);
        Some(count)
    }

    fn open_by_path<B: Buffer>(&mut self, keys: &[JobKeyOnDrive<B>]) {
        let mut opened = Vec::new();
        let mut begun = Instant::now();
        for key in keys {
            match open(self.drive, key) {
                Ok(Some((file, is_direct))) => {
                    opened.push(OpenedKey { key: key.clone(), source: ValueSource::Path(file, is_direct) })
                }
                Ok(None) => {
                    if !std::mem::replace(&mut self.is_probed, true)
                        && let Err(e) = self.drive.require_live_mount()
                    {
                        self.drive.fail_keys_of_job(key, e);
                    }
                    self.answer_without_reading(key, Ok(DriveAnswer::Absent));
                }
                Err(e) => self.answer_without_reading(key, Err(e)),
            }
            if begun.elapsed() > MAX_BATCH_OPEN_TIME {
                self.start_reading(std::mem::take(&mut opened));
                begun = Instant::now();
            }
        }
        self.start_reading(opened);
    }

    fn answer_without_reading<B>(&self, key: &JobKeyOnDrive<B>, result: Result<DriveAnswer>) {
        self.drive.budget.cancel_queued_load();
        finish_load(self.drive, key, result);
    }

    fn start_reading<B: Buffer>(&self, slice: Vec<OpenedKey<B>>) {
        if !slice.is_empty() {
            self.drive.budget.add_opened_loads(slice.len());
            ParallelForEach::start(
                self.drive,
                |drive| &drive.transfers,
                ParallelForEachLimits::FOR_SINGLE_KEYS,
                slice,
                load,
            );
        }
    }
}

fn load<B: Buffer>(drive: &Arc<Drive>, OpenedKey { key, source }: OpenedKey<B>) {
    drive.budget.begin_load(key.buffer_layout().length);
    let result = match source {
        ValueSource::Path(file, is_direct) => read(drive, &key, file, is_direct),
        ValueSource::Borrowed(record) => read_from_passed_fd(drive, &key, record),
    };
    drive.budget.end_load(key.buffer_layout().length);
    finish_load(drive, &key, result);
}

/// Opens the key's file, and returns it with whether it has O_DIRECT. `None` if there is no such file.
fn open<B>(drive: &Drive, key: &JobKeyOnDrive<B>) -> Result<Option<(File, bool)>> {
    if key.is_answered() {
        return Err(abandoned_key_error());
    }
    call_on_key_file(drive, || {
        buffer::open(
            &drive.directory.key_path(key.name()),
            OFlags::RDONLY,
            drive.should_use_direct_io(key.buffer_layout()),
        )
    })
}

/// What the read of a key's file has found.
enum ReadOutcome {
    Filled,
    OtherLength(KeyFileStat),
    OtherChecksum,
}

/// Fills the key's buffer if the file has the same length, and verifies it.
fn fill_buffer<B: Buffer>(
    drive: &Drive,
    key: &JobKeyOnDrive<B>,
    source: ValueSource,
    is_direct: bool,
) -> Result<ReadOutcome> {
    let length = key.buffer_layout().length;
    // The closure owns the file, so that a hang in its close is detected too.
    let outcome = drive.health.run_with_hang_detection(SyscallKind::Read, move || {
        let (ValueSource::Path(file, _) | ValueSource::Borrowed(file)) = &source;
        let found = KeyFileStat::of(file, Path::new(""))?;
        if found.length != length as u64 {
            return Ok(ReadOutcome::OtherLength(found));
        }
        let stored = match &source {
            _ if !drive.uses_checksums() => None,
            ValueSource::Path(..) => checksum::stored_on_mount(file)?,
            ValueSource::Borrowed(_) => checksum::stored_in_record(file)?,
        };
        let is_sound = key.transfer_with_buffer(|buffer| {
            read_into(buffer, file, is_direct)?;
            Ok(stored.is_none_or(|stored| stored == checksum::of_buffer(buffer)))
        })?;
        if let ValueSource::Borrowed(record) = &source {
            require_not_truncated(record, found.length)?;
        }
        Ok(if is_sound { ReadOutcome::Filled } else { ReadOutcome::OtherChecksum })
    })?;
    if let ReadOutcome::Filled = outcome {
        drive.damage.remove(key.name());
        drive.count_transfer(SyscallKind::Read, length, is_direct);
    }
    Ok(outcome)
}

fn read<B: Buffer>(
    drive: &Drive,
    key: &JobKeyOnDrive<B>,
    file: File,
    is_direct: bool,
) -> Result<DriveAnswer> {
    match fill_buffer(drive, key, ValueSource::Path(file, is_direct), is_direct) {
        Ok(ReadOutcome::Filled) => Ok(DriveAnswer::Transferred),
        Ok(ReadOutcome::OtherLength(found)) => Ok(mark_wrong_length(drive, key, &found)),
        Ok(ReadOutcome::OtherChecksum) => miss_for_checksum(drive, key, is_direct),
        // Open the file again: a passthrough file keeps the flags of its open, so fcntl(2) could not clear O_DIRECT.
        Err(e) if is_direct && drive.disable_direct_if_at_fault(&e) => read_by_path(drive, key),
        Err(e) => Err(e),
    }
}

fn miss_for_checksum<B>(drive: &Drive, key: &JobKeyOnDrive<B>, is_direct: bool) -> Result<DriveAnswer> {
    drive.report_damage(key.name(), || {
        "was not loaded, because the buffer differs from its checksum".to_owned()
    });
    delete_if_corrupt(drive, key.name(), is_direct)?;
    Ok(DriveAnswer::Damaged)
}

fn read_by_path<B: Buffer>(drive: &Drive, key: &JobKeyOnDrive<B>) -> Result<DriveAnswer> {
    open(drive, key)?.map_or(Ok(DriveAnswer::Absent), |(file, is_direct)| read(drive, key, file, is_direct))
}

/// Reads a record through a descriptor from the daemon. A failure is retried by path, so the daemon learns of a bad disk.
fn read_from_passed_fd<B: Buffer>(
    drive: &Drive,
    key: &JobKeyOnDrive<B>,
    record: File,
) -> Result<DriveAnswer> {
    let is_direct = drive.should_use_direct_io(key.buffer_layout())
        && rustix::fs::fcntl_setfl(&record, OFlags::DIRECT).is_ok();
    match fill_buffer(drive, key, ValueSource::Borrowed(record), is_direct) {
        Ok(ReadOutcome::Filled) => {
            drive.count_bytes_read_via_passed_fd(key.buffer_layout().length);
            Ok(DriveAnswer::Transferred)
        }
        Ok(ReadOutcome::OtherChecksum) => miss_for_checksum(drive, key, is_direct),
        // Record a wrong length under the attributes of the file on the mount, which lookups see, not the record's.
        Ok(ReadOutcome::OtherLength(found)) => match stat_key_file(drive, key.name())? {
            Some(file) if file.length == found.length => Ok(mark_wrong_length(drive, key, &file)),
            _ => read_by_path(drive, key),
        },
        Err(e) => {
            if is_direct {
                drive.disable_direct_if_at_fault(&e);
            }
            read_by_path(drive, key)
        }
    }
}

/// Fails if a record that was read through the daemon's descriptor may have read as zeros. The daemon deletes and then
/// truncates a value that an edit has made outgrow the quota, and the editor's later writes leave holes in it.
fn require_not_truncated(record: &File, length: u64) -> Result<()> {
    let now = record.metadata()?;
    // A deletion sets only the change time. A truncation or a write after it sets the modification time too.
    let is_written_last = (now.mtime(), now.mtime_nsec()) >= (now.ctime(), now.ctime_nsec());
    if now.len() != length || now.nlink() == 0 && is_written_last {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn mark_wrong_length<B>(drive: &Drive, key: &JobKeyOnDrive<B>, file: &KeyFileStat) -> DriveAnswer {
    let problem = format!("has {} bytes, but the buffer has {}", file.length, key.buffer_layout().length);
    mark_damaged(drive, key.name(), file, DamageKind::OtherLength, &problem);
    DriveAnswer::Damaged
}

fn finish_load<B>(drive: &Drive, key: &JobKeyOnDrive<B>, result: Result<DriveAnswer>) {
    if let Err(e) = &result
        && may_be_damage(e)
        && drive.require_live_mount().is_ok()
        && let Ok(Some(found)) = stat_key_file(drive, key.name())
    {
        mark_damaged(drive, key.name(), &found, DamageKind::Unreadable, &format!("is unreadable: {e}"));
    }
    drive.record_key_result(key, "load", result);
}

fn may_be_damage(error: &Error) -> bool {
    is_disk_error(error) || matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::PermissionDenied)
}

fn mark_damaged(drive: &Drive, name: &str, file: &KeyFileStat, flaw: DamageKind, problem: &str) {
    drive.damage.add(name, file, flaw);
    drive.report_damage(name, || format!("{problem}; it counts as missing until a put replaces it"));
    drive.report_lost_key_event(name, "damaged");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_is_truncated_after_its_deletion_is_not_intact() {
        let path = std::env::temp_dir().join(format!("fencefs-intact-{}", std::process::id()));
        let record = File::create(&path).unwrap();
        record.set_len(5).unwrap();
        assert!(require_not_truncated(&record, 5).is_ok() && require_not_truncated(&record, 4).is_err());
        record.set_modified(std::time::UNIX_EPOCH).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(require_not_truncated(&record, 5).is_ok(), "an evicted value is still read");
        record.set_len(0).unwrap();
        record.set_len(5).unwrap();
        assert!(require_not_truncated(&record, 5).is_err());
    }
}
