//! What lies below a mount: the directory that it covers, and the store's parents.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;

use crate::harness::{BINARY, Builder, can_mount, run};

/// Unseals a mountpoint, so that the test's directory can be deleted.
struct Unseal(PathBuf);

impl Drop for Unseal {
    fn drop(&mut self) {
        let script = r#"while umount -l "$0"; do :; done; chattr -i "$0""#;
        run(Command::new("sh").args(["-c", script]).arg(&self.0));
    }
}

#[test]
fn missing_parents_and_hidden_files_are_warned_of() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().shipped(false).arg("--log-file=/dev/null").prepare();
    m.store = m.scratch.join("nvme7/kv/store");
    let warning = m.try_mount().stderr;
    assert!(warning.contains("nvme7 does not exist") && !warning.contains("not empty"), "{warning}");
    m.find_again();
    m.umount();

    assert_eq!(m.try_mount().stderr, "");
    m.find_again();
    m.umount();

    fs::create_dir_all(m.key("model")).unwrap();
    let warning = m.try_mount().stderr;
    assert!(warning.contains("is not empty"), "{warning}");
    m.find_again();
    m.umount();
    // Without the option nothing is sealed.
    fs::remove_dir_all(&m.mnt).unwrap();
}

#[test]
fn a_sealed_mountpoint_takes_no_values_while_the_mount_is_away() {
    for over_a_dead_mount in [false, true] {
        if !can_mount() {
            return;
        }
        let mut m = Builder::new().shipped(false).arg("--log-file=/dev/null").prepare();
        let _unseal = Unseal(m.mnt.clone());
        if !run(Command::new("sh").args(["-c", r#"chattr +i "$0" && chattr -i "$0""#]).arg(&m.mnt))
            .status
            .success()
        {
            eprintln!("skipped: no immutable directories here");
            return;
        }
        if over_a_dead_mount {
            m.mount();
            m.kill();
        }
        m.set_arg("-o", "seal_mountpoint");
        for _ in 0..2 {
            assert_eq!(m.try_mount().stderr, "");
            m.find_again();
            fs::write(m.key("key"), "value").unwrap();
            m.umount();
            assert_eq!(fs::create_dir_all(m.key("model")).unwrap_err().kind(), ErrorKind::PermissionDenied);
        }
    }
}

#[test]
fn a_failed_mount_leaves_no_seal_and_no_directory() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().prepare();
    // A directory with other files is refused as a store.
    m.shell("mkdir $S; touch $S/other").ok();
    for how in ["", "-f", "-f --no-supervise"] {
        for mountpoint in ["$R", "new/mnt"] {
            let (code, _) =
                m.shell(&format!("cd $W; {BINARY} mount $S {mountpoint} --preset engines {how}")).failed();
            assert_eq!((code, m.shell("mkdir $R/d; rmdir $R/d; ls $W").ok()), (1, String::new()), "{how}");
        }
    }
}
