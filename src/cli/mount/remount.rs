//! `mount -o remount`: changes the kernel's options of an existing mount. The daemon is not involved.

use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use crate::cli::shared::mountpoint;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;

/// Remounts `mountpoint` with these options. `nodev` always applies, and `nosuid` unless the options have `suid`.
pub(super) fn run(mountpoint: &Path, kernel_options: &[String]) -> Result<()> {
    let place = mountpoint::resolve(mountpoint)?;
    let what = format!("cannot remount {}", place.display());
    if mountinfo::fencefs_at(&place)?.is_none() {
        return Err(Error::new(Kind::NotFound, format!("{what}: no fencefs is mounted there")));
    }
    match mount_remount(&place, mount_flags_from_options(kernel_options), "") {
        Ok(()) => Ok(()),
        Err(Errno::BUSY) => {
            let sentence = format!("{what}: files are open for writing (close them first)");
            Err(Error::new(Kind::Busy, sentence))
        }
        Err(e) => Err(Error::os(what, e)),
    }
}

fn mount_flags_from_options(kernel_options: &[String]) -> MountFlags {
    let usual = MountFlags::NODEV | MountFlags::NOSUID;
    kernel_options.iter().fold(usual, |flags, option| match option.as_str() {
        "ro" => flags | MountFlags::RDONLY,
        "noexec" => flags | MountFlags::NOEXEC,
        "noatime" => flags | MountFlags::NOATIME,
        "sync" => flags | MountFlags::SYNCHRONOUS,
        "dirsync" => flags | MountFlags::DIRSYNC,
        "suid" => flags - MountFlags::NOSUID,
        _ => flags,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_become_flags() {
        let of = |options: &[&str]| {
            mount_flags_from_options(&options.iter().map(|o| (*o).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(of(&[]), MountFlags::NODEV | MountFlags::NOSUID);
        assert_eq!(of(&["suid", "dev", "ro"]), MountFlags::NODEV | MountFlags::RDONLY);
        assert!(of(&["noexec", "noatime"]).contains(MountFlags::NOEXEC | MountFlags::NOATIME));
    }
}
