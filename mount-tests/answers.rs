//! What a status, a reply and an exit status say is so, and a refusal names what was meant.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::harness::{BINARY, Builder, can_mount, each, each_with, fencefs};
use crate::machine::can_see_kills;
use crate::removal::{Control, record_of};
use crate::space::eviction::Immutable;

fn status_at(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join(".fencefs/status")).unwrap()).unwrap()
}

fn number(status: &Value, name: &str) -> u64 {
    status[name].as_u64().unwrap_or_else(|| panic!("no {name}: {status}"))
}

/// What others do is neither counted nor told there.
#[test]
fn a_tenants_status_is_of_that_tenant_alone() {
    each_with(
        |b| b.size("64MiB"),
        |m| {
            m.shell(
                "mkdir $R/a $R/b; for i in $(seq 5); do echo x > $R/a/k$i; done; cat $R/a/k1 $R/a/k2 > $W/out
                 refused 'No such file' cat $R/b/none $R/b/nothing; head -c 1M /dev/zero > $R/b/k",
            )
            .ok();
            fencefs(["pin".into(), m.mnt.join("a/k1")]).ok();
            let held = fs::File::open(m.mnt.join("a/k2")).unwrap();
            fs::remove_file(m.mnt.join("a/k2")).unwrap();
            let stuck = Immutable::new(record_of(m, "b/k"));
            assert_eq!(m.control("evict to=0").0, Ok(()));
            let [all, a, b, default] = ["", "a", "b", "default"].map(|name| status_at(&m.mnt.join(name)));
            let counted = [
                "hits",
                "misses",
                "evicted_keys",
                "eviction_errors",
                "keys",
                "pinned_bytes",
                "unlinked_bytes",
            ];
            for name in counted {
                assert_eq!(number(&all, name), number(&a, name) + number(&b, name), "{name}");
                assert_eq!(number(&default, name), 0, "{name}");
            }
            let of = |status: &Value| ["evicted_keys", "keys"].map(|name| number(status, name));
            assert_eq!((of(&a), a["evictions"]["command"].as_u64()), ([3, 1], Some(3)), "{a}");
            assert!(number(&a, "pinned_bytes") > 0 && number(&a, "unlinked_bytes") > 0, "{a}");
            if stuck.is_some() {
                assert_eq!((of(&b), number(&b, "eviction_errors") > 0), ([0, 1], true), "{b}");
                for (status, is_told) in [(&all, true), (&b, true), (&a, false), (&default, false)] {
                    assert_eq!(status["last_error"].is_string(), is_told, "{status}");
                }
                let told = b["last_error"].as_str().unwrap();
                assert!(told.contains(m.store.join("data/t/b").to_str().unwrap()), "names the file: {told}");
            }
            drop((held, stuck));
            m.shell("echo 'remove-all tenant=b' > $R/.fencefs/control").ok();
        },
    );
}

/// `evict` says whether the store has come down to what was asked for.
#[test]
fn an_eviction_says_whether_it_got_there() {
    each(|m| {
        m.shell("for i in 1 2 3; do echo x > $M/k$i; done").ok();
        let (_, reply) = m.control("evict to=0");
        assert_eq!((&reply["evicted"], &reply["reached"]), (&3.into(), &true.into()), "{reply}");
        m.shell("echo x > $M/k").ok();
        fencefs(["pin".into(), m.key("k")]).ok();
        let (_, reply) = m.control("evict to=0");
        assert_eq!((&reply["evicted"], &reply["reached"]), (&0.into(), &false.into()), "{reply}");
        assert!(reply["note"].is_string(), "{reply}");
    });
}

/// Whoever names a store, or a directory in the mount, is told of the mount, and not to mount it again.
#[test]
fn a_path_that_is_no_mount_names_the_one_that_was_meant() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("mkdir -p $M/d").ok();
    let (mnt, store) = (m.mnt.to_str().unwrap().to_owned(), m.store.clone());
    let storage = "--storage=11111111-2222-4333-8444-555555555555";
    let names_the_mount = |words: &[&OsStr]| {
        let (code, text) = fencefs(words).failed();
        assert!(code == 1 && text.contains(&mnt) && !text.contains("fencefs mount"), "{words:?}: {text}");
    };
    for command in ["status", "quota", "requests", "retry", "umount"] {
        for path in [&store, &m.key("d")] {
            names_the_mount(&[command.as_ref(), path.as_os_str()]);
        }
    }
    names_the_mount(&["forget".as_ref(), store.as_os_str(), storage.as_ref()]);
    m.umount();
    let asked = |path: &Path| fencefs(["status".as_ref(), path.as_os_str()]).failed().1;
    assert!(asked(&store).contains(&format!("fencefs mount {} ", store.display())), "{}", asked(&store));
    assert!(asked(&store.join("none")).contains("no such directory"));
}

/// A store that lacks what names it is refused by its path, with what to do.
#[test]
fn a_store_without_its_format_file_is_named() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    let file = m.store.join("FENCEFS");
    for is_there in [true, false] {
        fs::write(&file, "").unwrap();
        if !is_there {
            fs::remove_file(&file).unwrap();
        }
        let (store, mnt) = (m.store.as_os_str(), m.mnt.as_os_str());
        for words in [&["mount".as_ref(), store, mnt][..], &["fsck".as_ref(), store]] {
            let output = fencefs(words);
            let said = format!("{}{}", output.stdout, output.stderr);
            assert!(output.status.code() == Some(1), "{words:?}: {said}");
            assert!(
                said.contains(m.store.to_str().unwrap()) && said.contains("from a backup"),
                "{words:?}: {said}"
            );
        }
    }
}

/// The daemon of a read-only mount is there: it is the mount that takes no commands.
#[test]
fn a_read_only_mount_says_what_it_does_not_take() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().arg("-o").arg("ro").mount();
    for (command, value) in [("quota", "1GiB"), ("evict", "50%")] {
        let (code, text) = fencefs([command.as_ref(), m.mnt.as_os_str(), value.as_ref()]).failed();
        assert!(code == 1 && text.contains("is read-only") && text.contains("remount,rw"), "{text}");
    }
    fencefs(["status".as_ref(), m.mnt.as_os_str()]).ok();
}

/// Who types a command wrongly sees the right ones, which are those of the documentation.
#[test]
fn the_control_file_lists_its_commands() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let (done, reply) = m.control("help");
    assert_eq!(done, Ok(()));
    let named = |text: &Value| text.as_str().unwrap().split(' ').next().unwrap().to_owned();
    let told: BTreeSet<String> = reply["commands"].as_array().unwrap().iter().map(named).collect();
    let (_, table) =
        include_str!("../docs/control-file.md").split_once(" who may |\n|---|---|---|\n").unwrap();
    let rows = table.lines().take_while(|line| line.starts_with('|'));
    let documented = rows.map(|row| row.split(['`', ' ']).nth(2).unwrap().to_owned());
    assert_eq!(told, documented.collect());
    let (done, reply) = m.control("stats");
    assert_eq!(done, Err(libc::EINVAL));
    assert!(told.iter().all(|name| reply["message"].as_str().unwrap().contains(name)), "{reply}");
}

/// One answer may be longer than what is kept of those that nobody reads.
#[test]
fn an_answer_is_whole_however_long_it_is() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let name = |n: u32| format!("{n:0>64}");
    (0..800).for_each(|n| fs::create_dir(m.mnt.join(name(n))).unwrap());
    let reply = Control::open(&m).ask("tenants");
    let tenants = reply["tenants"].as_array().unwrap();
    assert_eq!((tenants.len(), &tenants[799]["name"]), (801, &name(799).into()));
    // What comes after it is refused, and has not happened.
    m.shell("echo x > $M/k").ok();
    let (done, _) = m.control("tenants\nevict to=0");
    assert_eq!((done, m.status_number("keys")), (Err(libc::EINVAL), 1));
}

/// A name is a text, whatever else it looks like.
#[test]
fn a_tenant_may_be_called_like_a_number_or_a_word() {
    each(|m| {
        let names = ["007", "1e5", "true", "null", "none", "global", "2026-01-02", "-x", "--json", "NaN"];
        let mnt = m.mnt.to_str().unwrap().to_owned();
        for name in names {
            let dir = m.mnt.join(name);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join(name), name).unwrap();
            let quota = fencefs(["quota", &mnt, &format!("--tenant={name}"), "1G", "--json"]).ok();
            let quota: Value = serde_json::from_str(&quota).unwrap();
            assert_eq!((&quota["tenant"], &quota["quota_bytes"]), (&name.into(), &(1 << 30).into()));
            assert_eq!(status_at(&dir)["tenants"][0]["name"], name);
        }
        let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
        let shown = fencefs(["status", &mnt]).ok();
        for name in names {
            assert!(metrics.contains(&format!("fencefs_tenant_keys{{tenant=\"{name}\"}} 1\n")), "{name}");
            assert!(shown.lines().any(|line| line.split(' ').next() == Some(name)), "{name}: {shown}");
            let id = format!("--id={name}");
            let gone = fencefs(["remove-all", &mnt, &format!("--tenant={name}"), &id, "--json"]).ok();
            let gone: Value = serde_json::from_str(&gone).unwrap();
            assert_eq!((&gone["tenant"], &gone["id"]), (&name.into(), &name.into()), "{gone}");
            assert_eq!(Control::open(m).ask(&format!("query id={name}"))["tenant"], name);
            assert_eq!(status_at(&m.mnt.join(name))["keys"], 0);
        }
    });
}

/// Who redirects an answer into a full disk has not got it.
#[test]
fn an_answer_that_could_not_be_written_is_no_success() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    for command in [
        "status $R",
        "status $R --json",
        "status $R --check",
        "quota $R",
        "retry $R",
        "requests $R",
        "remove-all $R --global --json",
        "path $S --tenant a k",
    ] {
        let (code, text) = m.shell(&format!("{BINARY} {command} > /dev/full")).failed();
        assert!(code == 1 && text.contains("cannot write the result"), "{command}: {code} {text}");
    }
}

/// What a counter says it counts is what it counts, and nothing else moves it.
#[test]
fn a_counter_moves_with_what_it_counts_alone() {
    if !can_see_kills() {
        return;
    }
    const COUNTERS: [&str; 8] = [
        "hits_total",
        "publications_total",
        "renames_total",
        "abandoned_total",
        "evictions_total{reason=\"command\"}",
        "eviction_errors_total",
        "removed_records_total",
        "removal_failures_total",
    ];
    each(|m| {
        let counted = || {
            let metrics = fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap();
            let count = |name: &str| -> u64 {
                let sample = format!("fencefs_{name} ");
                metrics.lines().find_map(|line| line.strip_prefix(&sample)).unwrap().parse().unwrap()
            };
            COUNTERS.map(count)
        };
        // A shell's `>&3` is a close, which publishes.
        let killed = "python3 -c 'import os, sys; f = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY); os.write(f, b\"x\"); os.kill(os.getpid(), 9)' $M/c || true";
        let evict = "echo 'evict to=0' > $R/.fencefs/control";
        let remove = format!("{BINARY} remove-all $R --tenant default > $W/out");
        for (done, moved) in [
            ("mkdir $M/d; rmdir $M/d", &[][..]),
            ("echo x > $M/a", &["publications_total"]),
            ("cat $M/a > $W/out", &["hits_total"]),
            ("cat <> $M/a > $W/out", &["hits_total"]),
            ("echo y >> $M/a", &[]),
            ("truncate -s 1 $M/a", &[]),
            ("python3 -c 'import os, sys; os.truncate(sys.argv[1], 2)' $M/a", &[]),
            ("stat $M/a > $W/out; chmod 600 $M/a; ls $M > $W/out", &[]),
            ("mv $M/a $M/b", &["renames_total"]),
            (killed, &["abandoned_total"]),
            (evict, &["evictions_total{reason=\"command\"}"]),
            ("echo x > $M/a", &["publications_total"]),
            ("rm $M/a", &[]),
            ("echo x > $M/a", &["publications_total"]),
            (&remove, &["removed_records_total"]),
        ] {
            let before = counted();
            m.shell(done).ok();
            let expected: [u64; 8] =
                std::array::from_fn(|n| before[n] + u64::from(moved.contains(&COUNTERS[n])));
            // Of a killed writer the daemon hears a moment later.
            m.wait_for_rest();
            assert_eq!(counted(), expected, "{done}: {COUNTERS:?}");
        }
    });
}

/// An option that lost its value does not take the next word for it.
#[test]
fn an_option_without_its_value_is_named() {
    for (options, named) in [("ro,size", "size=..."), ("Evict", "evict=..."), ("sise=1G", "--help")] {
        let (code, text) = fencefs(["mount", "/nonexistent/s", "/nonexistent/m", "-o", options]).failed();
        assert!(code == 2 && text.contains(named) && !text.contains("/nonexistent"), "{options}: {text}");
    }
}

/// fstab and scripts as people write them: quotes, capitals, blanks, a unit as others spell it.
#[test]
fn options_are_read_as_they_were_meant() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    let log = m.scratch.join("a, b.log");
    for options in [
        format!(
            "\u{feff}Size = 64M , evict=\u{201c}Lru\u{201d} , Log_Level=info,log-file={}\r",
            log.display().to_string().replace(',', "\\,")
        ),
        format!("Size=\"64Mi\",evict=LRU,log_level=INFO,log-file=\"{}\"", log.display()),
        format!(
            "size=64 MiB ,evict=lru,log-level=info,log-file={}",
            log.display().to_string().replace(',', "\\,")
        ),
    ] {
        m.shell(&format!("{BINARY} mount $S $R -o '{options}'")).ok();
        m.find_again();
        let status = m.status();
        assert_eq!((&status["quota_bytes"], &status["evict"]), (&(64 << 20).into(), &"lru".into()));
        m.umount();
        assert!(fs::metadata(&log).unwrap().len() > 0);
        fs::remove_file(&log).unwrap();
    }
}

/// Exit status 0 is for a store that is closed: another mount namespace may have the mount as well.
#[test]
fn an_unmount_is_done_when_the_store_is_closed() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    let mut container = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-c", "echo there; read -r end"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = [0; 6];
    container.stdout.as_mut().unwrap().read_exact(&mut said).unwrap();
    let umount = ["umount".as_ref(), m.mnt.as_os_str(), "--timeout".as_ref(), "500ms".as_ref()];
    let (code, text) = fencefs(umount).failed();
    assert!(code == 1 && text.contains(m.store.to_str().unwrap()) && !m.is_mounted(), "{code} {text}");
    drop(container.stdin.take());
    container.wait().unwrap();
    m.wait_for_exit();
}

#[test]
fn a_coordinator_file_is_read_as_it_was_saved_and_an_empty_one_refused() {
    if !can_mount() {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut m = Builder::new().arg("--coordinator-file").arg(file.path()).prepare();
    let (_, why) = m.try_mount().failed();
    assert!(why.contains("names no coordinator"), "{why}");
    std::fs::write(&file, "\u{feff}COORDINATOR=\"local\" # one host\r\n").unwrap();
    m.mount();
    assert_eq!(m.status()["coordinator"], "local");
}

#[test]
fn path_takes_a_mountpoint_for_its_store() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    Control::open(&m).remove("tenant=default");
    let path =
        |dir: &std::path::Path| fencefs(["path", dir.to_str().unwrap(), "--tenant", "default", "k"]).ok();
    assert_eq!(path(&m.mnt), path(&m.store));
}

#[test]
fn the_help_has_a_line_that_clears_a_tenant() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let help = fencefs(["--help"]).ok();
    let line = help.lines().find(|line| line.contains("echo ")).unwrap().replace("MOUNTPOINT", "$R");
    assert_eq!(m.shell(&format!("mkdir $R/a; echo x > $R/a/k; {line}; ls $R/a")).ok(), "");
}
