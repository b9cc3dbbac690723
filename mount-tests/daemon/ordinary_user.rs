//! An ordinary user mounts and unmounts with whichever helper the machine has, or is told what is missing.

use std::process::Command;

use crate::harness::{BINARY, can_mount, has_program};
use crate::machine::needs;
use crate::shell::run_script;

/// A machine of the test's own, in a mount namespace: /dev/fuse has its usual mode, and the only helper is `bin/fusermount`.
const MACHINE: &str = r#"
    mount -t tmpfs -o mode=755 none "$PWD"; cd "$PWD"; mkdir -p bin home/mnt; chown -R nobody home
    touch bin/fencefs; mount --bind "$F" bin/fencefs
    mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
    cp -p "$(command -v fusermount3)" bin/fusermount
    for helper in $(type -aP fusermount3 fusermount || true); do mount --bind /dev/null "$helper"; done
    PATH=$PWD/bin:$PATH; cd home
    user() { setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups "$@"; }
    mounted() { grep -c " $PWD/mnt " /proc/self/mountinfo || true; }
    ends() { kill "-$1" "$(head -1 store/lock)"; flock store/lock true; }
    trap 'umount -l mnt 2> /dev/null || true' EXIT
"#;

/// What a script prints there; `None` where the test cannot run.
fn on_machine(script: &str) -> Option<String> {
    (can_mount() && needs("fusermount3", has_program("fusermount3"))).then(|| {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.args(["-m", "--propagation=slave", "bash"]).env("F", BINARY);
        run_script(command.current_dir(dir.path()), &format!("{MACHINE}{script}")).ok()
    })
}

#[test]
fn fusermount_alone_serves_every_way_to_end_a_mount() {
    let script = "
        for end in 'user fencefs umount mnt' 'user fencefs umount --lazy mnt' 'ends TERM' 'ends KILL; user fencefs umount mnt'; do
            user fencefs mount store mnt; user sh -c 'echo v > mnt/default/k; df mnt > /dev/null'
            mounted; eval \"$end\"; mounted
        done";
    let Some(said) = on_machine(script) else { return };
    assert_eq!(said, "1\n0\n".repeat(4));
}

#[test]
fn a_dead_mount_is_replaced() {
    let script = "
        user fencefs mount store mnt; user sh -c 'echo v > mnt/default/k'
        for again in 1 2 3; do ends KILL; user fencefs mount store mnt; done; mounted; user cat mnt/default/k";
    let Some(said) = on_machine(script) else { return };
    assert_eq!(said, "1\nv\n");
}

#[test]
fn without_a_helper_the_missing_package_is_named_and_no_store_is_made() {
    let script = "
        user fencefs mount store mnt; rm ../bin/fusermount; user mkdir other
        user fencefs umount mnt 2>&1 || user fencefs mount second other 2>&1 || [ ! -e second ]";
    let Some(said) = on_machine(script) else { return };
    assert_eq!(said.matches("install the package fuse3").count(), 2, "{said}");
}

#[test]
fn a_helper_that_is_not_there_and_anothers_mount_are_named() {
    let script = "
        FUSERMOUNT_PATH=/nowhere user fencefs mount store mnt 2>&1 || fencefs mount roots mnt
        user fencefs umount mnt 2>&1 || fencefs umount mnt";
    let Some(said) = on_machine(script) else { return };
    assert!(
        said.contains("FUSERMOUNT_PATH is /nowhere") && said.contains("the user who mounted it"),
        "{said}"
    );
}

#[test]
fn root_is_told_to_ask_as_the_user_who_mounted() {
    let script = "user fencefs mount store mnt; fencefs status mnt 2>&1 || user fencefs umount mnt";
    let Some(said) = on_machine(script) else { return };
    assert!(said.contains("run this as the user who mounted it"), "{said}");
}

/// Without root, the daemon is itself subject to the modes that it keeps.
#[test]
fn no_mode_keeps_the_daemon_from_its_own_records() {
    let script = r#"
        user fencefs mount store mnt
        user bash -ec 'cd mnt/default; echo v > ../../source
            for mode in 0 200 400 555; do
                mkdir d; install -m $mode ../../source d/copied; echo v > d/changed; chmod $mode d/changed
                (umask $(printf %o $((0777 & ~0$mode))); echo v > d/made; mkdir d/directory)
                if [ $mode = 200 ]; then setfattr -n user.a -v 1 d/changed; timeout -s KILL 60 sh -c "echo w > d/changed"; fi
                mv d/made d/moved; touch d/moved; mv d $mode
                mkdir ../$mode; echo v > ../$mode/k; chmod $mode ../$mode
            done; mkdir -m 500 ../new'
        modes() { user sh -c 'cd mnt; stat -c "%n %a" * default/*/*'; }
        modes > before
        for end in 'user fencefs umount mnt; user fencefs fsck store >&2' 'ends KILL'; do
            eval "$end"; user fencefs mount store mnt; modes | diff before -
        done
        user bash -ec 'fencefs remove-all mnt --global >&2; chmod 700 mnt/0; echo w > mnt/0/k; chmod 0 mnt/0/k; chmod 600 mnt/0/k; cat mnt/0/k'
        grep -e '^0' -e ^new -e /0/ -e /555/ before"#;
    let Some(said) = on_machine(script) else { return };
    let hidden = "default/0/changed 0\ndefault/0/copied 0\ndefault/0/directory 0\ndefault/0/moved 0\n";
    let read_only =
        "default/555/changed 555\ndefault/555/copied 555\ndefault/555/directory 555\ndefault/555/moved 444\n";
    assert_eq!(said, format!("w\n0 0\nnew 500\n{hidden}{read_only}"));
}

#[test]
fn a_user_has_the_preset_and_declares_tenants_but_not_for_others() {
    let script = r"
        start() { user fencefs mount store mnt --preset engines --tenants t.toml 2>&1; }
        printf '[a]\n[b]\nowner = 7' > t.toml; start || mounted
        : > t.toml; start; user fencefs umount mnt
        echo '[c]' > t.toml; start; user ls -m mnt";
    let Some(said) = on_machine(script) else { return };
    for words in [
        "has no supervisor",
        "line 2: cannot set up tenant b",
        "\n0\n",
        "declares no tenant",
        "\nc, default\n",
    ] {
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn the_kernel_is_tested_in_a_temporary_directory_or_else_not_trusted() {
    let script = "
        user mkdir tmp
        for place in tmp missing; do
            TMPDIR=$PWD/$place user fencefs mount store mnt 2> said; grep -c 'cannot test the kernel' said || true
            user cat mnt/.fencefs/status > status; user fencefs umount mnt
        done
        grep -c miss_invalidation status; rmdir tmp";
    let Some(said) = on_machine(script) else { return };
    assert_eq!(said, "0\n1\n1\n");
}
