//! Protects keys from eviction until a deadline, or ends that protection, by the mount's ioctl for a batch of keys.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};

use crate::drive::Drive;
use crate::error::failed_action_error;
use crate::health::SyscallKind;
use crate::job::JobKeyOnDrive;
use crate::plan::DriveAnswer;

const MAX_KEYS_PER_IOCTL: usize = 128;
const KEY_BUFFER_BYTES: usize = 15360;
const RETAIN_IOCTL: Opcode = opcode::read_write::<RetainIoctlArgument>(0xfc, 10);

/// `struct fencefs_retain`, which packaging/c/fencefs.h describes.
#[repr(C)]
struct RetainIoctlArgument {
    version: u32,
    count: u32,
    seconds: u32,
    reserved: u32,
    errors: [i32; MAX_KEYS_PER_IOCTL],
    keys: [u8; KEY_BUFFER_BYTES],
}

/// Protects keys from eviction for `seconds`; 0 ends the protection. One thread sends the keys to the daemon in order, so
/// that the keys for the start of an LLM prompt are protected first.
pub(crate) fn submit<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>, seconds: u32) {
    let own = Arc::clone(drive);
    drive.background.run(move || {
        let action = if seconds == 0 { "release" } else { "retain" };
        let sent = own.status.require_real_store_serving().and_then(|()| {
            send_timed_pin_ioctls(&own, &keys, seconds, action)
                .map_err(|e| failed_action_error(action, own.directory.path(), e))
        });
        if let Err(e) = sent {
            own.fail_keys_of_job(&keys[0], e);
        }
    });
}

fn send_timed_pin_ioctls<B>(
    drive: &Drive,
    mut keys: &[JobKeyOnDrive<B>],
    seconds: u32,
    action: &str,
) -> Result<()> {
    let unsupported = |why| Error::new(ErrorKind::Unsupported, why);
    let (control, prefix) = drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
        let tenant = drive.directory.tenant()?.ok_or_else(|| unsupported("it is not on a fencefs mount"))?;
        Ok((File::options().write(true).open(tenant.virtual_file("control"))?, &tenant.prefix))
    })?;
    while keys.first().is_some_and(|key| !key.is_answered()) {
        let errors =
            drive.health.run_with_hang_detection(SyscallKind::Metadata, || {
                match send_retain_batch(&control, prefix, keys, seconds) {
                    Err(Errno::NOTTY) => {
                        Err(unsupported("the mount's daemon is too old for retentions; upgrade it"))
                    }
                    sent => Ok(sent?),
                }
            })?;
        for (key, &error) in keys.iter().zip(&errors) {
            match (error != 0).then(|| Errno::from_raw_os_error(error)) {
                None => key.answer(Ok(DriveAnswer::Done)),
                Some(Errno::NOENT) => key.answer(Ok(DriveAnswer::Absent)),
                // Reaching the limit for pins does not count as an error of the drive.
                Some(Errno::DQUOT) => {
                    let why = "the tenant has reached its limit for pins, so this key and those after it are not retained";
                    let error = Error::new(ErrorKind::QuotaExceeded, why);
                    key.abandon_job_keys_on_drive(
                        DriveAnswer::Failed,
                        failed_action_error(action, &drive.directory.key_path(key.name()), error),
                    );
                    return Ok(());
                }
                Some(error) => drive.record_key_result(key, action, Err(error.into())),
            }
        }
        keys = &keys[errors.len()..];
    }
    Ok(())
}

/// Makes one ioctl for as many of the first `keys` as fit, and at least one. Returns 0 or an errno for each.
#[expect(unsafe_code, reason = "rustix has no safe form of an ioctl")]
fn send_retain_batch<B>(
    control: &File,
    prefix: &Path,
    keys: &[JobKeyOnDrive<B>],
    seconds: u32,
) -> rustix::io::Result<Vec<i32>> {
    let mut argument = RetainIoctlArgument {
        version: 1,
        count: 0,
        seconds,
        reserved: 0,
        errors: [0; MAX_KEYS_PER_IOCTL],
        keys: [0; KEY_BUFFER_BYTES],
    };
    let mut count = 0;
    let mut at = 0;
    for key in keys.iter().take(MAX_KEYS_PER_IOCTL).map(|key| prefix.join(key.name())) {
        let key = key.as_os_str().as_bytes();
        match argument.keys.get_mut(at..=at + key.len()) {
            Some(room) => room[..key.len()].copy_from_slice(key),
            None if count == 0 => return Err(Errno::NAMETOOLONG),
            None => break,
        }
        (count, at) = (count + 1, at + key.len() + 1);
    }
    argument.count = count as u32;
    // SAFETY: the kernel reads and writes at most the size that the opcode states, which is that of `RetainIoctlArgument`.
    // That has no padding, and any bytes are a valid value of it.
    unsafe {
        rustix::ioctl::ioctl(control, Updater::<RETAIN_IOCTL, RetainIoctlArgument>::new(&mut argument))
    }?;
    Ok(argument.errors[..count].to_vec())
}
