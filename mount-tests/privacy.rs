//! A tenant is private from its birth, and a user learns about and changes only what that user may.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use crate::harness::{BINARY, Builder, Mount, can_mount, once};
use crate::removal::{OTHER, OWNER};
use crate::threats::user;

#[test]
fn a_new_tenant_is_closed_until_somebody_opens_it() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    let file = m.scratch.join("tenants.toml");
    std::fs::write(&file, "bare = { quota = \"8MiB\" }\nopen = { mode = \"0755\" }\n").unwrap();
    m.set_arg("--tenants", file.to_str().unwrap());
    m.mount();
    m.shell("umask 022; mkdir $R/made $R/opened $R/made/d; mkdir -m 770 $R/group; chmod 755 $R/opened; umask 0; mkdir $R/careless").ok();
    for _ in 0..2 {
        let modes = m.shell("cd $R; stat -c %a default bare made careless group open opened made/d").ok();
        assert_eq!(
            modes.split_whitespace().collect::<Vec<_>>(),
            ["700", "700", "700", "700", "770", "755", "755", "755"]
        );
        m.remount();
    }
}

#[test]
fn a_directory_that_loses_its_record_stays_closed() {
    once(|m| {
        m.shell("chmod 755 $M; mkdir -m 700 $M/made; mkdir $M/changed $M/made/d; chmod 750 $M/changed").ok();
        m.shell("echo secret > $M/made/d/k; echo secret > $M/changed/k").ok();
        m.kill();
        m.shell("find $S/data/t -type f -empty -delete").ok();
        m.mount();
        let mut other = user(m, OTHER);
        assert_eq!(
            [other.error("read(M + '/made/d/k')"), other.error("read(M + '/changed/k')")],
            ["EACCES"; 2]
        );
        assert_eq!(m.shell("cat $M/made/d/k").ok(), "secret\n");
    });
}

#[test]
fn nothing_above_the_store_changes_a_mode_or_a_group() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    m.python(
        "import os, struct
top = os.path.dirname(os.environ['S'])
entries = b''.join(struct.pack('<HHi', *entry, -1) for entry in ((1, 7), (4, 7), (0x20, 0)))
os.setxattr(top, 'system.posix_acl_default', struct.pack('<I', 2) + entries)
os.chown(top, 0, 1234); os.chmod(top, 0o2755)",
    )
    .ok();
    m.mount();
    assert_eq!(
        m.shell("umask 022; echo v > $M/k; stat -c '%a %g' $R $M $M/k").ok(),
        "705 65535\n700 0\n644 0\n"
    );
}

/// A line for each command of the control file. `T` stands for a tenant, `G` for the generation of its removal, and `S`
/// for the store's ID.
const LINES: [&str; 21] = [
    "help",
    "status",
    "tenants",
    "quota",
    "quota tenant=T",
    "quota tenant=T bytes=1M",
    "evict to=0",
    "prefetch action=show",
    "check",
    "epoch tenant=T",
    "remove-all tenant=T",
    "remove-all tenant=mine id=nightly",
    "query generation=G",
    "query id=all",
    "retry",
    "retry generation=G",
    "requests",
    "poll storage=S",
    "ack storage=S generation=G scope=tenant tenant=T",
    "forget storage=S",
    "events action=end",
];

/// `everything(top)` reads each file of a `.fencefs`, and `ioctls(top)` makes each ioctl of the header on each of them.
const PROBES: &str = r"import re, struct
def attempt(call):
    try: return call()
    except OSError as e: return errno.errorcode[e.errno]
def opened(top, flags):
    paths = [top, top + '/pinned'] + [f'{top}/.fencefs/{name}' for name in os.listdir(top + '/.fencefs')]
    return [fd for fd in (attempt(lambda: os.open(path, flags | os.O_NONBLOCK)) for path in paths) if isinstance(fd, int)]
def everything(top):
    return repr([attempt(lambda: os.read(fd, 1 << 20)) for fd in opened(top, os.O_RDONLY)])
def ask(top, line):
    fd = os.open(top + '/.fencefs/control', os.O_RDWR | os.O_NONBLOCK)
    attempt(lambda: os.write(fd, line.encode() + b'\n'))
    return os.read(fd, 1 << 20).decode()
REMOVAL = struct.pack('IIII256sQQ', 1, 1, 0, 0, b'acme', 2, 0)
KEYS = struct.pack('IIII', 1, 1, 0, 0)
def arguments(size_of_errors, size): return (KEYS + bytes(size_of_errors) + b'retained').ljust(size, b'\0')
on_control = {}
def ioctls(top, header):
    told = []
    for number, name in re.findall(r'_IOW?R\(0xFC, (\d+), (?:struct )?(\w+)\)', header):
        argument = ARGUMENTS[name]
        request = (2 if name == 'uint64_t' else 3) << 30 | len(argument) << 16 | 0xFC00 | int(number)
        for fd in opened(top, os.O_RDONLY) + opened(top, os.O_RDWR):
            told.append(attempt(lambda: fcntl.ioctl(fd, request, bytearray(argument))))
            if os.readlink(f'/proc/self/fd/{fd}').endswith('/control'): on_control[int(number)] = told[-1]
            os.close(fd)
    assert len(told) > 30
    return told";

/// The tenant `acme` of [`OWNER`] with 37 keys and a removal, and the empty tenant `mine` of [`OTHER`].
fn two_owners(m: &Mount) {
    m.shell(&format!(
        "mkdir $R/acme $R/mine; chown {OWNER} $R/acme; chown {OTHER} $R/mine
         echo 'quota tenant=mine bytes=8M' > $R/.fencefs/control
         for n in $(seq 37); do echo v > $R/acme/$n; done
         echo 'remove-all scope=global id=all wait=60s' > $R/.fencefs/control
         echo 'remove-all tenant=acme id=nightly wait=60s' > $R/.fencefs/control
         for n in $(seq 35) pinned retained; do head -c 4096 /dev/zero > $R/acme/$n; done
         chown {OWNER} $R/acme/*
         setfattr -n user.fencefs.pin -v 1 $R/acme/pinned; setfattr -n user.fencefs.retain -v 3000 $R/acme/retained"
    ))
    .ok();
}

/// A peer of this user with [`PROBES`], and the header's text as `HEADER`.
fn prober(m: &Mount, uid: u32) -> crate::peer::Peer {
    let header = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/c/fencefs.h");
    let program = "#include <stdio.h>\n#include <fencefs.h>\nint main(void) { printf(\"%zu, %zu, %zu\", sizeof(struct fencefs_link), \
                   sizeof(struct fencefs_find), sizeof(struct fencefs_retain)); }";
    std::fs::write(m.scratch.join("sizes.c"), program).unwrap();
    let sizes = m.shell(&format!("cc -I $(dirname {header}) -o $W/sizes $W/sizes.c; $W/sizes")).ok();
    let mut peer = user(m, 0);
    peer.run(PROBES);
    peer.run(&format!("HEADER = read('{header}').decode(); link, find, retain = {sizes}"));
    // A new structure is missing here, and so fails the test.
    peer.run("ARGUMENTS = dict(fencefs_remove_all=REMOVAL, fencefs_link=arguments(0, link), fencefs_find=arguments(0, find), fencefs_retain=arguments(512, retain), uint64_t=bytes(8))");
    peer.run(&format!("becomes({uid})"));
    peer
}

fn assert_acme_is_untouched(m: &Mount) {
    assert_eq!(
        m.shell("ls $R/acme | wc -l; getfattr -n user.fencefs.retain $R/acme/retained >/dev/null").ok(),
        "37\n"
    );
    assert_eq!(m.status_number("generation"), 2);
}

#[test]
fn a_stranger_learns_and_changes_nothing_through_any_file_command_or_ioctl() {
    once(|m| {
        two_owners(m);
        for command in m.control("help").1["commands"].as_array().unwrap() {
            let name = command.as_str().unwrap().split(' ').next();
            assert!(LINES.iter().any(|line| line.split(' ').next() == name), "no line tries {command}");
        }
        let storage = m.status()["storage_id"].as_str().unwrap().to_owned();
        let mut other = prober(m, OTHER);
        other.run("feed = os.open(R + '/.fencefs/events', os.O_RDONLY)");
        for top in ["R", "R + '/mine'"] {
            let mut told = vec![other.text(&format!("everything({top})"))];
            for line in LINES {
                let line =
                    line.replace("=T", "=acme").replace("=G", "=2").replace("=S", &format!("={storage}"));
                let reply = other.text(&format!("ask({top}, '{line}')"));
                let reply = reply.replace(&format!(",\"command\":\"{line}\""), "");
                // A refusal may repeat the name that the line gave.
                let is_refused = reply.starts_with("{\"ok\":false");
                assert!(is_refused || !line.contains("acme") && !line.contains("=2"), "{line}: {reply}");
                told.push(if line.contains("acme") { reply.replace("acme", "") } else { reply });
            }
            for text in told {
                let secrets = ["acme", "nightly", ":37,", ":37}", " 37\\n", ":151552", " 151552"];
                assert!(!secrets.iter().any(|secret| text.contains(secret)), "{top}: {text}");
            }
            other.run(&format!("ioctls({top}, HEADER)"));
        }
        assert_eq!(other.int("(lambda it: it.f_blocks - it.f_bfree)(os.statvfs(R + '/mine'))"), 0);
        assert_acme_is_untouched(m);
        m.shell("for t in acme mine; do echo remove-all tenant=$t wait=60s > $R/.fencefs/control; done").ok();
        let event = other.text("os.read(feed, 4096)");
        assert!(event.contains("mine") && !event.contains("acme"), "{event}");
        let status = m.shell(&format!("cp {BINARY} $W/fencefs; chmod 755 $W; setpriv --reuid {OTHER} --regid {OTHER} --clear-groups $W/fencefs status $R")).ok();
        assert!(status.contains("mine") && !status.contains("acme"), "{status}");
    });
}

#[test]
fn the_owner_changes_nothing_through_a_read_only_volume() {
    once(|m| {
        two_owners(m);
        m.shell("chmod 755 $W; mkdir $W/volume; mount --bind -o ro $R/acme $W/volume").ok();
        let mut owner = prober(m, OWNER);
        let refusal = owner.outcome("ask(W + '/volume', 'remove-all')");
        let told = owner.outcome("ioctls(W + '/volume', HEADER)");
        let status = owner.outcome("everything(W + '/volume')");
        m.shell("umount -l $W/volume").ok();
        assert_eq!([refusal, told, status], ["EROFS", "ok", "ok"]);
        assert_eq!(
            owner.text("on_control[1] + on_control[10]"),
            "EBADFEBADF",
            "the removal and the retention"
        );
        assert_acme_is_untouched(m);
        // The same calls work where the owner may write.
        owner.run("ioctls(R + '/acme', HEADER)");
        assert!(m.status_number("generation") > 2);
    });
}

#[test]
fn open_reports_are_bounded_for_each_user() {
    once(|m| {
        let mut leaker = user(m, 0);
        leaker.run(&format!("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (8192, 8192)); becomes({OTHER}); held = []"));
        let refusal =
            leaker.error("for _ in range(5000): held.append(os.open(R + '/.fencefs/control', os.O_RDONLY))");
        assert_eq!((refusal.as_str(), leaker.int("len(held)")), ("EBUSY", 4096));
        assert_eq!(
            [leaker.error("read(R + '/.fencefs/metrics')"), leaker.error("os.read(held[0], 1)")],
            ["EBUSY"; 2]
        );
        user(m, OWNER).run("read(R + '/.fencefs/metrics')");
        leaker.run("for fd in held: os.close(fd)");
        leaker.run("at_rest(); read(R + '/.fencefs/metrics')");
    });
}

#[test]
fn only_a_client_with_the_token_gets_the_metrics_of_tenants() {
    if !can_mount() {
        return;
    }
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut m = Builder::new().arg("--metrics-listen").arg(&address).prepare();
    let file = m.scratch.join("token");
    m.set_arg("--metrics-token-file", file.to_str().unwrap());
    m.mount();
    let has_tenants = |header: &str| {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(format!("GET /metrics HTTP/1.1\r\n{header}\r\n\r\n").as_bytes()).unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        assert!(page.contains("\nfencefs_disk_up 1\n"), "{page}");
        page.contains("default")
    };
    let headers =
        ["Host: a", "Authorization: Bearer ", "Authorization: Bearer secre", "Authorization: Bearer secret"];
    assert_eq!(headers.map(has_tenants), [false; 4], "without the file");
    std::fs::write(file, "secret\n").unwrap();
    assert_eq!(headers.map(has_tenants), [false, false, false, true]);
}

#[test]
fn df_shows_a_tenant_only_to_those_who_may_enter_it() {
    once(|m| {
        two_owners(m);
        let bytes = |uid| user(m, uid).int("os.statvfs(R + '/mine').f_blocks * 4096") as u64;
        assert_eq!([bytes(OTHER), bytes(OWNER)], [8 << 20, m.status_number("quota_bytes") / 4096 * 4096]);
    });
}

#[test]
fn a_stranger_sees_no_count_of_a_closed_tenants_directories_or_removals() {
    once(|m| {
        two_owners(m);
        let mut other = user(m, OTHER);
        other.run(
            "import json, re
def seen():
    it = os.stat(R + '/acme')
    tops = [R + '/.fencefs/', R + '/mine/.fencefs/']
    in_status = [json.loads(read(top + 'status'))['generation'] for top in tops]
    in_metrics = [re.findall(rb'\\nfencefs_generation (.*)', read(top + 'metrics')) for top in tops]
    return repr([it.st_size, it.st_blocks, it.st_nlink, in_status, in_metrics])",
        );
        let before = other.text("seen()");
        m.shell("echo 'remove-all tenant=acme wait=60s' > $R/.fencefs/control; mkdir $R/acme/{1..300}").ok();
        assert_eq!(other.text("seen()"), before);
        assert_eq!(before, "[4096, 0, 1, [1, 1], [[b'1'], [b'1']]]");
        assert_eq!(
            m.shell("find $R/acme -type d | wc -l; chmod 755 $R/acme; stat -c %h $R/acme").ok(),
            "301\n302\n"
        );
    });
}

#[test]
fn a_users_open_reports_are_bounded_over_all_tenants() {
    once(|m| {
        m.shell(&format!("mkdir $R/{{a,b,c}}; chown {OTHER} $R/{{a,b,c}}")).ok();
        let mut leaker = user(m, 0);
        leaker.run(&format!("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (8192, 8192)); becomes({OTHER}); held = []"));
        for (file, most) in [("events", 64), ("control", 4096)] {
            // Pods may share a user ID, so one of them cannot lock the others out.
            for (tenant, expected) in [("a", most), ("b", 4), ("c", 4)] {
                let open = format!("held.append(os.open(R + '/{tenant}/.fencefs/{file}', os.O_RDONLY))");
                let before = leaker.int("len(held)");
                let refusal = leaker.error(&format!("for _ in range(5000): {open}"));
                assert_eq!(
                    (refusal.as_str(), leaker.int("len(held)") - before),
                    ("EBUSY", expected),
                    "{file}"
                );
            }
        }
        leaker.run("os.read(held[-1], 1)");
        leaker.run("held += [os.open(R + '/.fencefs/status', os.O_RDONLY) for _ in range(20)]");
    });
}

#[test]
fn commands_show_a_user_its_own_tenants_also_on_a_read_only_mount() {
    once(|m| {
        two_owners(m);
        m.shell(&format!(
            "cp {BINARY} $W/fencefs; chmod 755 $W; echo v > $R/mine/k; $W/fencefs pin $R/mine/k
             $W/fencefs quota $R/mine --reserve 1MiB --ttl 1h
             mkdir $W/ro $W/volume; mount --bind -o ro $R $W/ro; mount --bind -o ro $R/mine $W/volume"
        ))
        .ok();
        let run = |words: &str| {
            m.shell(&format!(
                "cd $R; setpriv --reuid {OTHER} --regid {OTHER} --clear-groups $W/fencefs {words}"
            ))
        };
        let pairs = [
            ("$R", "$W/ro"),
            ("$R --tenant mine --json", "$W/ro --tenant mine --json"),
            ("$R/mine", "$W/volume"),
            ("$R/mine --json", "$W/volume --tenant mine --json"),
        ];
        let shown =
            pairs.map(|(writable, read_only)| [writable, read_only].map(|it| run(&format!("quota {it}"))));
        let refused = ["quota $W/ro --tenant acme", "quota $W/volume 1MiB", "pin --list acme"].map(run);
        m.shell("umount -l $W/ro $W/volume").ok();
        for [writable, read_only] in shown {
            assert_eq!(read_only.ok(), writable.ok().replace("; the quota is 90 % of the disk", ""));
        }
        assert_eq!(refused.map(|it| it.failed().0), [1; 3]);
        assert_eq!(run("pin --list .").ok(), "./mine/k\n");
    });
}

/// With this option the kernel names no user in its requests.
#[test]
fn readers_are_told_apart_on_a_mount_that_allows_id_mappings() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().arg("--allow-idmap").mount();
    two_owners(&m);
    let metrics = m.shell("setpriv --bounding-set -sys_admin cat $R/mine/.fencefs/metrics").ok();
    let mut leaker = user(&m, OTHER);
    let refusal =
        leaker.error("held = []\nwhile True: held.append(os.open(R + '/.fencefs/events', os.O_RDONLY))");
    let of_neighbour = user(&m, OWNER).outcome("os.open(R + '/.fencefs/events', os.O_RDONLY)");
    let keys = metrics.lines().find(|line| line.starts_with("fencefs_keys "));
    assert_eq!((refusal.as_str(), of_neighbour.as_str(), keys), ("EBUSY", "ok", Some("fencefs_keys 0")));
}
