//! What mount-tests/threats.md says of whom a mount does not trust: other users of it, names that they choose, and whoever could
//! write the store's directory beside the daemon.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;

use crate::harness::{BINARY, Builder, Mount, can_mount, each, each_with, fencefs, run};
use crate::peer::Peer;
use crate::removal::{OTHER, OWNER};
use crate::space::eviction::Immutable;

/// A process of another user.
pub(crate) fn user(m: &Mount, uid: u32) -> Peer {
    fs::set_permissions(m.scratch.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
    let mut peer = m.peer();
    peer.run(&format!("becomes({uid})"));
    peer
}

/// Two tenants, each its owner's alone.
pub(crate) fn private_tenants(m: &Mount) {
    m.shell(&format!(
        "for t in a b; do mkdir -m 700 $R/$t; mkdir $R/$t/d; echo of-$t > $R/$t/d/secret-name; done
         chown -R {OWNER}:{OWNER} $R/a; chown -R {OTHER}:{OTHER} $R/b"
    ))
    .ok();
}

#[test]
fn another_tenant_is_closed_in_every_way() {
    each(|m| {
        private_tenants(m);
        let mut other = user(m, OTHER);
        other.run("def ask(where, line):\n  c = os.open(R + where + '/.fencefs/control', os.O_RDWR)\n  try: os.write(c, line.encode())\n  finally: os.close(c)");
        for step in [
            "os.listdir(R + '/a')",
            "read(R + '/a/d/secret-name')",
            "os.stat(R + '/a/d')",
            "read(R + '/a/.fencefs/status')",
            "read(R + '/a/.fencefs/by-key/d%2Fsecret-name')",
            "os.listdir(R + '/a/.fencefs/by-key')",
            "write(R + '/a/mine', b'x')",
            "os.unlink(R + '/a/d/secret-name')",
            "os.rename(R + '/b/d/secret-name', R + '/a/d/secret-name')",
            "os.setxattr(R + '/a/d/secret-name', 'user.fencefs.pin', b'1')",
            "os.getxattr(R + '/a/d/secret-name', 'user.fencefs.path')",
            "os.chmod(R + '/a', 0o777)",
            "ask('/a', 'quota bytes=1M')",
            "ask('', 'quota tenant=a bytes=1M')",
            "ask('', 'quota tenant=a ttl=1s')",
            "ask('', 'quota tenant=b bytes=1M')",
            "ask('/b', 'quota tenant=a')",
            "ask('/b', 'epoch tenant=a')",
            "ask('', 'evict to=0')",
            "ask('', 'check')",
            "ask('', 'remove-all tenant=a')",
            "ask('/b', 'remove-all tenant=a')",
            "ask('/b', 'remove-all scope=global')",
        ] {
            let errno = other.error(step);
            assert!(["EACCES", "EPERM"].contains(&errno.as_str()), "{step}: {errno}");
        }
        // What a tenant's own files tell is of that tenant.
        for file in ["status", "metrics", "requests"] {
            let told = other.text(&format!("read(R + '/b/.fencefs/{file}')"));
            assert!(!told.contains("\"a\"") && !told.contains("secret-name"), "{file}: {told}");
        }
        assert_eq!(m.shell("cat $R/a/d/secret-name; ls $R/a/d").ok(), "of-a\nsecret-name\n");
        assert_eq!(m.status_number("generation"), 0);
    });
}

/// Whoever may enter a tenant may read its errors, and may not be allowed to list its keys.
#[test]
fn what_went_wrong_names_no_key_to_everybody() {
    let log = tempfile::NamedTempFile::new().unwrap();
    each_with(
        |b| b.size("32MiB").evict("fifo").arg("--log-file").arg(log.path()),
        |m| {
            private_tenants(m);
            let record = m.shell("getfattr --only-values -n user.fencefs.path $R/a/d/secret-name").ok();
            let Some(stuck) = Immutable::new(m.store.join(record)) else {
                eprintln!("skipped: no immutable files here");
                return;
            };
            m.shell("for i in $(seq 40); do head -c 1M /dev/zero > $M/$i; done").ok();
            let told = user(m, OWNER).text("read(R + '/.fencefs/status')");
            let told_to_other = user(m, OTHER).text("read(R + '/.fencefs/status')");
            assert!(!told_to_other.contains("cannot evict"), "{told_to_other}");
            drop(stuck);
            assert!(
                told.contains("cannot evict: a key of tenant a") && !told.contains("secret-name"),
                "{told}"
            );
            let log = fs::read_to_string(log.path()).unwrap();
            assert!(log.contains("d/secret-name of tenant a cannot be evicted"), "{log}");
        },
    );
}

/// A terminal's orders, a forged line, text that runs backwards, a control character beyond ASCII, and no UTF-8.
const HOSTILE: &[u8] = b"\x1b]0;x\x07\x1b[2J\nerror: \xe2\x80\xaegnp\xc2\x9b31m\xff";

#[track_caller]
fn only_shows(what: &str, text: &[u8]) {
    let text = std::str::from_utf8(text).unwrap_or_else(|e| panic!("{what}: {e}"));
    let hidden = |c: char| c.is_control() && c != '\n' || ('\u{200b}'..='\u{202e}').contains(&c);
    assert!(!text.contains(hidden), "{what}: {text:?}");
    assert!(!text.lines().any(|line| line.starts_with("error: \\u202e")), "{what} has a forged line: {text}");
}

#[test]
fn names_from_outside_only_show() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().size("32MiB").evict("fifo").arg("--log-level").arg("debug").prepare();
    let (log, name) = (m.scratch.join("log"), OsStr::from_bytes(HOSTILE));
    m.set_arg("--log-file", log.to_str().unwrap());
    m.mount();
    fs::write(m.key(name), "v").unwrap();
    // One record that cannot be evicted, one that is no record any more: both are told of.
    let stuck = Immutable::new(m.record_of(name));
    m.shell("for i in $(seq 40); do head -c 1M /dev/zero > $M/$i; done").ok();
    drop(stuck);
    let id = "x\u{202e}gnp\u{2066}";
    assert_eq!(m.control(&format!("remove-all tenant=default id={id}")).0, Err(libc::EINVAL));
    let (refused, reply) = m.control(&format!("poll storage={id}"));
    assert!(
        refused.is_err() && reply["message"].to_string().contains(id),
        "for a program it is the same: {reply}"
    );
    fs::write(m.key(name), "v").unwrap();
    for file in ["status", "metrics", "requests", "control"] {
        only_shows(file, &fs::read(m.mnt.join(".fencefs").join(file)).unwrap());
    }
    let (mnt, store) = (m.mnt.as_os_str().to_owned(), m.store.as_os_str().to_owned());
    let show = |words: &[&OsStr]| {
        for json in [&[][..], &[OsStr::new("--json")]] {
            let told = Command::new(BINARY).args(words).args(json).output().unwrap();
            only_shows(&format!("{words:?}"), &[told.stdout, told.stderr].concat());
        }
    };
    show(&["status".as_ref(), &mnt]);
    show(&["requests".as_ref(), &mnt]);
    show(&[
        "remove-all".as_ref(),
        &mnt,
        "--tenant".as_ref(),
        "default".as_ref(),
        "--id".as_ref(),
        id.as_ref(),
    ]);
    show(&["path".as_ref(), &store, "--tenant".as_ref(), "default".as_ref(), name]);
    show(&["pin".as_ref(), m.mnt.join("none").join(name).as_os_str()]);
    show(&["status".as_ref(), m.scratch.join(name).as_os_str()]);
    let record = m.record_of(name);
    m.umount();
    fs::write(&record, "another length").unwrap();
    fs::write(record.parent().unwrap().join(name), "a stranger").unwrap();
    show(&["fsck".as_ref(), &store]);
    let from = m.scratch.join("from/file_per_key_dir/00");
    fs::create_dir_all(from.join(name)).unwrap();
    fs::write(from.join("x").join("..").join(name).join(name), "no record").unwrap_or_default();
    show(&["import".as_ref(), "--from".as_ref(), m.scratch.join("from").as_os_str(), &store]);
    fs::remove_file(m.store.join("checkpoint")).ok();
    m.mount();
    assert_eq!(m.key(name).symlink_metadata().unwrap_err().raw_os_error(), Some(libc::ENOENT));
    let log = fs::read(&log).unwrap();
    assert!(log.windows(15).any(|w| w == b"is not a record"), "{}", String::from_utf8_lossy(&log));
    only_shows("the log", &log);
}

/// Links that lead out of the store, put there while it is mounted by somebody who can write below it: nothing outside is
/// read, written, deleted, or given another owner or mode.
#[test]
fn links_below_the_store_lead_nowhere() {
    each(|m| {
        let outside = m.scratch.join("outside");
        fs::create_dir(&outside).unwrap();
        let file = outside.join("file");
        fs::write(&file, "secret").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        chown(&file, Some(7), Some(8)).unwrap();
        let look = || {
            let attr = fs::metadata(&file).unwrap();
            (
                fs::read(&file).unwrap(),
                attr.mode(),
                attr.uid(),
                attr.gid(),
                fs::read_dir(&outside).unwrap().count(),
            )
        };
        let before = look();
        let uses = "for k in $M/k $M/d/k; do
                cat $k; echo new > $k; echo more >> $k; chmod 777 $k; chown 1:1 $k; truncate -s 1 $k; setfattr -n user.x -v y $k; mv $k $k.2; rm $k.2 $k
            done > $W/said 2>&1 || true; no_match secret $W/said";
        type Game = fn(&Path, &Path);
        let games: [(&str, Game); 5] = [
            ("a symbolic link for a record", |record, file| {
                fs::remove_file(record).unwrap();
                symlink(file, record).unwrap();
            }),
            ("a hard link for a record", |record, file| {
                fs::remove_file(record).unwrap();
                fs::hard_link(file, record).unwrap();
            }),
            ("a link for a shard", |record, file| {
                let shard = record.parent().unwrap();
                fs::remove_dir_all(shard).unwrap();
                symlink(file.parent().unwrap(), shard).unwrap();
            }),
            ("a link for half a shard", |record, file| {
                let upper = record.parent().unwrap().parent().unwrap();
                fs::remove_dir_all(upper).unwrap();
                symlink(file.parent().unwrap(), upper).unwrap();
            }),
            ("a link for an epoch", |record, file| {
                let epoch = record.ancestors().nth(3).unwrap();
                fs::rename(epoch, epoch.with_extension("away")).unwrap();
                symlink(file.parent().unwrap(), epoch).unwrap();
            }),
        ];
        for (name, game) in games {
            m.shell("mkdir -p $M/d; echo old > $M/k; echo old > $M/d/k").ok();
            game(&m.record_of("k"), &file);
            m.shell(uses).ok();
            assert_eq!(look(), before, "{name}");
            // Whatever becomes of it: a removal and a repair follow no link either.
            let (_, reply) = m.control("remove-all tenant=default");
            assert!(reply["ok"].is_boolean(), "{name}: {reply}");
            // Nobody promises that what lost its directories is closed in order.
            fencefs([OsStr::new("umount"), m.mnt.as_os_str()]);
            m.wait_for_exit();
            fencefs([OsStr::new("fsck"), "--repair".as_ref(), m.store.as_os_str()]);
            assert_eq!(look(), before, "{name}, after a repair");
            fs::remove_dir_all(&m.store).unwrap();
            m.mount();
            assert_eq!(look(), before, "{name}, after all");
        }
    });
}

#[test]
fn a_store_that_others_could_change_is_refused_or_corrected() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("echo v > $M/k").ok();
    m.umount();
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
    let set = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    let (store, data) = (m.store.clone(), m.store.join("data"));
    set(&store, 0o777);
    set(&data, 0o755);
    m.mount();
    assert_eq!((mode(&store), mode(&data)), (0o755, 0o700));
    assert_eq!(fs::read(m.key("k")).unwrap(), b"v\n");
    m.umount();
    for path in [store.clone(), data, store.join("ledger.redb"), store.join("checkpoint")] {
        let before = fs::metadata(&path).unwrap();
        chown(&path, Some(OTHER), None).unwrap();
        let (code, why) = m.try_mount().failed();
        assert!(code == 1 && why.contains(&format!("belongs to user {OTHER}")), "{}: {why}", path.display());
        chown(&path, Some(before.uid()), None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mtime_nsec(), before.mtime_nsec(), "it is not touched");
    }
    set(&store.join("ledger.redb"), 0o666);
    let (_, why) = m.try_mount().failed();
    assert!(why.contains("chmod go-w"), "{why}");
    set(&store.join("ledger.redb"), 0o600);
    m.mount();
    assert_eq!(fs::read(m.key("k")).unwrap(), b"v\n");
}

/// capabilities(7): chown, dac_override, dac_read_search, fowner, fsetid, linux_immutable, sys_ptrace, sys_admin, sys_nice, sys_resource,
/// lease.
const USED: u64 =
    1 << 0 | 1 << 1 | 1 << 2 | 1 << 3 | 1 << 4 | 1 << 9 | 1 << 19 | 1 << 21 | 1 << 23 | 1 << 24 | 1 << 28;
/// net_admin, with which a supervised daemon hands its mount over.
const USED_IF_SUPERVISED: u64 = 1 << 12;

#[test]
fn a_daemon_keeps_only_the_privileges_that_it_uses() {
    each(|m| {
        let number = |status: &str, name: &str, radix| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            u64::from_str_radix(line.trim(), radix).unwrap()
        };
        m.shell("echo v > $M/k; chown 7:8 $M/k; cat $M/k").ok();
        let pid = m.pid().as_raw_nonzero();
        let used = if m.pid() == m.main_pid() { USED } else { USED | USED_IF_SUPERVISED };
        for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            let status = fs::read_to_string(task.unwrap().path().join("status")).unwrap();
            for set in ["CapEff:", "CapPrm:"] {
                assert_eq!(number(&status, set, 16) & !used, 0, "{status}");
            }
            assert_eq!(number(&status, "NoNewPrivs:", 10), 1, "{status}");
        }
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        for child in children.split_whitespace() {
            let status = fs::read_to_string(format!("/proc/{child}/status")).unwrap();
            assert_eq!(number(&status, "CapPrm:", 16), 0, "the guard needs none: {status}");
        }
    });
}

/// A user's daemon: another process of that user does not read its memory, and no core is left.
#[test]
fn the_memory_of_a_daemon_is_its_own() {
    if !can_mount() {
        return;
    }
    if Command::new("fusermount3").arg("--version").output().is_err() {
        eprintln!("skipped: no fusermount3");
        return;
    }
    let root = tempfile::tempdir().unwrap();
    fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir_all(root.path().join("home/mnt")).unwrap();
    fs::copy(BINARY, root.path().join("fencefs")).unwrap();
    // Where /dev/fuse is root's alone, here is one that is not.
    let script = "mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse; chown -R nobody home; cd home
        exec su -s /bin/sh nobody -c '
            set -e; ../fencefs mount store mnt; echo v > mnt/default/k; cat mnt/default/k; pid=$(head -1 store/lock)
            if head -c 1 /proc/$pid/environ > seen 2> why; then echo readable; fi
            ../fencefs umount mnt; cat why'";
    let told = run(Command::new("unshare")
        .args(["-m", "--propagation=slave", "sh", "-ec", script])
        .current_dir(root.path()))
    .ok();
    assert!(told.starts_with("v\n") && told.contains("Permission denied"), "{told}");
}
