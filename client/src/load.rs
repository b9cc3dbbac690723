//! Gets: one thread opens the keys in order, a slice at a time, and the pool reads the slices.
//!
//! A slice's records are borrowed from the daemon in one request. A key that is neither lent nor a miss is opened by path.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use crate::buffer::{self, Buffer, read_into};
use crate::damage::Flaw;
use crate::drive::Drive;
use crate::error::is_disk_error;
use crate::facts::FileFacts;
use crate::health::CallKind;
use crate::job::{Key, abandoned};
use crate::lookup::{look_ahead, metadata, on_file};
use crate::plan::Answer;
use crate::sweep::{PoolShare, Sweep};

const SLICE_KEYS: usize = 32;
/// Files that are opened by their paths go to the readers after this time, even if their slice is not full.
const SLICE_TIME: Duration = Duration::from_micros(200);

/// A key whose value is ready to be read.
struct OpenedKey<B> {
    key: Key<B>,
    source: ValueSource,
}

enum ValueSource {
    /// The key's file, and whether it has O_DIRECT.
    Path(File, bool),
    /// The key's record, which the daemon has lent.
    Borrowed(File),
}

pub(crate) fn submit<B: Buffer>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    drive.budget.queue_loads(keys.len());
    let may_borrow = drive.borrower.is_worth_asking(&drive.directory);
    if !may_borrow {
        look_ahead(drive, &keys);
    }
    let own = Arc::clone(drive);
    drive.opener.run(move || Opener { drive: &own, may_borrow, is_probed: false }.open_all(&keys));
}

/// Opens the keys of one job, in their order.
struct Opener<'a> {
    drive: &'a Arc<Drive>,
    /// False once borrowing has failed, and the job's remaining keys are being looked up ahead, to be opened by path.
    may_borrow: bool,
    /// Whether the mount is known to have been alive, so that a missing name is a miss.
    is_probed: bool,
}

impl Opener<'_> {
    fn open_all<B: Buffer>(&mut self, mut keys: &[Key<B>]) {
        while !keys.is_empty() {
            self.drive.budget.wait_to_open();
            let slice = &keys[..keys.len().min(SLICE_KEYS).min(self.drive.budget.max_values())];
            let borrowed = if self.may_borrow { self.borrow(slice) } else { Some(0) };
            match borrowed {
                Some(_) if !self.may_borrow => {}
                Some(count) => look_ahead(self.drive, &slice[count..]),
                None => look_ahead(self.drive, keys),
            }
            self.may_borrow &= borrowed.is_some();
            self.open_by_path(&slice[borrowed.unwrap_or(0)..]);
            keys = &keys[slice.len()..];
        }
    }

    /// Borrows records. Returns how many of the first keys were lent or are misses, or `None` if the daemon does not lend.
    fn borrow<B: Buffer>(&mut self, keys: &[Key<B>]) -> Option<usize> {
        let drive = self.drive;
        if keys[0].is_answered() || drive.directory.has_stand_in() {
            return None;
        }
        let files =
            drive.health.ask(|| drive.borrower.borrow(&drive.directory, keys.iter().map(Key::name))).ok()?;
        let count = files.len();
        let mut opened = Vec::new();
        for (key, file) in keys.iter().zip(files) {
            match file {
                Some(file) => {
                    opened.push(OpenedKey { key: key.clone(), source: ValueSource::Borrowed(file) })
                }
                None => self.skip(key, Ok(Answer::Absent)),
            }
        }
        self.start_reading(opened);
        Some(count)
    }

    fn open_by_path<B: Buffer>(&mut self, keys: &[Key<B>]) {
        let mut opened = Vec::new();
        let mut begun = Instant::now();
        for key in keys {
            match open(self.drive, key) {
                Ok(Some((file, is_direct))) => {
                    opened.push(OpenedKey { key: key.clone(), source: ValueSource::Path(file, is_direct) })
                }
                Ok(None) => {
                    if !std::mem::replace(&mut self.is_probed, true)
                        && let Err(e) = self.drive.probe()
                    {
                        self.drive.refuse(key, e);
                    }
                    self.skip(key, Ok(Answer::Absent));
                }
                Err(e) => self.skip(key, Err(e)),
            }
            if begun.elapsed() > SLICE_TIME {
                self.start_reading(std::mem::take(&mut opened));
                begun = Instant::now();
            }
        }
        self.start_reading(opened);
    }

    fn skip<B>(&self, key: &Key<B>, result: Result<Answer>) {
        self.drive.budget.skip_load();
        finish_load(self.drive, key, result);
    }

    fn start_reading<B: Buffer>(&self, slice: Vec<OpenedKey<B>>) {
        if !slice.is_empty() {
            self.drive.budget.note_opened(slice.len());
            Sweep::start(self.drive, |drive| &drive.transfers, PoolShare::KEYS, slice, load);
        }
    }
}

fn load<B: Buffer>(drive: &Arc<Drive>, OpenedKey { key, source }: OpenedKey<B>) {
    drive.budget.begin_load(key.shape().length);
    let result = match source {
        ValueSource::Path(file, is_direct) => read(drive, &key, file, is_direct),
        ValueSource::Borrowed(record) => read_borrowed(drive, &key, record),
    };
    drive.budget.end_load(key.shape().length);
    finish_load(drive, &key, result);
}

/// Opens the key's file, and returns it with whether it has O_DIRECT. `None` if there is no such file.
fn open<B>(drive: &Drive, key: &Key<B>) -> Result<Option<(File, bool)>> {
    if key.is_answered() {
        return Err(abandoned());
    }
    on_file(drive, || {
        buffer::open(&drive.directory.file(key.name()), OFlags::RDONLY, drive.uses_direct(key.shape()))
    })
}

/// Fills the key's buffer if the file has the same length, and returns the file's attributes. `check` runs after the read.
fn fill<B: Buffer>(
    drive: &Drive,
    key: &Key<B>,
    file: File,
    is_direct: bool,
    check: fn(&File, u64) -> Result<()>,
) -> Result<FileFacts> {
    let length = key.shape().length;
    // The closure owns the file, so that the close is watched too.
    let found = drive.health.watch(CallKind::Read, move || {
        let found = FileFacts::of(&file, Path::new(""))?;
        if found.length == length as u64 {
            key.transfer(|buffer| read_into(buffer, &file, is_direct))?;
            check(&file, found.length)?;
        }
        Ok(found)
    })?;
    if found.length == length as u64 {
        drive.damage.remove(key.name());
        drive.count_transfer(CallKind::Read, length, is_direct);
    }
    Ok(found)
}

fn read<B: Buffer>(drive: &Drive, key: &Key<B>, file: File, is_direct: bool) -> Result<Answer> {
    match fill(drive, key, file, is_direct, |_, _| Ok(())) {
        Ok(found) if found.length == key.shape().length as u64 => Ok(Answer::Transferred),
        Ok(found) => Ok(mark_wrong_length(drive, key, &found)),
        // Open the file again: a passthrough file keeps the flags of its open, so fcntl(2) could not clear O_DIRECT.
        Err(e) if is_direct && drive.gives_up_direct(&e) => read_by_path(drive, key),
        Err(e) => Err(e),
    }
}

fn read_by_path<B: Buffer>(drive: &Drive, key: &Key<B>) -> Result<Answer> {
    open(drive, key)?.map_or(Ok(Answer::Absent), |(file, is_direct)| read(drive, key, file, is_direct))
}

/// Reads a lent record. After any failure the key is read by its path, which also tells the daemon of a failed disk.
fn read_borrowed<B: Buffer>(drive: &Drive, key: &Key<B>, record: File) -> Result<Answer> {
    let is_direct =
        drive.uses_direct(key.shape()) && rustix::fs::fcntl_setfl(&record, OFlags::DIRECT).is_ok();
    match fill(drive, key, record, is_direct, require_intact) {
        Ok(found) if found.length == key.shape().length as u64 => {
            drive.count_borrowed(key.shape().length);
            Ok(Answer::Transferred)
        }
        // Damage is remembered by the attributes of the file on the mount, which is what lookups see, not by the record's.
        Ok(found) => match metadata(drive, key.name())? {
            Some(file) if file.length == found.length => Ok(mark_wrong_length(drive, key, &file)),
            _ => read_by_path(drive, key),
        },
        Err(e) => {
            if is_direct {
                drive.gives_up_direct(&e);
            }
            read_by_path(drive, key)
        }
    }
}

/// Fails if a borrowed record may have read as zeros. The daemon deletes and then truncates a value that an edit has made outgrow the
/// quota, and the editor's later writes leave holes in it.
fn require_intact(record: &File, length: u64) -> Result<()> {
    let now = record.metadata()?;
    // A deletion sets only the change time. A truncation or a write after it sets the modification time too.
    let is_written_last = (now.mtime(), now.mtime_nsec()) >= (now.ctime(), now.ctime_nsec());
    if now.len() != length || now.nlink() == 0 && is_written_last {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn mark_wrong_length<B>(drive: &Drive, key: &Key<B>, file: &FileFacts) -> Answer {
    let problem = format!("has {} bytes, but the buffer has {}", file.length, key.shape().length);
    mark_damaged(drive, key.name(), file, Flaw::OtherLength, &problem);
    Answer::Damaged
}

fn finish_load<B>(drive: &Drive, key: &Key<B>, result: Result<Answer>) {
    if let Err(e) = &result
        && may_be_damage(e)
        && drive.probe().is_ok()
        && let Ok(Some(found)) = metadata(drive, key.name())
    {
        mark_damaged(drive, key.name(), &found, Flaw::Unreadable, &format!("is unreadable: {e}"));
    }
    drive.answer(key, "load", result);
}

fn may_be_damage(error: &Error) -> bool {
    is_disk_error(error) || matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::PermissionDenied)
}

fn mark_damaged(drive: &Drive, name: &str, file: &FileFacts, flaw: Flaw, problem: &str) {
    drive.damage.add(name, file, flaw);
    drive.report_damage(name, || format!("{problem}; it counts as missing until a put replaces it"));
    drive.report_loss(name, "damaged");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_is_truncated_after_its_deletion_is_not_intact() {
        let path = std::env::temp_dir().join(format!("fencefs-intact-{}", std::process::id()));
        let record = File::create(&path).unwrap();
        record.set_len(5).unwrap();
        assert!(require_intact(&record, 5).is_ok() && require_intact(&record, 4).is_err());
        record.set_modified(std::time::UNIX_EPOCH).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(require_intact(&record, 5).is_ok(), "an evicted value is still read");
        record.set_len(0).unwrap();
        record.set_len(5).unwrap();
        assert!(require_intact(&record, 5).is_err());
    }
}
