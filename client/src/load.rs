//! Gets: one thread opens the keys in order, and the pool reads them.

use std::fs::File;
use std::io::{ErrorKind, Result};
use std::sync::Arc;

use rustix::fs::OFlags;

use crate::buffer::{Buffer, read_into};
use crate::drive::Drive;
use crate::error::cannot;
use crate::job::Key;
use crate::lookup::look_ahead;

pub(crate) fn submit<B: Buffer>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    drive.budget.queue_loads(keys.len());
    look_ahead(drive, &keys);
    let own = Arc::clone(drive);
    drive.opener.run(move || keys.into_iter().for_each(|key| begin(&own, key)));
}

fn begin<B: Buffer>(drive: &Arc<Drive>, key: Key<B>) {
    drive.budget.begin_load(key.shape().length);
    match open(drive, &key) {
        Ok(Some(file)) => {
            let own = Arc::clone(drive);
            drive.transfers.run(move || {
                let result = read(&key, &file);
                drop(file);
                end(&own, &key, result);
            });
        }
        Ok(None) => end(drive, &key, Ok(false)),
        Err(e) => end(drive, &key, Err(e)),
    }
}

fn open<B>(drive: &Drive, key: &Key<B>) -> Result<Option<File>> {
    if key.is_answered() {
        return Ok(None);
    }
    match key.shape().open(&drive.directory.file(key.name()), OFlags::RDONLY) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

fn read<B: Buffer>(key: &Key<B>, file: &File) -> Result<bool> {
    if file.metadata()?.len() != key.shape().length as u64 {
        return Ok(false);
    }
    key.transfer(|buffer| read_into(buffer, file))
}

fn end<B>(drive: &Drive, key: &Key<B>, result: Result<bool>) {
    drive.budget.end_load(key.shape().length);
    drive.answer(key, result.map_err(|e| cannot("load", &drive.directory.file(key.name()), e)));
}
