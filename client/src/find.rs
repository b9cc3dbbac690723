//! The ioctl that finds keys on a mount, and can count a use of them, without a hit or a miss in the mount's figures. Other ioctls
//! share its argument.

use std::fs::File;
use std::io::{ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};

use crate::directory::Directory;

pub(crate) const MAX_KEYS: usize = 64;
const KEYS_BYTES: usize = 7168;
const FLAG_USE: u32 = 1;
const FIND: Opcode = opcode::read_write::<Argument>(0xfc, 4);
pub(crate) const LOOK_UP: Opcode = opcode::read_write::<Argument>(0xfc, 5);
pub(crate) const BORROW: Opcode = opcode::read_write::<Argument>(0xfc, 7);

/// `struct fencefs_find`, which packaging/c/fencefs.h describes.
#[repr(C)]
struct Argument {
    version: u32,
    count: u32,
    flags: u32,
    reserved: u32,
    has_ttl: u64,
    errors: [i32; MAX_KEYS],
    keys: [u8; KEYS_BYTES],
}

/// Whether a key has a time to live, or why it was not found.
pub(crate) type FindResult = rustix::io::Result<bool>;

/// Makes the find ioctl in a tenant. Its calls fail as a whole if the daemon is too old or a sandbox forbids the ioctl.
pub(crate) struct Finder<'a> {
    by_key: File,
    /// The path from the tenant's directory to the keys.
    prefix: &'a Path,
}

impl<'a> Finder<'a> {
    /// Fails in a plain directory.
    pub(crate) fn open(directory: &'a Directory) -> Result<Finder<'a>> {
        let tenant = if directory.is_plain() { None } else { directory.tenant()? };
        let tenant = tenant.ok_or(ErrorKind::Unsupported)?;
        Ok(Finder { by_key: File::open(tenant.virtual_file("by-key"))?, prefix: &tenant.prefix })
    }

    /// Finds as many of the first `names` as one call takes: at least one, unless there are none.
    pub(crate) fn find<'n>(&self, names: impl Iterator<Item = &'n str>) -> Result<Vec<FindResult>> {
        self.call(names, 0)
    }

    /// Like [`Finder::find`], and counts a use of each key that the caller may read.
    pub(crate) fn count_uses<'n>(&self, names: impl Iterator<Item = &'n str>) -> Result<Vec<FindResult>> {
        self.call(names, FLAG_USE)
    }

    /// Counts a use of a key, which needs only read permission.
    pub(crate) fn count_use(&self, name: &str) -> Result<FindResult> {
        Ok(self.count_uses([name].into_iter())?.pop().unwrap_or(Err(Errno::NOENT)))
    }

    fn call<'n>(&self, names: impl Iterator<Item = &'n str>, flags: u32) -> Result<Vec<FindResult>> {
        call::<FIND>(&self.by_key, names.map(|name| self.prefix.join(name)), flags, 0)
    }
}

/// Makes one call for as many of the first `keys` as it takes. `channel` is only for `BORROW`.
pub(crate) fn call<const OPCODE: Opcode>(
    directory: &File,
    keys: impl Iterator<Item = impl AsRef<Path>>,
    flags: u32,
    channel: u64,
) -> Result<Vec<FindResult>> {
    let errors = [0; MAX_KEYS];
    let mut argument = Argument {
        version: 1,
        count: 0,
        flags,
        reserved: 0,
        has_ttl: channel,
        errors,
        keys: [0; KEYS_BYTES],
    };
    let mut count = 0;
    let mut at = 0;
    for key in keys.take(MAX_KEYS) {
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
fn ioctl<const OPCODE: Opcode>(file: &File, argument: &mut Argument) -> rustix::io::Result<()> {
    // SAFETY: the kernel reads and writes at most the size that the opcode states, which for each one here is that of `Argument`. That has no
    // padding, and any bytes are a valid value of it.
    unsafe { rustix::ioctl::ioctl(file, Updater::<OPCODE, Argument>::new(argument)) }
}
