//! The file of a put on a mount that has O_TMPFILE. It has no name until one ioctl links a batch of such files, so a writer that
//! ends at any moment leaves nothing.

use std::fs::File;
use std::io::{ErrorKind, Result};

use rustix::fs::{AtFlags, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, opcode};

use crate::buffer;
use crate::directory::DriveDirectory;

const MAX_LINKS_PER_IOCTL: usize = 64;
const NAME_BUFFER_BYTES: usize = 7168;
const LINK_IOCTL: Opcode = opcode::read_write::<LinkIoctlArgument>(0xfc, 3);

/// `struct fencefs_link`, which packaging/c/fencefs.h describes.
#[repr(C)]
struct LinkIoctlArgument {
    version: u32,
    count: u32,
    epoch: u64,
    reserved: u64,
    errors: [i32; MAX_LINKS_PER_IOCTL],
    inodes: [u64; MAX_LINKS_PER_IOCTL],
    names: [u8; NAME_BUFFER_BYTES],
}

pub(crate) struct UnnamedFile {
    pub(crate) file: File,
    pub(crate) is_direct: bool,
    inode: u64,
}

impl UnnamedFile {
    /// Creates an unnamed file in the keys' directory. `None` if the kernel is too old.
    pub(crate) fn create(directory: &DriveDirectory, wants_direct: bool) -> Result<Option<UnnamedFile>> {
        let create = || buffer::open(&directory.key_path(""), OFlags::WRONLY | OFlags::TMPFILE, wants_direct);
        let created = match create() {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                directory.create_keys_directory().and_then(|()| create())
            }
            created => created,
        };
        let (file, is_direct) = match created {
            Err(e) if Errno::from_io_error(&e) == Some(Errno::OPNOTSUPP) => return Ok(None),
            created => created?,
        };
        // The kernel knows the inode number, and need not ask the daemon.
        match rustix::fs::statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
            Err(Errno::NOSYS) => Ok(None),
            found => Ok(Some(UnnamedFile { inode: found?.stx_ino, file, is_direct })),
        }
    }
}

/// Whether one call of [`link_tmpfiles_in_epoch`] has room for these names.
pub(crate) fn names_fit_in_one_link_ioctl<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let (count, bytes) = names.fold((0, 0), |(count, bytes), name| (count + 1, bytes + name.len() + 1));
    count <= MAX_LINKS_PER_IOCTL && bytes <= NAME_BUFFER_BYTES
}

/// Publishes files under their names, in order and only in `epoch`, closes them, and returns a result for each.
pub(crate) fn link_tmpfiles_in_epoch(
    files: Vec<(UnnamedFile, &str)>,
    epoch: u64,
) -> rustix::io::Result<Vec<rustix::io::Result<()>>> {
    let Some((first, _)) = files.first() else { return Ok(Vec::new()) };
    if !names_fit_in_one_link_ioctl(files.iter().map(|(_, name)| *name)) {
        return Err(Errno::TOOBIG);
    }
    let errors = [0; MAX_LINKS_PER_IOCTL];
    let inodes = [0; MAX_LINKS_PER_IOCTL];
    let names = [0; NAME_BUFFER_BYTES];
    let mut argument = LinkIoctlArgument {
        version: 1,
        count: files.len() as u32,
        epoch,
        reserved: 0,
        errors,
        inodes,
        names,
    };
    let mut at = 0;
    for (inode, (file, name)) in argument.inodes.iter_mut().zip(&files) {
        *inode = file.inode;
        argument.names[at..at + name.len()].copy_from_slice(name.as_bytes());
        at += name.len() + 1;
    }
    ioctl(&first.file, &mut argument)?;
    let result = |&error| if error == 0 { Ok(()) } else { Err(Errno::from_raw_os_error(error)) };
    Ok(argument.errors[..files.len()].iter().map(result).collect())
}

/// Whether an error of [`link_tmpfiles_in_epoch`] says that the ioctl is unknown here, or that a sandbox forbids it.
pub(crate) fn is_link_ioctl_unavailable(error: Errno) -> bool {
    matches!(error, Errno::NOTTY | Errno::NOSYS | Errno::INVAL | Errno::PERM | Errno::ACCESS)
}

#[expect(unsafe_code, reason = "rustix has no safe form of an ioctl")]
fn ioctl(file: &File, argument: &mut LinkIoctlArgument) -> rustix::io::Result<()> {
    // SAFETY: the kernel reads and writes at most the size that the opcode states, which is that of `LinkIoctlArgument`.
    // That has no padding, and any bytes are a valid value of it.
    unsafe { rustix::ioctl::ioctl(file, Updater::<LINK_IOCTL, LinkIoctlArgument>::new(argument)) }
}
