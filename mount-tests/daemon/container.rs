//! Where a container forbids mounting, the command and the scripts name what it lacks.

use std::process::Command;

use crate::harness::{BINARY, can_mount, run};

/// Gives a mount namespace its own /dev, with only /dev/null. `nodev` imitates a container's device filter.
const CONTAINER: &str = r#"
    mount -t tmpfs -o mode=777 none "$PWD"; cd "$PWD"; mkdir -m 777 bin dev mnt
    touch bin/fencefs; mount --bind "$0" bin/fencefs; cp "$1/.ci/lacks" bin; ln -s /bin/false bin/modprobe
    mount -t tmpfs none dev; touch dev/null; mount --bind /dev/null dev/null; mount --rbind dev /dev
    PATH=$PWD/bin:$PATH
    add_fuse() { mknod -m "$1" /dev/fuse c 10 229; }
    forbid_devices() { mount -o remount,bind,nodev /dev; }
    confined='setpriv --bounding-set -sys_admin'
    user='setpriv --reuid 65534 --regid 65534 --clear-groups'
    fails() { if "$@" 2>&1; then exit 1; fi; }
"#;
const OPTIONS: &str = "--device /dev/fuse --cap-add SYS_ADMIN";

/// Returns what the script prints. Its `$1` is the repository.
fn in_container(script: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args(["-m", "--propagation=slave", "bash", "-ec", &format!("{CONTAINER}{script}")]);
    run(command.args([BINARY, env!("CARGO_MANIFEST_DIR")]).current_dir(dir.path())).ok()
}

#[test]
fn a_mount_names_what_the_container_lacks() {
    if !can_mount() {
        return;
    }
    for (script, cause) in [
        ("fails $confined fencefs mount store mnt", "/dev/fuse does not exist"),
        ("add_fuse 666; forbid_devices; fails fencefs mount store mnt", "forbids opening"),
        ("add_fuse 666; forbid_devices; fails $user fencefs mount store mnt", "forbids opening"),
        ("add_fuse 666; fails $confined fencefs mount store mnt", "needs CAP_SYS_ADMIN"),
        ("add_fuse 666; fails $confined fencefs mount store mnt --supervise", "needs CAP_SYS_ADMIN"),
        ("add_fuse 666; fails $confined $user fencefs mount store mnt", "needs CAP_SYS_ADMIN"),
    ] {
        let said = in_container(script);
        assert!(said.contains(cause) && said.contains(OPTIONS), "{script}: {said}");
        assert!(!said.contains("as root"), "{script}: {said}");
    }
    let said = in_container("add_fuse 600; fails $user fencefs mount store mnt");
    assert!(said.contains("chmod 666") && !said.contains("container"), "{said}");
}

#[test]
fn the_scripts_try_what_the_machine_allows() {
    if !can_mount() {
        return;
    }
    for (script, expected) in [
        ("add_fuse 666; lacks mount; $user lacks own-mount", ""),
        ("add_fuse 666; $user lacks mount", "needs root\n"),
        ("add_fuse 666; $confined lacks mount", "needs CAP_SYS_ADMIN\n"),
        ("add_fuse 666; $confined $user lacks own-mount", "needs CAP_SYS_ADMIN\n"),
        ("add_fuse 666; forbid_devices; lacks mount", "needs /dev/fuse\n"),
        ("lacks mount; lacks loop; ls /dev", "needs /dev/fuse\nneeds loop devices\nnull\n"),
    ] {
        assert_eq!(in_container(script), expected, "{script}");
    }
}

#[test]
fn the_quickstart_stops_before_it_builds_and_leaves_no_device() {
    if !can_mount() {
        return;
    }
    let said = in_container(
        r#"forbid_devices; ln -s /bin/false bin/cargo
           FENCEFS_DEMO=$PWD/demo fails $confined "$1/scripts/quickstart"; test ! -e /dev/fuse"#,
    );
    assert!(said.contains(OPTIONS) && !said.contains("building"), "{said}");
}
