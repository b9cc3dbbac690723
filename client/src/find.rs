//! The ioctl that finds a batch of keys on a mount. It can count a use of them for eviction, but adds no hit or miss to the
//! mount's statistics. The ioctls that look keys up and that ask for their descriptors take the same argument.

use std::fs::File;
use std::io::{ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};

use crate::directory::DriveDirectory;

pub(crate) const MAX_KEYS_PER_IOCTL: usize = 64;
const KEY_BUFFER_BYTES: usize = 7168;
const FLAG_COUNT_USE: u32 = 1;
const FIND_IOCTL: Opcode = opcode::read_write::<FindIoctlArgument>(0xfc, 4);
pub(crate) const LOOK_UP_IOCTL: Opcode = opcode::read_write::<FindIoctlArgument>(0xfc, 5);
pub(crate) const BORROW_IOCTL: Opcode = opcode::read_write::<FindIoctlArgument>(0xfc, 7);

/// `struct fencefs_find`, which packaging/c/fencefs.h describes.
#[repr(C)]
struct FindIoctlArgument {
    version: u32,
    count: u32,
    flags: u32,
    reserved: u32,
    has_ttl: u64,
    errors: [i32; MAX_KEYS_PER_IOCTL],
    keys: [u8; KEY_BUFFER_BYTES],
}

/// Whether a key has a time to live, or why it was not found.
pub(crate) type HasTtlOrErrno = rustix::io::Result<bool>;

/// Makes the find ioctl in a tenant. Its calls fail as a whole if a sandbox forbids the ioctl.
pub(crate) struct IoctlKeyFinder<'a> {
    by_key: File,
    /// The path from the tenant's directory to the keys.
    prefix: &'a Path,
}

impl<'a> IoctlKeyFinder<'a> {
    /// Opens the tenant's `by-key` directory, on which the ioctl is made. Fails outside a fencefs mount.
    pub(crate) fn open(directory: &'a DriveDirectory) -> Result<IoctlKeyFinder<'a>> {
        let tenant = if directory.is_outside_fencefs() { None } else { directory.tenant()? };
        let tenant = tenant.ok_or(ErrorKind::Unsupported)?;
        Ok(IoctlKeyFinder { by_key: File::open(tenant.virtual_file("by-key"))?, prefix: &tenant.prefix })
    }

    /// Looks for as many of the first `names` as fit into one ioctl: at least one, unless there are none.
    pub(crate) fn find<'n>(&self, names: impl Iterator<Item = &'n str>) -> Result<Vec<HasTtlOrErrno>> {
        self.call(names, 0)
    }

    /// Like [`IoctlKeyFinder::find`], and counts a use of each key that the caller may read.
    pub(crate) fn count_uses<'n>(&self, names: impl Iterator<Item = &'n str>) -> Result<Vec<HasTtlOrErrno>> {
        self.call(names, FLAG_COUNT_USE)
    }

    /// Counts a use of a key, which needs only read permission.
    pub(crate) fn count_use(&self, name: &str) -> Result<HasTtlOrErrno> {
        Ok(self.count_uses([name].into_iter())?.pop().unwrap_or(Err(Errno::NOENT)))
    }

    fn call<'n>(&self, names: impl Iterator<Item = &'n str>, flags: u32) -> Result<Vec<HasTtlOrErrno>> {
        call_batch_ioctl::<FIND_IOCTL>(&self.by_key, names.map(|name| self.prefix.join(name)), flags, 0)
    }
}

/// Makes one ioctl for as many of the first `keys` as fit. `channel` numbers the socket for `BORROW_IOCTL`'s descriptors.
pub(crate) fn call_batch_ioctl<const OPCODE: Opcode>(
    directory: &File,
    keys: impl Iterator<Item = impl AsRef<Path>>,
    flags: u32,
    channel: u64,
) -> Result<Vec<HasTtlOrErrno>> {
    let errors = [0; MAX_KEYS_PER_IOCTL];
    let mut argument = FindIoctlArgument {
        version: 1,
        count: 0,
        flags,
        reserved: 0,
        has_ttl: channel,
        errors,
        keys: [0; KEY_BUFFER_BYTES],
    };
    let mut count = 0;
    let mut at = 0;
    for key in keys.take(MAX_KEYS_PER_IOCTL) {
        let key = key.as_ref().as_os_str().as_bytes();
        match argument.keys.get_mut(at..=at + key.len()) {
            Some(room) => room[..key.len()].copy_from_slice(key),
            None if count == 0 => return Err(Errno::NAMETOOLONG.into()),
            None => break,
        }
        (count, at) = (count + 1, at + key.len() + 1);
    }
    argument.count = count as u32;
    ioctl::<OPCODE>(directory, &mut argument)?;
    let result = |place: usize| match argument.errors[place] {
        0 => Ok(argument.has_ttl >> place & 1 == 1),
        error => Err(Errno::from_raw_os_error(error)),
    };
    Ok((0..count).map(result).collect())
}

#[expect(unsafe_code, reason = "rustix has no safe form of an ioctl")]
fn ioctl<const OPCODE: Opcode>(file: &File, argument: &mut FindIoctlArgument) -> rustix::io::Result<()> {
    // SAFETY: the kernel reads and writes at most the size that the opcode states, which for each one here is that of
    // `FindIoctlArgument`. That has no padding, and any bytes are a valid value of it.
    unsafe { rustix::ioctl::ioctl(file, Updater::<OPCODE, FindIoctlArgument>::new(argument)) }
}
