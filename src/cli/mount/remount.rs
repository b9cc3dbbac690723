//! `mount -o remount`: sets the kernel's options of an existing mount, and reloads it as `fencefs reload` does.

use std::ffi::OsString;
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use super::args::MountArgs;
use super::changes::describe_option_changes;
use super::merged::Merged;
use super::options::kept::OptionsInForce;
use super::options::spelled::supervised_options_for_display;
use crate::cli::EarlyExit;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;

/// Remounts with `args`, which were parsed from `typed`. If only options of the kernel change, the daemon is not involved.
pub(super) fn run(
    args: &MountArgs,
    typed: &[OsString],
    reload: fn(&MountArgs, &[OsString]) -> Result<(), EarlyExit>,
) -> Result<(), EarlyExit> {
    let cannot = |e: Error| e.context(format!("cannot remount {}", args.mountpoint.display()));
    let in_force = OptionsInForce::of_mount(&args.mountpoint).map_err(cannot)?;
    let merged = Merged::parse(typed.to_vec(), &in_force)?;
    let reload = || {
        in_force.require_supervisor().map_err(cannot)?;
        reload(&merged.args, &merged.argv)
    };
    let mount = &in_force.mount;
    let set_flags = || set_kernel_options(&mount.mountpoint, &args.kernel_options).map_err(cannot);
    let [old, new] = [&in_force.argv, &merged.argv].map(|argv| supervised_options_for_display(argv));
    if !describe_option_changes(&old, &new).is_empty() {
        reload()?;
        merged.apply_repeated_size()?;
        return Ok(set_flags()?);
    }
    set_flags()?;
    let has_new_flags =
        mountinfo::fencefs_at(&mount.mountpoint)?.is_some_and(|now| now.options != mount.options);
    if has_new_flags {
        return Ok(());
    }
    if in_force.supervised_daemon.is_some() || merged.args.tenants.is_some() {
        reload()?;
    }
    Ok(merged.apply_repeated_size()?)
}

/// `nodev` always applies, and `nosuid` unless the options have `suid`.
fn set_kernel_options(mountpoint: &Path, kernel_options: &[String]) -> Result<()> {
    match mount_remount(mountpoint, mount_flags_from_options(kernel_options), "") {
        Err(Errno::BUSY) => Err(Error::new(Kind::Busy, "files are open for writing (close them first)")),
        done => done.map_err(|e| Error::os("the kernel refuses the options", e)),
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
