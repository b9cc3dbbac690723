//! Retains and releases keys, by the mount's ioctl for a batch of them.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};

use crate::drive::Drive;
use crate::error::cannot;
use crate::health::CallKind;
use crate::job::Key;
use crate::plan::Answer;

const MAX_KEYS: usize = 128;
const KEYS_BYTES: usize = 15360;
const RETAIN: Opcode = opcode::read_write::<Argument>(0xfc, 10);

/// `struct fencefs_retain`, which packaging/c/fencefs.h describes.
#[repr(C)]
struct Argument {
    version: u32,
    count: u32,
    seconds: u32,
    reserved: u32,
    errors: [i32; MAX_KEYS],
    keys: [u8; KEYS_BYTES],
}

/// One thread sends a job's keys in order, so that a prompt is retained from its start. 0 `seconds` release them.
pub(crate) fn submit<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>, seconds: u32) {
    let own = Arc::clone(drive);
    drive.background.run(move || {
        let action = if seconds == 0 { "release" } else { "retain" };
        let sent = own.status.require_store().and_then(|()| {
            send_all(&own, &keys, seconds, action).map_err(|e| cannot(action, own.directory.path(), e))
        });
        if let Err(e) = sent {
            own.refuse(&keys[0], e);
        }
    });
}

fn send_all<B>(drive: &Drive, mut keys: &[Key<B>], seconds: u32, action: &str) -> Result<()> {
    let unsupported = |why| Error::new(ErrorKind::Unsupported, why);
    let (by_key, prefix) = drive.health.watch(CallKind::Metadata, || {
        let tenant = drive.directory.tenant()?.ok_or_else(|| unsupported("it is not on a fencefs mount"))?;
        Ok((File::open(tenant.virtual_file("by-key"))?, &tenant.prefix))
    })?;
    while keys.first().is_some_and(|key| !key.is_answered()) {
        let errors =
            drive.health.watch(CallKind::Metadata, || match send(&by_key, prefix, keys, seconds) {
                Err(Errno::NOTTY) => {
                    Err(unsupported("the mount's daemon is too old for retentions; upgrade it"))
                }
                sent => Ok(sent?),
            })?;
        for (key, &error) in keys.iter().zip(&errors) {
            match (error != 0).then(|| Errno::from_raw_os_error(error)) {
                None => key.answer(Ok(Answer::Done)),
                Some(Errno::NOENT) => key.answer(Ok(Answer::Absent)),
                // Reaching the limit for pins does not count as an error of the drive.
                Some(Errno::DQUOT) => {
                    let why = "the tenant has reached its limit for pins, so this key and those after it are not retained";
                    let error = Error::new(ErrorKind::QuotaExceeded, why);
                    key.abandon_all(Answer::Failed, cannot(action, &drive.directory.file(key.name()), error));
                    return Ok(());
                }
                Some(error) => drive.answer(key, action, Err(error.into())),
            }
        }
        keys = &keys[errors.len()..];
    }
    Ok(())
}

/// Sends as many of the first `keys` as one call takes, and at least one. Returns 0 or an errno for each.
#[expect(unsafe_code, reason = "rustix has no safe form of an ioctl")]
fn send<B>(by_key: &File, prefix: &Path, keys: &[Key<B>], seconds: u32) -> rustix::io::Result<Vec<i32>> {
    let mut argument =
        Argument { version: 1, count: 0, seconds, reserved: 0, errors: [0; MAX_KEYS], keys: [0; KEYS_BYTES] };
    let mut count = 0;
    let mut at = 0;
    for key in keys.iter().take(MAX_KEYS).map(|key| prefix.join(key.name())) {
        let key = key.as_os_str().as_bytes();
        match argument.keys.get_mut(at..=at + key.len()) {
            Some(room) => room[..key.len()].copy_from_slice(key),
            None if count == 0 => return Err(Errno::NAMETOOLONG),
            None => break,
        }
        (count, at) = (count + 1, at + key.len() + 1);
    }
    argument.count = count as u32;
    // SAFETY: the kernel reads and writes at most the size that the opcode states, which is that of `Argument`. That has no padding,
    // and any bytes are a valid value of it.
    unsafe { rustix::ioctl::ioctl(by_key, Updater::<RETAIN, Argument>::new(&mut argument)) }?;
    Ok(argument.errors[..count].to_vec())
}
