//! The options of the README's mount command, which the tests use unless they ask for others.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// The README's option beside `--require-drive`, whose value depends on the store.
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

/// The client's and the driver's tests have lists of their own, which must follow the README too.
#[test]
fn every_suite_mounts_with_the_options_of_the_readme() {
    let read = |path: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    let readme = read("README.md");
    let command = readme.lines().find(|line| line.starts_with("fencefs mount ")).unwrap();
    let options = command.split(" --").skip(1).map(|option| format!("--{}", option.replace(' ', "=")));
    let (drive, others): (Vec<_>, Vec<_>) =
        options.partition(|option| option.starts_with("--require-drive="));
    assert_eq!((drive.len(), others), (1, vec![PRESET.to_owned()]));
    for suite in ["client/tests/mounts.py", "csi/container-tests/host.py"] {
        let source = read(suite);
        for option in [PRESET, "--require-drive="] {
            assert!(source.contains(&format!("\"{option}")), "{suite} lacks {option}");
        }
    }
}
