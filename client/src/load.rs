//! Gets: one thread opens the keys in order, and the pool reads them.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::OFlags;

use crate::buffer::{self, Buffer, read_into};
use crate::damage::Flaw;
use crate::drive::Drive;
use crate::error::is_disk_error;
use crate::facts::Facts;
use crate::health::Call;
use crate::job::{Key, abandoned};
use crate::lookup::{look_ahead, metadata, on_file};
use crate::plan::Answer;

pub(crate) fn submit<B: Buffer>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    drive.budget.queue_loads(keys.len());
    look_ahead(drive, &keys);
    let own = Arc::clone(drive);
    drive.opener.run(move || {
        let mut is_probed = false;
        keys.into_iter().for_each(|key| begin(&own, key, &mut is_probed));
    });
}

fn begin<B: Buffer>(drive: &Arc<Drive>, key: Key<B>, is_probed: &mut bool) {
    drive.budget.begin_load(key.shape().length);
    match open(drive, &key) {
        Ok(Some((file, is_direct))) => {
            let own = Arc::clone(drive);
            drive.transfers.run(move || end(&own, &key, read(&own, &key, file, is_direct)));
        }
        Ok(None) => {
            if !std::mem::replace(is_probed, true)
                && let Err(e) = drive.probe()
            {
                drive.refuse(&key, e);
            }
            end(drive, &key, Ok(Answer::Absent));
        }
        Err(e) => end(drive, &key, Err(e)),
    }
}

/// The key's file, and whether it has O_DIRECT.
fn open<B>(drive: &Drive, key: &Key<B>) -> Result<Option<(File, bool)>> {
    if key.is_answered() {
        return Err(abandoned());
    }
    on_file(drive, || {
        buffer::open(&drive.directory.file(key.name()), OFlags::RDONLY, drive.uses_direct(key.shape()))
    })
}

fn read<B: Buffer>(drive: &Drive, key: &Key<B>, file: File, is_direct: bool) -> Result<Answer> {
    let length = key.shape().length;
    // The closure owns the file, so that the close is watched too.
    let result = drive.health.watch(Call::Read, move || {
        let found = Facts::of(&file, Path::new(""))?;
        if found.length == length as u64 {
            key.transfer(|buffer| read_into(buffer, &file, is_direct))?;
        }
        Ok(found)
    });
    match result {
        Ok(found) if found.length == length as u64 => {
            drive.damage.remove(key.name());
            drive.count_transfer(Call::Read, length, is_direct);
            Ok(Answer::Transferred)
        }
        Ok(found) => {
            let problem = format!("has {} bytes, but the buffer has {length}", found.length);
            mark(drive, key.name(), &found, Flaw::OtherLength, &problem);
            Ok(Answer::Damaged)
        }
        // A passthrough file keeps the flags of its open, so fcntl(2) would not do.
        Err(e) if is_direct && drive.gives_up_direct(&e) => match open(drive, key)? {
            Some((file, is_direct)) => read(drive, key, file, is_direct),
            None => Ok(Answer::Absent),
        },
        Err(e) => Err(e),
    }
}

fn end<B>(drive: &Drive, key: &Key<B>, result: Result<Answer>) {
    if let Err(e) = &result
        && may_be_damage(e)
        && drive.probe().is_ok()
        && let Ok(Some(found)) = metadata(drive, key.name())
    {
        mark(drive, key.name(), &found, Flaw::Unreadable, &format!("is unreadable: {e}"));
    }
    drive.budget.end_load(key.shape().length);
    drive.answer(key, "load", result);
}

fn may_be_damage(error: &Error) -> bool {
    is_disk_error(error) || matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::PermissionDenied)
}

fn mark(drive: &Drive, name: &str, file: &Facts, flaw: Flaw, problem: &str) {
    drive.damage.add(name, file, flaw);
    drive.report_damage(name, || format!("{problem}; it counts as missing until a put replaces it"));
    drive.report_loss(name, "damaged");
}
