//! The ways in which mount(8) calls a filesystem's program, turned into `fencefs mount`.
//!
//! For an fstab line of type `fuse.fencefs`, mount.fuse3 runs `fencefs STORE MOUNTPOINT -o OPT,OPT`. If the link
//! `mount.fuse.fencefs` exists, or `mount.fencefs` for the type `fencefs`, mount(8) instead runs that link with `STORE
//! MOUNTPOINT [-sfnv] [-N NAMESPACE] -o OPT,OPT`.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// Rewrites the command line so that its subcommand comes first. Returns `None` if mount(8) asks for a fake mount (`-f`).
pub(in crate::cli) fn put_subcommand_first(mut argv: Vec<OsString>) -> Option<Vec<OsString>> {
    let program = argv.first().and_then(|a| Path::new(a).file_name());
    if program.is_some_and(|name| name.as_bytes().starts_with(b"mount.")) {
        let has = |flag| argv.iter().skip(1).any(|a| is_mount_helper_flag(a) && a.as_bytes().contains(&flag));
        if has(b'f') {
            return None;
        }
        if has(b's') {
            argv.extend(["-o".into(), "sloppy".into()]);
        }
        argv.retain(|a| !is_mount_helper_flag(a));
        argv.insert(1, "mount".into());
    } else if argv.len() == 2 && argv[1] == "-v" {
        // Only a lone `-v` means `--version`. Before a command it means "verbose", and a version would pass for success.
        argv[1] = "--version".into();
    } else if argv.len() >= 3 && argv[1].as_bytes().contains(&b'/') {
        // Drop `suid`, since mount.fuse3 adds `dev,suid` by itself unless the user has said otherwise.
        for at in (2..argv.len()).filter(|at| argv[at - 1] == "-o").collect::<Vec<_>>() {
            argv[at] = without_suid(&argv[at]);
        }
        argv.insert(1, "mount".into());
    }
    Some(argv)
}

/// Removes `suid` from a comma-separated list of options, except after an escaped comma, where it is part of a value.
fn without_suid(list: &OsString) -> OsString {
    let mut kept: Vec<&[u8]> = Vec::new();
    for option in list.as_bytes().split(|b| *b == b',') {
        if option != b"suid" || kept.last().is_some_and(|before| before.ends_with(b"\\")) {
            kept.push(option);
        }
    }
    OsString::from_vec(kept.join(&b','))
}

/// One of the flags that mount(8) hands to every helper: sloppy, fake, no mtab, verbose.
fn is_mount_helper_flag(arg: &OsString) -> bool {
    let bytes = arg.as_bytes();
    bytes.len() > 1 && bytes[0] == b'-' && bytes[1..].iter().all(|b| matches!(b, b's' | b'f' | b'n' | b'v'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalised(line: &[&str]) -> Option<Vec<OsString>> {
        put_subcommand_first(line.iter().map(OsString::from).collect())
    }

    fn run(line: &[&str]) -> Option<Vec<OsString>> {
        Some(line.iter().map(OsString::from).collect())
    }

    #[test]
    fn mount_8_finds_its_way() {
        assert_eq!(
            normalised(&["fencefs", "/s", "/m", "-o", "rw"]),
            run(&["fencefs", "mount", "/s", "/m", "-o", "rw"])
        );
        let helper = normalised(&["/sbin/mount.fencefs", "/s", "/m", "-sv", "-o", "rw"]);
        assert_eq!(helper, run(&["/sbin/mount.fencefs", "mount", "/s", "/m", "-o", "rw", "-o", "sloppy"]));
        assert_eq!(normalised(&["mount.fencefs", "/s", "/m", "-f"]), None);
    }

    #[test]
    fn what_mount_fuse_adds_is_nobodys_wish() {
        let by_fuse = normalised(&["fencefs", "/s", "/m", "-o", "ro,log-file=/a\\,suid,dev,suid"]);
        assert_eq!(by_fuse, run(&["fencefs", "mount", "/s", "/m", "-o", "ro,log-file=/a\\,suid,dev"]));
        // mount(8) adds no `suid` when it runs the helper directly, so here the user has asked for it.
        let asked = normalised(&["/sbin/mount.fuse.fencefs", "/s", "/m", "-o", "rw,suid"]);
        assert_eq!(asked, run(&["/sbin/mount.fuse.fencefs", "mount", "/s", "/m", "-o", "rw,suid"]));
    }

    #[test]
    fn a_small_v_asks_for_the_version_only_alone() {
        assert_eq!(normalised(&["fencefs", "-v"]), run(&["fencefs", "--version"]));
        assert_eq!(normalised(&["fencefs", "-v", "umount", "/m"]), run(&["fencefs", "-v", "umount", "/m"]));
    }

    #[test]
    fn other_command_lines_stay() {
        for line in [&["fencefs"][..], &["fencefs", "mount", "/s", "/m", "-f"], &["fencefs", "/s"], &[]] {
            assert_eq!(normalised(line), run(line));
        }
    }
}
