//! Finding and deleting keys.

use std::fs;
use std::io::{ErrorKind, Result};
use std::sync::Arc;

use rustix::fs::CWD;
use rustix::io::Errno;

use crate::damage::DamageKind;
use crate::drive::Drive;
use crate::facts::KeyFileStat;
use crate::find::{self, LOOK_UP_IOCTL};
use crate::health::SyscallKind;
use crate::job::JobKeyOnDrive;
use crate::plan::{DriveAnswer, JobKind};
use crate::pool::Pool;
use crate::sweep::{ParallelForEach, ParallelForEachLimits};

/// Two threads send batches of lookups: one prepares while the daemon answers the other from memory. More would only wait.
const LOOKUP_THREAD_LIMITS: ParallelForEachLimits = ParallelForEachLimits { threads: 2, turn: 1 };

/// The threads that delete a job's keys. Each gets one batch, or more if `MAX_DELETES_PER_BATCH` requires it.
const DELETE_THREAD_LIMITS: ParallelForEachLimits = ParallelForEachLimits { threads: 8, turn: 1 };
const MAX_DELETES_PER_BATCH: usize = 256;

/// Runs a call on a key's file. `None` means that there is no such file.
pub(crate) fn call_on_key_file<T>(drive: &Drive, call: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    match drive.health.run_with_hang_detection(SyscallKind::Metadata, call) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The attributes of a key's file, or `None` if there is none. This does not count as a use of the key.
pub(crate) fn stat_key_file(drive: &Drive, name: &str) -> Result<Option<KeyFileStat>> {
    match call_on_key_file(drive, || KeyFileStat::of(CWD, &drive.directory.key_path(name)))? {
        Some(file) if file.is_directory => Err(ErrorKind::IsADirectory.into()),
        file => Ok(file),
    }
}

/// Whether the drive has a value that the key's job can use.
pub(crate) fn check_for_usable_value<B>(drive: &Drive, key: &JobKeyOnDrive<B>) -> Result<DriveAnswer> {
    let Some(file) = stat_key_file(drive, key.name())? else { return Ok(DriveAnswer::Absent) };
    let flaw = drive.damage.damage_of(key.name(), &file);
    let is_usable = match key.kind() {
        // The load itself will find out whether the value is usable.
        JobKind::Get => true,
        JobKind::Put | JobKind::Add => {
            file.length == key.buffer_layout().length as u64 && flaw != Some(DamageKind::Unreadable)
        }
        _ => flaw.is_none(),
    };
    Ok(if is_usable { DriveAnswer::Present } else { DriveAnswer::Damaged })
}

pub(crate) fn find<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    // A put needs each value's length, which the lookup ioctl does not return.
    if keys[0].kind().writes()
        || drive.directory.is_outside_fencefs()
        || drive.directory.is_served_by_stand_in()
    {
        return find_by_path(drive, keys);
    }
    let slices = keys.chunks(find::MAX_KEYS_PER_IOCTL).map(<[_]>::to_vec).collect();
    ParallelForEach::start(drive, thread_pool_for_key(&keys[0]), LOOKUP_THREAD_LIMITS, slices, find_in_index);
}

/// Asks the daemon's index about a batch of keys. Keys without a definite answer are then looked up by their paths.
fn find_in_index<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    let mut rest = &keys[..];
    let mut unsettled = Vec::new();
    while rest.first().is_some_and(|key| !key.is_answered()) {
        let ask = || {
            find::call_batch_ioctl::<LOOK_UP_IOCTL>(
                &drive.directory.open()?,
                rest.iter().map(JobKeyOnDrive::name),
                0,
                0,
            )
        };
        let Ok(found) = drive.health.run_refusable_ioctl(ask) else { break };
        if found.iter().any(|found| found.is_err()) {
            drive.status.request_read_unless_recent();
        }
        for (key, found) in rest.iter().zip(&found) {
            match found {
                Ok(_) if !drive.damage.has(key.name()) => key.answer(Ok(DriveAnswer::Present)),
                Err(Errno::NOENT) => key.answer(Ok(DriveAnswer::Absent)),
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

fn find_by_path<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    probe_drive_then_visit_keys(drive, keys, |drive, key| {
        if !key.is_answered() {
            drive.record_key_result(&key, "look up", check_for_usable_value(drive, &key));
        }
    });
}

pub(crate) fn delete<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    let length = keys.len().div_ceil(DELETE_THREAD_LIMITS.threads).min(MAX_DELETES_PER_BATCH);
    let slices = keys.chunks(length).map(<[_]>::to_vec).collect();
    ParallelForEach::start(
        drive,
        thread_pool_for_key(&keys[0]),
        DELETE_THREAD_LIMITS,
        slices,
        |drive, keys: Vec<JobKeyOnDrive<B>>| {
            if !keys[0].is_answered()
                && let Err(e) = delete_from_store(drive, &keys)
                && let Some(key) = keys.iter().find(|key| !key.is_answered())
            {
                drive.fail_keys_of_job(key, e);
            }
        },
    );
}

/// Deletes keys. A key is reported absent only if no stand-in store, which lacks every key, served before or after.
fn delete_from_store<B>(drive: &Drive, keys: &[JobKeyOnDrive<B>]) -> Result<()> {
    drive.status.require_real_store_serving()?;
    let mut absent = Vec::new();
    for key in keys.iter().filter(|key| !key.is_answered()) {
        match call_on_key_file(drive, || fs::remove_file(drive.directory.key_path(key.name()))) {
            Ok(None) => absent.push(key),
            Ok(Some(())) => {
                drive.report_lost_key_event(key.name(), "deleted");
                key.answer(Ok(DriveAnswer::Done));
            }
            Err(e) => drive.record_key_result(key, "delete", Err(e)),
        }
    }
    if !absent.is_empty() {
        drive.status.require_real_store_serving()?;
    }
    for key in absent {
        key.answer(Ok(DriveAnswer::Absent));
    }
    Ok(())
}

/// Stats the keys in parallel, so that the thread that then handles them in order finds their inodes in memory.
pub(crate) fn prefetch_inodes<B: Send + 'static>(drive: &Arc<Drive>, keys: &[JobKeyOnDrive<B>]) {
    if let [_, later @ ..] = keys
        && !later.is_empty()
    {
        ParallelForEach::start(
            drive,
            thread_pool_for_key(&keys[0]),
            ParallelForEachLimits::FOR_SINGLE_KEYS,
            later.to_vec(),
            |drive, key| {
                if !key.is_answered() {
                    drop(stat_key_file(drive, key.name()));
                }
            },
        );
    }
}

fn probe_drive_then_visit_keys<B: Send + 'static>(
    drive: &Arc<Drive>,
    keys: Vec<JobKeyOnDrive<B>>,
    visit: fn(&Arc<Drive>, JobKeyOnDrive<B>),
) {
    let own = Arc::clone(drive);
    let pool = thread_pool_for_key(&keys[0]);
    pool(drive).run(move || match own.require_live_mount() {
        Ok(()) => ParallelForEach::new(&own, pool, ParallelForEachLimits::FOR_SINGLE_KEYS, keys, visit)
            .add_workers_and_visit_items(),
        Err(e) => own.fail_keys_of_job(&keys[0], e),
    });
}

fn thread_pool_for_key<B>(key: &JobKeyOnDrive<B>) -> fn(&Drive) -> &Pool {
    if key.kind() == JobKind::BackgroundContains { |drive| &drive.background } else { |drive| &drive.lookups }
}
