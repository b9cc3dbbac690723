//! What a key may be called, what a tenant may be called, and where `.fencefs` means something.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use rustix::io::Errno;

use crate::harness::each;
use crate::space::full_disk::on_disk;

#[test]
fn any_bytes() {
    each(|m| {
        let names: [&[u8]; 8] = [
            b"z\xff\xfe\x80 k",
            b"new\nline",
            b"tab\t",
            b"a:b*c?\"<>|\\",
            b" ",
            b"-rf",
            b"...",
            "schl\u{fc}ssel".as_bytes(),
        ];
        for name in names {
            let path = m.key(OsStr::from_bytes(name));
            fs::write(&path, name).unwrap();
            assert_eq!(fs::read(&path).unwrap(), name);
        }
        m.remount();
        let mut listed: Vec<_> =
            fs::read_dir(m.keys()).unwrap().map(|e| e.unwrap().file_name().as_bytes().to_vec()).collect();
        listed.sort();
        let mut expected: Vec<_> = names.iter().map(|n| n.to_vec()).collect();
        expected.sort();
        assert_eq!(listed, expected);
        for name in names {
            assert_eq!(fs::read(m.key(OsStr::from_bytes(name))).unwrap(), name);
        }
        // Names in status and metrics never break their text.
        assert!(m.status()["keys"].as_u64() >= Some(8));
        fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
    });
}

#[test]
fn names_that_a_sanitiser_would_merge() {
    each(|m| {
        let names =
            ["a:b", "a*b", "a?b", "a\"b", "a<b", "a>b", "a|b", "a\\b", "a_b", "A_B", "a b", "a@b", "a%2Fb"];
        for name in names {
            fs::write(m.key(name), name).unwrap();
        }
        for name in names {
            assert_eq!(fs::read_to_string(m.key(name)).unwrap(), name);
        }
        assert_eq!(fs::read_dir(m.keys()).unwrap().count(), names.len());
    });
}

#[test]
fn long_names() {
    each(|m| {
        for length in [255, 256, 282, 346, 1000] {
            let path = m.key("k".repeat(length));
            fs::write(&path, b"hi").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"hi", "{length}");
        }
        m.remount();
        assert_eq!(fs::read(m.key("k".repeat(1000))).unwrap(), b"hi");
        assert_eq!(fs::read_dir(m.keys()).unwrap().count(), 5);
    });
}

#[test]
fn the_longest_key() {
    each(|m| {
        let directory = ["d".repeat(1000), "e".repeat(1000)].join("/");
        fs::create_dir_all(m.key(&directory)).unwrap();
        let rest = 3072 - directory.len() - 1;
        let longest = m.key(format!("{directory}/{}", "f".repeat(rest)));
        fs::write(&longest, b"x").unwrap();
        assert_eq!(fs::read(&longest).unwrap(), b"x");
        let longer = m.key(format!("{directory}/{}", "f".repeat(rest + 1)));
        let refused = fs::write(&longer, b"x").unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(Errno::NAMETOOLONG.raw_os_error()));
        assert_eq!(rustix::fs::rename(&longest, &longer), Err(Errno::NAMETOOLONG));
        m.remount();
        assert_eq!(fs::read(&longest).unwrap(), b"x");
    });
}

#[test]
fn tenants_are_made_and_removed() {
    each(|m| {
        let make = |name: &str| rustix::fs::mkdir(m.mnt.join(name), 0o755.into());
        assert!(m.mnt.join("default").is_dir());
        for name in ["blue", "A.b_c-9", "x", &"n".repeat(64)] {
            make(name).unwrap();
            fs::write(m.mnt.join(name).join("k"), name).unwrap();
        }
        for name in ["with space", "a:b", ".hidden", "\u{fc}", &"n".repeat(65)] {
            assert_eq!(make(name), Err(Errno::INVAL), "{name}");
        }
        assert_eq!(make("blue"), Err(Errno::EXIST));
        assert_eq!(rustix::fs::rmdir(m.mnt.join("blue")), Err(Errno::NOTEMPTY));
        fs::remove_file(m.mnt.join("blue/k")).unwrap();
        fs::remove_dir(m.mnt.join("blue")).unwrap();
        assert!(!m.mnt.join("blue").exists());
        // A value needs a tenant.
        assert_eq!(fs::write(m.mnt.join("file"), b"").unwrap_err().raw_os_error(), Some(libc::EPERM));
        m.remount();
        assert!(!m.mnt.join("blue").exists() && m.mnt.join("x").is_dir() && m.mnt.join("default").is_dir());
        assert_eq!(fs::read_to_string(m.mnt.join("A.b_c-9/k")).unwrap(), "A.b_c-9");
    });
}

#[test]
fn the_virtual_directory() {
    each(|m| {
        m.shell("mkdir -p $M/sub/deep; [ \"$(ls -A $R)\" = default ]; [ \"$(ls -A $M)\" = sub ]").ok();
        m.shell("for d in $R $M; do for f in status metrics control; do [ -e $d/.fencefs/$f ]; done; done")
            .ok();
        assert_eq!(m.status()["name"], "fencefs");
        assert!(fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap().contains("fencefs"));
        let mut a = m.peer();
        for attempt in [
            "write(R + '/.fencefs/x', b'')",
            "os.mkdir(R + '/.fencefs/d')",
            "os.unlink(R + '/.fencefs/status')",
            "os.rename(R + '/.fencefs/status', M + '/s')",
            "os.rmdir(R + '/.fencefs')",
            "os.mkdir(M + '/.fencefs/d')",
            "os.symlink('x', M + '/.fencefs/l')",
        ] {
            let errno = a.error(attempt);
            assert!(
                errno == "EPERM" || (errno == "EXDEV" && attempt.contains("rename")),
                "{attempt}: {errno}"
            );
        }
    });
}

#[test]
fn internal_names_are_ordinary_deeper() {
    each(|m| {
        m.shell(
            "mkdir -p $M/sub/.fencefs; echo mine > $M/sub/.fencefs/status; chmod 600 $M/sub/.fencefs/status",
        )
        .ok();
        m.shell("for n in .staging .trash .quarantine t data lock FENCEFS; do echo $n > $M/$n; done").ok();
        m.shell("echo f > $M/sub/deep; [ \"$(ls -A $M/sub)\" = $'.fencefs\\ndeep' ]").ok();
        m.remount();
        m.shell("[ $(cat $M/sub/.fencefs/status) = mine ]; [ $(cat $M/.staging) = .staging ]; [ $(cat $M/lock) = lock ]").ok();
        m.shell("rm -r $M/sub/.fencefs; [ ! -e $M/sub/.fencefs ]").ok();
    });
}

#[test]
fn the_virtual_directory_lists_its_files() {
    each(|m| {
        m.shell(
            "[ \"$(ls -I events $M/.fencefs | tr '\\n' ' ')\" = 'by-key control metrics requests status ' ]",
        )
        .ok();
        m.shell("ls -la $M/.fencefs > /dev/null; ls -la $M/.fencefs/by-key > /dev/null; find $R/.fencefs > /dev/null").ok();
    });
}

/// Filesystems differ in what a file can say of itself, its key among it. statfs tells how long a name may be: one of that length
/// is kept, and one byte more is refused before anything is written.
#[test]
fn the_longest_name_that_statfs_tells_is_kept_and_a_longer_one_refused_at_once() {
    let script = r#"
python3 - $D $W/mnt/other first <<'PY'; $F umount $W/mnt; $F mount $S $W/mnt; python3 - $D $W/mnt/other again <<'PY2'
import errno, os, sys
for top in sys.argv[1:3]:
    os.makedirs(top + '/some/directory', exist_ok=True)
    for at in top, top + '/some/directory':
        longest = os.statvfs(at).f_namemax
        assert LEAST <= longest <= MOST, (at, longest)
        here = os.open(at, os.O_RDONLY)
        for name, flags in ('a' * longest, 0), ('b' * longest, os.O_EXCL):
            f = os.open(name, os.O_CREAT | os.O_WRONLY | flags, dir_fd=here)
            os.write(f, name[:1].encode())
            os.close(f)
        tries = [lambda n: os.open(n, os.O_CREAT | os.O_WRONLY, dir_fd=here), lambda n: os.mkdir(n, dir_fd=here),
                 lambda n: os.symlink('x', n, dir_fd=here), lambda n: os.rename('b' * longest, n, src_dir_fd=here, dst_dir_fd=here)]
        for attempt in tries:
            try: attempt('c' * (longest + 1))
            except OSError as e: assert e.errno == errno.ENAMETOOLONG, e
            else: raise AssertionError(at)
        os.rename('b' * longest, 'c' * longest, src_dir_fd=here, dst_dir_fd=here)
PY
import os, sys
for top in sys.argv[1:3]:
    for at in top, top + '/some/directory':
        here = os.open(at, os.O_RDONLY)
        longest = os.statvfs(at).f_namemax
        for name, value in ('a', b'a'), ('c', b'b'):
            assert os.read(os.open(name * longest, os.O_RDONLY, dir_fd=here), 9) == value
PY2
"#;
    each(|m| {
        for (mkfs, least, most) in [
            ("-b 1024", 800, 1000),
            ("-b 2048", 1800, 2030),
            ("-b 1024 -O ea_inode", 3000, 3072),
            ("-b 4096", 3000, 3072),
        ] {
            eprintln!("{mkfs}");
            let script = script.replace("LEAST", &least.to_string()).replace("MOST", &most.to_string());
            on_disk(m, "32M", mkfs, "", &script);
        }
    });
}

/// Two such keys do not fit one attribute, so the value is copied, which its writer's last close must precede.
#[cfg(feature = "failpoints")]
#[test]
fn a_long_key_is_renamed_right_after_its_close() {
    crate::harness::each_with(
        |builder| builder.barriers().arg("--event-loops=16"),
        |m| {
            let script = "k = M + '/' + 'k' * (os.pathconf(M, 'PC_NAME_MAX') - 1); write(k + '1', b'v'); os.rename(k + '1', k + '2')
assert read(k + '2') == b'v'";
            crate::barrier::run_ahead_of(m, &["close.last"], script);
        },
    );
}

#[test]
fn mv_copies_no_tenant_and_no_pinned_key() {
    crate::harness::once(|m| {
        m.shell("mkdir $R/a $R/a/d; echo v | tee $R/a/plain $R/a/pinned $R/a/d/pinned").ok();
        m.shell("setfattr -n user.fencefs.pin -v 1 $R/a/pinned $R/a/d/pinned").ok();
        for names in ["$R/a $R/b", "$R/a $M", "$R/a/pinned $M", "$R/a/d $M"] {
            m.shell(&format!("mv {names}")).failed_with("Operation not permitted");
        }
        let left = m.shell("mv $R/a/plain $M; cd $R; find a default -type f | sort").ok();
        assert_eq!(left, "a/d/pinned\na/pinned\ndefault/plain\n");
    });
}
