//! What one tenant does, or has done to it, changes nothing for another.

use std::fs;
use std::os::unix::fs::chown;

#[cfg(feature = "failpoints")]
use crate::barrier::{Barrier, wait_until_stuck};
use crate::harness::{Builder, Mount, each_with, is_linux_at_least};
use crate::machine::can_mount;
use crate::removal::{Control, OWNER, remove, tenant};

/// Clears tenant `b` beside a process with mounts, an open file and a working directory in `a`, and one that works in `b`.
fn clear_b(m: &mut Mount) {
    m.shell("mkdir -p $R/a/models $R/a/dir $R/b/dir $W/pod; echo v | tee $R/a/key $R/b/key $R/b/dir/key")
        .ok();
    let [mut a, mut b] = [m.peer(), m.peer()];
    for peer in [&mut a, &mut b] {
        // CLONE_NEWNS: their mounts end with them.
        peer.run("import ctypes; assert ctypes.CDLL(None).unshare(0x20000) == 0");
        peer.run("def sh(line): subprocess.run(line, shell=True, check=True)");
        peer.run("sh('mount --make-rprivate /')");
        // A private copy of another test's mount would keep that test's daemon from ending.
        peer.run(
            "for path in [line.split()[4] for line in read('/proc/self/mountinfo').splitlines() if b' - fuse.fencefs ' in line]:
    if path != R.encode(): ctypes.CDLL(None).umount2(path, 2)",
        );
    }
    a.run("sh(f'mount -t tmpfs inner {R}/a/models'); write(R + '/a/models/w', b'weights')");
    a.run("key = os.open(R + '/a/key', os.O_RDONLY); os.chdir(R + '/a/dir')");
    b.run("sh(f'mount --bind {R}/b {W}/pod'); os.chdir(R + '/b'); read('dir/key'); read('key')");
    remove(m, "tenant=b");
    assert_eq!(a.text("read(R + '/a/models/w')"), "weights");
    a.run("os.stat(R + '/a/key'); assert os.readlink(f'/proc/self/fd/{key}') == R + '/a/key'");
    a.run("assert os.getcwd() == R + '/a/dir'");
    // Nothing has looked `b` up since the removal.
    b.run("assert os.getcwd() == R + '/b' and b'/b//deleted' not in read('/proc/self/mountinfo')");
    assert_eq!([b.error("os.stat('key')"), b.error("os.stat(W + '/pod/dir/key')")], ["ENOENT"; 2]);
    b.run("write(W + '/pod/new', b'new'); assert os.listdir('.') == ['new']");
    for peer in [&mut a, &mut b] {
        peer.kill();
    }
}

#[test]
fn a_removal_leaves_mounts_open_files_and_working_directories() {
    if is_linux_at_least(6, 18) {
        each_with(|b| b, clear_b);
    }
}

/// With these options a bare name waits for the removal with the tenant's directory locked. Its old entries go all the same.
#[test]
#[cfg(feature = "failpoints")]
fn old_entries_go_while_a_writer_waits_in_their_directory() {
    for points in ["", "boundary.prune=return"] {
        each_with(
            |b: Builder| {
                b.arg("--fence-wait").arg("60s").arg("--no-allow-other").barriers().env("FAILPOINTS", points)
            },
            |m| {
                m.shell("mkdir $R/a; echo v > $R/a/key; ln -s key $R/a/link; cat $R/a/link").ok();
                let [mut writer, mut reader] = [m.peer(), m.peer()];
                writer.run("os.chdir(R + '/a')");
                reader.run("old = os.open(R + '/a', os.O_PATH)");
                let removing = Barrier::at(m, "removal.fence");
                std::thread::scope(|threads| {
                    let closed = Barrier::at(m, "removal.closed");
                    threads.spawn(|| Control::open(m).ask("remove-all tenant=a"));
                    let _held = closed.hold_first();
                    writer.begin("write('new', b'x')");
                    wait_until_stuck(m, &writer);
                });
                reader.begin("os.readlink('link', dir_fd=old)");
                wait_until_stuck(m, &reader);
                drop(removing);
                assert_eq!(reader.finish()["errno"], "ENOENT", "{points}");
                assert!(writer.finish().get("ok").is_some());
            },
        );
    }
}

#[test]
fn root_of_a_container_has_the_rights_of_the_tenants_owner() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().size("100M").mount();
    fs::create_dir(m.mnt.join("a")).unwrap();
    chown(m.mnt.join("a"), Some(OWNER), None).unwrap();
    Control::open(&m).ask("quota tenant=a bytes=5M");
    let container = "setpriv --bounding-set=-sys_admin";
    let may = |who: &str, dir: &str, text: &str| {
        let script = format!("{who} bash -c \"printf '{text}' > $R/{dir}/.fencefs/control\" || true");
        m.shell(&script).ok();
        let reply = m.shell(&format!("head -n 1 $R/{dir}/.fencefs/control")).ok();
        assert!(reply.starts_with(r#"{"ok":true"#) || reply.contains("EACCES"), "{text}: {reply}");
        reply.starts_with(r#"{"ok":true"#)
    };
    for who in [container, "unshare --map-root-user"] {
        chown(m.mnt.join("a"), Some(if who == container { OWNER } else { 0 }), None).unwrap();
        for line in ["quota bytes=none", "quota reserve=90M", "prefetch", "retry", "forget storage=x"] {
            assert!(!may(who, "a", &format!("{line}\\n")), "{who}: {line}");
        }
        assert!(may(who, "a", "quota\\n") && may(who, "a", "remove-all tenant=a\\n"), "{who}");
    }
    // A line that a privileged root ends is still the container's.
    m.shell(&format!("exec 3<>$R/a/.fencefs/control; {container} printf 'quota bytes=none' >&3; refused 'not permitted|Permission denied' eval 'echo >&3'"))
        .ok();
    assert_eq!(tenant(&m, "a")["quota_bytes"], 5 << 20);
    assert!(may(container, ".", "quota tenant=a bytes=6M\\n") && may("", "a", "quota bytes=7M\\n"));
    assert_eq!(tenant(&m, "a")["quota_bytes"], 7 << 20);
}

#[test]
fn a_tenants_control_file_acts_on_that_tenant_alone() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    m.shell("mkdir $R/a $R/b; echo v > $R/b/key").ok();
    let number = remove(&m, "tenant=default");
    let storage = m.status()["storage_id"].as_str().unwrap().to_owned();
    let [mut a, mut b] = ["a", "b"].map(|name| Control::at(&m.mnt.join(name)));
    assert_eq!(a.refused(&format!("forget storage={storage}")).0, libc::EPERM);
    for scope in ["global", "tenant tenant=default"] {
        let ack = format!("ack storage={storage} generation={number} scope={scope}");
        assert_eq!(a.refused(&ack).0, libc::EACCES);
    }
    b.ask("prefetch");
    assert_eq!(a.ask("prefetch action=stop")["state"], "idle");
    assert!(["running", "complete"].contains(&b.ask("prefetch action=show")["state"].as_str().unwrap()));
}
