//! The shipped options, which the tests use unless they ask for others: those of the README, except the stand-in's.
//!
//! A stand-in would answer whenever a busy machine starts slowly. docs/dev/testing.md says which tests have one.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// The tests give this beside `--require-drive`, whose value depends on the store. An older program ignores the second option.
pub(crate) const PRESET: &str = "--options=preset=engines,x-fencefs.no-max-wait";

/// The value of `--require-drive`: the mountpoint of the filesystem that holds `dir`.
pub(crate) fn drive_of(dir: &Path) -> &Path {
    let device = |path: &Path| fs::metadata(path).unwrap().dev();
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let is_mountpoint = |path: &Path| table.lines().any(|line| line.split(' ').nth(4) == path.to_str());
    let on_same_device = dir.ancestors().filter(|path| device(path) == device(dir));
    on_same_device.filter(|path| is_mountpoint(path)).last().unwrap_or(Path::new("/"))
}

/// Undoes `--seal-mountpoint`, so that the directory can be deleted.
pub(crate) fn unseal(mountpoint: &Path) {
    if let Ok(dir) = File::open(mountpoint)
        && let Ok(flags) = ioctl_getflags(&dir)
        && let Err(e) = ioctl_setflags(&dir, flags - IFlags::IMMUTABLE)
    {
        eprintln!("cannot unseal {}: {e}", mountpoint.display());
    }
}
