//! Finding and deleting keys.

use std::fs;
use std::io::{ErrorKind, Result};
use std::sync::Arc;

use rustix::fs::CWD;
use rustix::io::Errno;

use crate::damage::Flaw;
use crate::drive::Drive;
use crate::facts::FileFacts;
use crate::find::{self, LOOK_UP};
use crate::health::CallKind;
use crate::job::Key;
use crate::plan::{Answer, JobKind};
use crate::pool::Pool;
use crate::sweep::{PoolShare, Sweep};

/// Two threads send slices: one prepares while the daemon answers the other from memory. More threads would only wait.
const SLICES: PoolShare = PoolShare { threads: 2, turn: 1 };

/// A job's deletes are cut into this many slices, or into more if those would have over `MOST_DELETES` keys.
const DELETE_SLICES: PoolShare = PoolShare { threads: 8, turn: 1 };
const MOST_DELETES: usize = 256;

/// Runs a call on a key's file. `None` means that there is no such file.
pub(crate) fn on_file<T>(drive: &Drive, call: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    match drive.health.watch(CallKind::Metadata, call) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The attributes of a key's file, or `None` if there is none. This does not count as a use of the key.
pub(crate) fn metadata(drive: &Drive, name: &str) -> Result<Option<FileFacts>> {
    match on_file(drive, || FileFacts::of(CWD, &drive.directory.file(name)))? {
        Some(file) if file.is_directory => Err(ErrorKind::IsADirectory.into()),
        file => Ok(file),
    }
}

/// Whether the drive has a value that the key's job can use.
pub(crate) fn examine<B>(drive: &Drive, key: &Key<B>) -> Result<Answer> {
    let Some(file) = metadata(drive, key.name())? else { return Ok(Answer::Absent) };
    let flaw = drive.damage.flaw(key.name(), &file);
    let is_usable = match key.kind() {
        // The load itself will find out whether the value is usable.
        JobKind::Get => true,
        JobKind::Put => file.length == key.shape().length as u64 && flaw != Some(Flaw::Unreadable),
        _ => flaw.is_none(),
    };
    Ok(if is_usable { Answer::Present } else { Answer::Damaged })
}

pub(crate) fn find<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    // A put needs each value's length, which only its file has.
    if keys[0].kind() == JobKind::Put || drive.directory.is_plain() || drive.directory.has_stand_in() {
        return find_by_path(drive, keys);
    }
    let slices = keys.chunks(find::MAX_KEYS).map(<[_]>::to_vec).collect();
    Sweep::start(drive, pool_of(&keys[0]), SLICES, slices, find_in_index);
}

/// Asks the daemon's index about a slice of a job. Keys without a definite answer are then looked up by their paths.
fn find_in_index<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let mut rest = &keys[..];
    let mut unsettled = Vec::new();
    while rest.first().is_some_and(|key| !key.is_answered()) {
        let ask = || find::call::<LOOK_UP>(&drive.directory.open()?, rest.iter().map(Key::name), 0, 0);
        let Ok(found) = drive.health.ask(ask) else { break };
        if found.iter().any(|found| found.is_err()) {
            drive.status.refresh();
        }
        for (key, found) in rest.iter().zip(&found) {
            match found {
                Ok(_) if !drive.damage.has(key.name()) => key.answer(Ok(Answer::Present)),
                Err(Errno::NOENT) => key.answer(Ok(Answer::Absent)),
                _ => unsettled.push(key.clone()),
            }
        }
        rest = &rest[found.len()..];
    }
    unsettled.extend(rest.iter().filter(|key| !key.is_answered()).cloned());
    if !unsettled.is_empty() {
        find_by_path(drive, unsettled);
    }
}

fn find_by_path<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    probe_and_sweep(drive, keys, |drive, key| {
        if !key.is_answered() {
            drive.answer(&key, "look up", examine(drive, &key));
        }
    });
}

pub(crate) fn delete<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let length = keys.len().div_ceil(DELETE_SLICES.threads).min(MOST_DELETES);
    let slices = keys.chunks(length).map(<[_]>::to_vec).collect();
    Sweep::start(drive, pool_of(&keys[0]), DELETE_SLICES, slices, |drive, keys: Vec<Key<B>>| {
        if !keys[0].is_answered()
            && let Err(e) = delete_from_store(drive, &keys)
            && let Some(key) = keys.iter().find(|key| !key.is_answered())
        {
            drive.refuse(key, e);
        }
    });
}

/// Deletes keys. A stand-in lacks every key, so a key counts as absent only if the store served before and after.
fn delete_from_store<B>(drive: &Drive, keys: &[Key<B>]) -> Result<()> {
    drive.status.require_store()?;
    let mut absent = Vec::new();
    for key in keys.iter().filter(|key| !key.is_answered()) {
        match on_file(drive, || fs::remove_file(drive.directory.file(key.name()))) {
            Ok(None) => absent.push(key),
            Ok(Some(())) => {
                drive.report_loss(key.name(), "deleted");
                key.answer(Ok(Answer::Done));
            }
            Err(e) => drive.answer(key, "delete", Err(e)),
        }
    }
    if !absent.is_empty() {
        drive.status.require_store()?;
    }
    for key in absent {
        key.answer(Ok(Answer::Absent));
    }
    Ok(())
}

/// Brings the keys' inodes into memory, so that the thread that takes them in order does not wait for the disk at each.
pub(crate) fn look_ahead<B: Send + 'static>(drive: &Arc<Drive>, keys: &[Key<B>]) {
    if let [_, later @ ..] = keys
        && !later.is_empty()
    {
        Sweep::start(drive, pool_of(&keys[0]), PoolShare::KEYS, later.to_vec(), |drive, key| {
            if !key.is_answered() {
                drop(metadata(drive, key.name()));
            }
        });
    }
}

fn probe_and_sweep<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>, visit: fn(&Arc<Drive>, Key<B>)) {
    let own = Arc::clone(drive);
    let pool = pool_of(&keys[0]);
    pool(drive).run(move || match own.probe() {
        Ok(()) => Sweep::new(&own, pool, PoolShare::KEYS, keys, visit).work(),
        Err(e) => own.refuse(&keys[0], e),
    });
}

fn pool_of<B>(key: &Key<B>) -> fn(&Drive) -> &Pool {
    if key.kind() == JobKind::BackgroundContains { |drive| &drive.background } else { |drive| &drive.lookups }
}
