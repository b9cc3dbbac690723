//! The options of the README's mount command, which the tests use unless they ask for others.
//!
//! Only the tests in `host/` add the options of the stand-in, since it would answer whenever a busy machine starts slowly.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::harness::fencefs;

/// The tests give this beside `--require-drive`, whose value depends on the store.
pub(crate) const PRESET: &str = "--preset=engines";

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

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[test]
fn every_recipe_has_the_same_options() {
    let command = "--preset engines --max-wait 1s --require-drive /srv/kv --serve-without-drive";
    let unit = "DRIVE=/srv/kv STORE=/srv/kv/store";
    let unit_options = format!("OPTIONS={}", command.replace(" --require-drive /srv/kv", ""));
    let fstab = command[2..].replace(" --", ",").replace(' ', "=").replace('-', "_");
    for (text, parts) in [
        (read("README.md"), vec![command]),
        (fencefs(["mount", "-h"]).ok(), vec![command]),
        (fencefs(["mount", "--help"]).ok(), vec![&fstab]),
        (read("packaging/pages.rs"), vec![command, &fstab]),
        (read("docs/operators.md"), vec![&unit_options, &fstab]),
        (read("docs/getting-started.md"), vec![unit, &unit_options]),
        (read("packaging/systemd/example.conf"), vec![unit, &unit_options]),
    ] {
        let words = text.split_whitespace().filter(|word| *word != "\\").collect::<Vec<_>>().join(" ");
        for part in parts {
            assert!(words.contains(part), "{part} is not in: {words:.80}");
        }
    }
}

/// The client's and the driver's tests have lists of their own, which must follow the README too.
#[test]
fn every_suite_mounts_with_the_options_of_the_readme() {
    for suite in ["client/tests/mounts.py", "csi/container-tests/host.py"] {
        let source = read(suite);
        for option in [PRESET, "--require-drive="] {
            assert!(source.contains(&format!("\"{option}")), "{suite} lacks {option}");
        }
    }
}
