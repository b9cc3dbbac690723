//! `fencefs fsck` on stores that a mount has filled: exit codes, JSON, and a check that is stopped in the middle.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::harness::{BINARY, Builder, Output, can_mount, each, each_with, fencefs};
use crate::space::full_disk::on_disk;

#[track_caller]
fn fsck(store: &Path, options: &[&str]) -> Output {
    fencefs([OsStr::new("fsck"), store.as_os_str()].into_iter().chain(options.iter().map(OsStr::new)))
}

/// Exit code and JSON object.
#[track_caller]
fn fsck_json(store: &Path, options: &[&str]) -> (i32, Value) {
    let output = fsck(store, &[options, &["--json"]].concat());
    assert_eq!(output.stderr, "");
    assert_eq!(output.stdout.trim_end().lines().count(), 1);
    (output.status.code().unwrap(), serde_json::from_str(&output.stdout).unwrap())
}

fn kinds(object: &Value) -> Vec<&str> {
    object["findings"].as_array().unwrap().iter().map(|f| f["kind"].as_str().unwrap()).collect()
}

#[test]
fn a_store_after_real_use_is_clean() {
    each_with(
        |b| b.arg("--checksum").arg("on").size("64MiB"),
        |m| {
            m.shell(
                "for i in $(seq 60); do head -c $((i * 1000)) /dev/urandom > $M/k$i; done
                 mkdir $M/d; for i in $(seq 20); do mv $M/k$i $M/d/m$i; done; rm $M/k3*; ln -s k40 $M/link
                 echo tail >> $M/k40; truncate -s 10 $M/k41; mkdir $R/other; cp $M/k5? $R/other
                 setfattr -n user.note -v x $M/k42",
            )
            .ok();
            fencefs(["remove-all".as_ref(), m.mnt.as_os_str(), "--tenant".as_ref(), "other".as_ref()]).ok();
            let (code, message) = fsck(&m.store, &["--repair"]).failed();
            assert_eq!((code, message.trim_end().lines().count()), (1, 1), "{message}");
            assert!(message.contains("unmount it first"), "{message}");
            m.umount();
            let (code, object) = fsck_json(&m.store, &["--verify-data"]);
            assert_eq!((code, kinds(&object).len()), (0, 0), "{object}");
            assert_eq!((object["clean"].as_bool(), object["left"].as_u64()), (Some(true), Some(0)));
            assert!(object["records"].as_u64().unwrap() > 40, "{object}");
            assert_eq!(object["unverifiable"].as_u64(), Some(0), "{object}");
            assert_eq!(fsck(&m.store, &["--repair"]).ok().lines().count(), 1);
            m.mount();
            m.shell(
                "[ $(ls $M/d | wc -l) = 20 ]; [ $(tail -c 5 $M/k40) = tail ]; [ $(readlink $M/link) = k40 ]",
            )
            .ok();
        },
    );
}

/// A snapshot, or a disk that is mounted read-only, is checked like any other store. Nothing there is repaired, and it is said.
#[test]
fn a_read_only_store_is_checked_and_not_repaired() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("echo value > $M/k; echo value > $M/short; mkdir $W/seen").ok();
    let short = m.record_of("short");
    let seen = m.scratch.join("seen");
    m.shell("mount --bind $S $W/seen; mount -o remount,bind,ro $W/seen").ok();
    let (_, message) = fsck(&seen, &[]).failed();
    assert!(message.contains("held by pid"), "{message}");
    m.umount();
    for lock in ["", "rm $S/lock"] {
        m.shell(lock).ok();
        let (code, object) = fsck_json(&seen, &["--verify-data"]);
        assert_eq!(
            (code, object["clean"].as_bool(), object["records"].as_u64()),
            (0, Some(true), Some(2)),
            "{object}"
        );
    }
    fs::write(&short, "v").unwrap();
    for options in [&[][..], &["--repair"]] {
        let (code, object) = fsck_json(&seen, options);
        assert_eq!(
            (code, kinds(&object), object["repaired"].as_u64()),
            (1, vec!["record"], Some(0)),
            "{object}"
        );
        let what = object["findings"][0]["what"].as_str().unwrap();
        assert_eq!(what.contains("not repaired: the filesystem is read-only"), !options.is_empty(), "{what}");
    }
    m.shell("umount $W/seen").ok();
    assert_eq!(fsck_json(&m.store, &["--repair"]).0, 4);
}

/// Every key is gone, and a mount refuses the store.
#[test]
fn a_store_that_lost_its_data_is_not_clean() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    fs::rename(m.store.join("data"), m.scratch.join("data")).unwrap();
    let (_, refused) = m.try_mount().failed();
    let (code, object) = fsck_json(&m.store, &["--repair"]);
    assert_eq!(
        (code, object["clean"].as_bool(), kinds(&object)),
        (1, Some(false), vec!["unreadable"]),
        "{object}"
    );
    assert!(refused.contains(object["findings"][0]["what"].as_str().unwrap()), "{refused} {object}");
}

/// A check needs no room: who holds the store is written where that can be, and a lock without a name holds as well.
#[test]
fn a_store_on_a_full_disk_is_checked() {
    if !can_mount() {
        return;
    }
    let script = "echo x > $D/k; $F umount $W/mnt; rm $S/lock; cat /dev/zero > $W/disk/rest || true
        dd if=/dev/zero of=$W/disk/crumbs bs=1k oflag=dsync || true
        $F fsck $S | grep -q '^1 records, 0 errors'; [ ! -s $S/lock ]
        exec 9<$S/lock; flock 9; refused 'held by another process' $F fsck $S; exec 9<&-
        rm $W/disk/rest $W/disk/crumbs; $F fsck $S | grep -q '^1 records, 0 errors'; [ -s $S/lock ]";
    on_disk(&Builder::new().mount(), "32M", "", "", script);
}

/// A copy that was interrupted has no half records, only fewer.
#[test]
fn records_that_a_copy_left_out_are_missed() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("mkdir $M/d; for i in 1 2 3 4 5; do echo $i > $M/d/$i; done; ln -s 1 $M/link").ok();
    let gone = m.record_of("d/4");
    m.umount();
    let (code, object) = fsck_json(&m.store, &[]);
    assert_eq!((code, object["records"].as_u64(), kinds(&object)), (0, Some(7), vec![]), "{object}");
    fs::remove_file(gone).unwrap();
    let (code, object) = fsck_json(&m.store, &[]);
    assert_eq!((code, object["records"].as_u64(), kinds(&object)), (0, Some(6), vec!["missing"]), "{object}");
    let what = object["findings"][0]["what"].as_str().unwrap();
    assert!(what.starts_with("1 of the 7 records that existed at the last clean stop are gone"), "{what}");
    fs::remove_dir_all(m.store.join("data/t")).unwrap();
    assert_eq!(kinds(&fsck_json(&m.store, &[]).1), ["missing"]);
}

/// Who is told that a store is clean can mount it, whatever stands where the store has a directory.
#[test]
fn a_store_that_is_called_clean_can_be_mounted() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("mkdir $R/a; echo x > $R/a/k; echo x > $M/k").ok();
    fencefs(["remove-all".as_ref(), m.mnt.as_os_str(), "--tenant=a".as_ref()]).ok();
    m.umount();
    let tree = m.shell("cd $S; find data -maxdepth 3 -type d").ok();
    assert!(tree.lines().any(|dir| dir == "data/t/a/1") && tree.lines().any(|dir| dir == "data/t/default/0"));
    let sound = m.scratch.join("sound");
    fs::rename(&m.store, &sound).unwrap();
    for dir in tree.lines() {
        for thing in ["echo x >", "ln -s /nonexistent", "mkfifo"] {
            let made = format!("rm -rf $S; cp -a $W/sound $S; rm -r $S/{dir}; {thing} $S/{dir}");
            m.shell(&made).ok();
            let checked = fsck(&m.store, &[]);
            let mounted = m.try_mount();
            assert!(!checked.status.success() || mounted.status.success(), "{made}: {checked:?} {mounted:?}");
            if mounted.status.success() {
                m.find_again();
                m.umount();
            }
        }
    }
}

/// What could not be looked at may be there all the same, and no repair will read it.
#[test]
fn what_cannot_be_read_is_not_called_gone() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("for i in $(seq 40); do echo x > $M/k$i; done").ok();
    m.umount();
    let script = format!(
        "install -m 755 {BINARY} $W/fencefs; chmod 755 $S/.. $W; chown -R 1502 $S
         set -- $S/data/t/default/0/*; chmod 0 $1; chown 0 $1
         setpriv --reuid 1502 --clear-groups $W/fencefs fsck $S"
    );
    let output = m.shell(&script);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        output.stdout.contains("unreadable: ") && output.stdout.contains("Permission denied"),
        "{output:?}"
    );
    assert!(!output.stdout.contains("are gone") && !output.stdout.contains("--repair"), "{output:?}");
}

/// The next mount of such a copy finds out as well, and serves what is there.
#[test]
fn a_mount_tells_that_a_copy_was_cut_off() {
    each(|m| {
        let script = r#"mkdir $M/d; for i in $(seq 300); do echo $i > $M/d/$i; done
            mount_copy() { $F mount $W/$1 $W/at --log-file $W/$1.log; }
            told() { python3 -c "import json; d = json.load(open('$W/at/.fencefs/status')); print(d['state'], d['last_error'])"; }
            $F umount $R; mkdir -p $W/at; cp -a $S $W/whole; cp -a $S $W/part
            find $W/part/data/t -type f -name '[0-7]*' > $W/gone; xargs rm < $W/gone; gone=$(wc -l < $W/gone); [ $gone -gt 100 ]
            mount_copy part; told | grep "^ready $gone of the 301 records that existed at the last clean stop are gone"
            grep "$gone of the 301 records" $W/part.log
            left=$(ls $W/at/default/d | wc -l); [ $left -ge $((300 - gone)) ]; [ $(cat $W/at/default/d/* | wc -l) = $left ]
            $F umount $W/at; mount_copy part; told | grep -x 'ready None'; $F umount $W/at
            mount_copy whole; told | grep -x 'ready None'; [ $(cat $W/at/default/d/* | wc -l) = 300 ]; [ ! -s $W/whole.log ]
            $F umount $W/at"#;
        m.shell(&format!("F={BINARY}; {script}")).ok();
    });
}

#[test]
fn found_repaired_and_gone() {
    each_with(
        |b| b.arg("--checksum").arg("on"),
        |m| {
            m.shell("for k in short content good; do head -c 100000 /dev/urandom > $M/$k; done").ok();
            let (short, content) = (m.record_of("short"), m.record_of("content"));
            let mut p = m.peer();
            p.run("fd = os.open(M + '/half', os.O_CREAT | os.O_WRONLY); os.write(fd, b'x' * 5000)");
            p.run("e = os.open(M + '/good', os.O_RDWR); os.pwrite(e, b'edit', 0)");
            m.kill();
            fs::File::options().write(true).open(&short).unwrap().set_len(5).unwrap();
            let file = fs::File::options().write(true).read(true).open(&content).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, 777).unwrap();
            file.write_all_at(&[byte[0] ^ 1], 777).unwrap();
            let (code, object) = fsck_json(&m.store, &["--verify-data"]);
            let mut found = kinds(&object);
            found.sort_unstable();
            assert_eq!((code, found), (1, vec!["content", "record", "staging", "unsettled"]), "{object}");
            let finding =
                object["findings"].as_array().unwrap().iter().find(|f| f["kind"] == "content").unwrap();
            assert_eq!(
                (finding["tenant"].as_str(), finding["key"].as_str()),
                (Some("default"), Some("content"))
            );
            assert_eq!(m.store.join(finding["path"].as_str().unwrap()), content);
            assert_eq!(
                (finding["severity"].as_str(), finding["repaired"].as_bool()),
                (Some("error"), Some(false))
            );
            assert!(finding["what"].as_str().unwrap().contains("checksum"));
            let (code, object) = fsck_json(&m.store, &["--verify-data", "--repair"]);
            assert_eq!((code, object["repaired"].as_u64(), object["left"].as_u64()), (4, Some(4), Some(0)));
            let (code, object) = fsck_json(&m.store, &["--verify-data", "--repair"]);
            assert_eq!((code, kinds(&object)), (0, vec!["quarantine"; 2]), "{object}");
            m.mount();
            m.shell(
                "[ ! -e $M/short ]; [ ! -e $M/content ]; [ ! -e $M/half ]; [ $(head -c 4 $M/good) = edit ]",
            )
            .ok();
            assert_eq!(m.status_number("quarantined"), 0);
        },
    );
}

#[test]
fn what_is_no_store_is_refused_untouched() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("lock"), b"mine").unwrap();
    let (code, text) = fsck(dir.path(), &["--repair"]).failed();
    assert_eq!((code, text.trim_end().lines().count()), (1, 1), "{text}");
    assert!(text.contains("not a store"), "{text}");
    assert_eq!(fs::read(dir.path().join("lock")).unwrap(), b"mine");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    let missing = dir.path().join("missing");
    assert_eq!(fsck(&missing, &[]).failed().0, 1);
    assert!(!missing.exists());
    assert_eq!(fencefs(["fsck"]).failed().0, 2);
    assert_eq!(fsck(&missing, &["--fix"]).failed().0, 2);
}

/// Killed at any moment of a repair, the next one finishes, and nothing that is sound is touched.
#[test]
fn a_repair_that_is_killed_is_finished_by_the_next() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("for i in $(seq 300); do echo $i > $M/k$i; done").ok();
    let bad: Vec<_> = (1..=200).map(|i| m.record_of(format!("k{i}"))).collect();
    m.umount();
    for record in &bad {
        fs::File::options().write(true).open(record).unwrap().set_len(1000).unwrap();
    }
    for n in 0..300 {
        fs::write(m.store.join(format!("data/.staging/0.{n}")), b"half").unwrap();
    }
    let left = || fsck_json(&m.store, &[]).1["left"].as_u64().unwrap();
    let mut before = left();
    assert_eq!(before, 500);
    for round in 0..6 {
        let mut child = Command::new(BINARY)
            .args([OsStr::new("fsck"), m.store.as_os_str(), OsStr::new("--repair")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        std::thread::sleep(Duration::from_millis(4 + round * 3));
        child.kill().unwrap();
        child.wait().unwrap();
        let now = left();
        assert!(now <= before, "{now} errors after {before}");
        before = now;
    }
    let code = fsck(&m.store, &["--repair"]).status.code();
    assert_eq!(code, Some(if before == 0 { 0 } else { 4 }));
    let (code, object) = fsck_json(&m.store, &[]);
    assert_eq!((code, kinds(&object)), (0, vec!["quarantine"; 200]));
    m.mount();
    m.shell("[ $(ls $M | wc -l) = 100 ]; for i in $(seq 201 300); do [ $(cat $M/k$i) = $i ]; done").ok();
}

/// The same at each change that a repair makes.
#[cfg(feature = "failpoints")]
#[test]
fn a_repair_is_stopped_before_each_of_its_changes() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("for i in $(seq 8); do echo $i > $M/k$i; done; echo good > $M/good").ok();
    let bad: Vec<_> = (1..=8).map(|i| m.record_of(format!("k{i}"))).collect();
    m.umount();
    for record in &bad {
        fs::File::options().write(true).open(record).unwrap().set_len(1000).unwrap();
    }
    fs::write(m.store.join("data/.staging/0.1"), b"half").unwrap();
    let (mut before, mut ended) = (9, false);
    for _ in 0..40 {
        let left = fsck_json(&m.store, &[]).1["left"].as_u64().unwrap();
        assert!(left <= before, "{left} errors after {before}");
        before = left;
        let mut command = Command::new(BINARY);
        command.args([OsStr::new("fsck"), m.store.as_os_str(), OsStr::new("--repair")]);
        // One change at most, then the end: another thread's change may be cut off.
        let output = crate::harness::run(command.env("FAILPOINTS", "fsck.repair=1*off->return(kill)"));
        ended = output.status.code().is_some();
        if ended {
            break;
        }
    }
    assert!(ended, "{before} errors are left");
    assert_eq!(fsck_json(&m.store, &[]).0, 0);
    m.mount();
    m.shell("[ $(ls $M) = good ]; [ $(cat $M/good) = good ]").ok();
}
