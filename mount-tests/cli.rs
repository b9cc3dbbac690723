//! The commands: exit codes, what they print, and that a shell can use them.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use serde_json::Value;

use crate::harness::{BINARY, Builder, can_mount, each_with, fencefs};
use crate::space::full_disk::{modes_of, on_disk};

#[test]
fn help_and_usage() {
    let help = fencefs(["--help"]).ok();
    for command in ["mount", "umount", "status", "quota", "pin", "unpin", "path", "retry"] {
        assert!(help.contains(command), "{command}");
        assert!(!fencefs([command, "--help"]).ok().is_empty());
    }
    assert!(fencefs(["--version"]).ok().starts_with("fencefs "));
    for usage in
        [&["nonsense"][..], &["mount"], &["mount", "--no-such-option", "a", "b"], &["status"], &["path", "s"]]
    {
        assert_eq!(fencefs(usage).failed().0, 2, "{usage:?}");
    }
    for usage in
        [&["--size", "lots"][..], &["--passthrough", "maybe"], &["--evict", "nosuch"], &["--tenant", ".x"]]
    {
        let (code, text) =
            fencefs(["mount", "/nonexistent/store", "/nonexistent/mnt"].iter().chain(usage)).failed();
        assert_eq!(code, 2, "{usage:?}: {text}");
        assert!(!text.is_empty());
    }
}

/// Who names a mount where a store is wanted is told which store that is; and a script finds why there is no result without reading
/// a sentence.
#[test]
fn a_command_without_a_result_says_why_in_json_as_well() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let (mnt, store) = (m.mnt.to_str().unwrap(), m.store.to_str().unwrap());
    for (place, error) in [(mnt, "EINVAL"), (store, "EBUSY")] {
        let output = fencefs(["fsck", place, "--json"]);
        let why: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        assert_eq!((&why["ok"], &why["error"]), (&false.into(), &error.into()), "{why}");
        let (code, text) = output.failed();
        assert!(
            code == 1 && text.contains(store) && text.contains(&format!("fencefs umount {mnt}")),
            "{text}"
        );
    }
}

/// Whatever command it is, and whatever keeps it from a result.
#[test]
fn every_command_says_in_json_why_it_failed() {
    let root = tempfile::tempdir().unwrap();
    let place = root.path().to_str().unwrap();
    fs::write(root.path().join("FENCEFS"), "no superblock").unwrap();
    let commands: [(&[&str], &str); 10] = [
        (&["status", place], "ENOENT"),
        (&["status", place, "--check"], "ENOENT"),
        (&["requests", place], "ENOENT"),
        (&["retry", place], "ENOENT"),
        (&["quota", place], "ENOENT"),
        (&["remove-all", place, "--global"], "ENOENT"),
        (&["path", place, "--tenant", "a", "k"], "EIO"),
        (&["bump", "--coordinator", "local"], "EINVAL"),
        (&["fsck", "/dev/null"], "ENOTDIR"),
        (&["import", place, "--from", "/dev/null"], "ENOTDIR"),
    ];
    for (command, error) in commands {
        let output = fencefs(command.iter().chain(&["--json"]));
        let why: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        assert_eq!((&why["ok"], &why["error"]), (&false.into(), &error.into()), "{command:?}: {why}");
        let (code, text) = output.failed();
        assert_eq!((code, text), (1, format!("fencefs: {}\n", why["message"].as_str().unwrap())));
    }
}

#[test]
fn failures_are_one_line_and_exit_1() {
    let root = tempfile::tempdir().unwrap();
    let (store, missing) = (root.path().join("store"), root.path().join("missing"));
    let mount = fencefs(["mount".as_ref(), store.as_os_str(), missing.as_os_str()]);
    let umount = fencefs(["umount".as_ref(), root.path().as_os_str()]);
    let status = fencefs(["status".as_ref(), root.path().as_os_str()]);
    let quota = fencefs(["quota".as_ref(), root.path().as_os_str()]);
    assert!(quota.stderr.contains("no fencefs is mounted there"), "{quota:?}");
    for output in [mount, umount, status, quota] {
        let (code, text) = output.failed();
        assert_eq!((code, text.trim_end().lines().count()), (1, 1), "{text}");
        assert!(text.starts_with("fencefs: "), "{text}");
    }
}

#[test]
fn metrics_are_served_by_http() {
    // Given back at once: another process would have to ask for a port just then.
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let ask = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text).map(|_| text)
    };
    each_with(
        |b| b.arg("--coordinator").arg("local").arg("--metrics-listen").arg(address.to_string()),
        |m| {
            m.shell("echo v > $M/k; cat $M/k").ok();
            let text = ask().unwrap();
            assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
            let (_, page) = text.split_once("\r\n\r\n").unwrap();
            let names = |text: &str| -> Vec<String> {
                text.lines().filter(|l| l.starts_with("# TYPE ")).map(str::to_owned).collect()
            };
            assert_eq!(names(page), names(&fs::read_to_string(m.mnt.join(".fencefs/metrics")).unwrap()));
            assert!(page.contains("\nfencefs_keys 1\n"), "{page}");
            let (store, other) = (m.store.with_extension("other"), m.mnt.with_extension("other"));
            fs::create_dir(&other).unwrap();
            let args = ["--metrics-listen", &address.to_string()].map(ToOwned::to_owned);
            let paths = [&store, &other].map(|p| p.to_string_lossy().into_owned());
            let (code, text) = fencefs(["mount".to_owned()].into_iter().chain(paths).chain(args)).failed();
            assert!(code == 1 && text.contains("another process has that port"), "{text}");
            assert!(!store.exists(), "nothing was made: {text}");
        },
    );
    assert_eq!(ask().unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused, "the port is given back");
}

#[test]
fn path_tells_where_a_key_lives() {
    let root = tempfile::tempdir().unwrap();
    let store = root.path().join("never-made");
    let args = ["path", store.to_str().unwrap(), "--tenant", "default", "a/b"];
    let text = fencefs(args).ok();
    assert!(text.contains("64c719bce58a6a9d621f9888577b399c"), "{text}");
    let json: Value = serde_json::from_str(&fencefs(args.into_iter().chain(["--json"])).ok()).unwrap();
    assert_eq!(json["digest"], "64c719bce58a6a9d621f9888577b399c");
    assert!(json.to_string().contains("6/4/64c719bce58a6a9d621f9888577b399c"), "{json}");
    assert!(!store.exists(), "path touches nothing");
}

#[test]
fn status_quota_and_pin() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().size("64MiB").mount();
    let mnt = m.mnt.to_str().unwrap();
    m.shell("echo x > $M/k").ok();
    let status: Value = serde_json::from_str(&fencefs(["status", mnt, "--json"]).ok()).unwrap();
    let names = [
        "name",
        "version",
        "storage_id",
        "state",
        "coordinator",
        "passthrough",
        "quota_bytes",
        "used_bytes",
        "keys",
        "evict",
        "evicted_keys",
        "staged_bytes",
        "generation",
        "tenants",
        "pending_requests",
        "last_error",
    ];
    for name in names {
        assert!(status.get(name).is_some(), "{name}: {status}");
    }
    assert_eq!((&status["state"], &status["quota_bytes"]), (&Value::from("ready"), &Value::from(64 << 20)));
    let default = &status["tenants"][0];
    assert_eq!(
        (&default["name"], &default["epoch"], &default["keys"]),
        (&"default".into(), &0.into(), &1.into())
    );
    assert!(!fencefs(["status", mnt]).ok().is_empty());

    fencefs(["quota", mnt, "32MiB"]).ok();
    assert_eq!(m.status_number("quota_bytes"), 32 << 20);
    fencefs(["quota", mnt, "100MB"]).ok();
    assert_eq!(m.status_number("quota_bytes"), 100_000_000);
    let quota: Value = serde_json::from_str(&fencefs(["quota", mnt, "--json"]).ok()).unwrap();
    assert!(quota.to_string().contains("100000000"), "{quota}");
    fencefs(["quota", mnt, "--tenant", "default", "10MiB"]).ok();
    assert_eq!(m.status()["tenants"][0]["quota_bytes"], 10 << 20);
    fencefs(["quota", mnt, "--tenant", "default", "none"]).ok();
    assert_eq!(m.status()["tenants"][0]["quota_bytes"], Value::Null);
    assert_eq!(fencefs(["quota", mnt, "lots"]).failed().0, 2);

    assert_eq!(fencefs(["pin".into(), m.key("missing")]).failed().0, 1);
    assert_eq!(fencefs(["pin".as_ref(), m.scratch.as_os_str()]).failed().0, 1);
    fencefs(["pin".into(), m.key("k"), m.key("k")]).ok();
    fencefs(["unpin".into(), m.key("k")]).ok();
}

/// A script that captures the output of `mount` goes on: the daemon does not hold the pipe.
#[test]
fn mount_lets_go_of_its_callers_pipes() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    let script = format!(
        "out=$(timeout 30 {BINARY} mount $S $R 2>&1); [ -z \"$out\" ]; echo x > $M/k; {BINARY} umount $R"
    );
    m.shell(&script).ok();
    assert!(!m.is_mounted());
}

#[test]
fn unmounted_and_mounted_again_at_once() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    m.shell(&format!(
        "for i in 1 2 3; do {BINARY} umount $R; {BINARY} mount $S $R; echo $i > $M/k$i; done; [ -e $M/k1 ]"
    ))
    .ok();
}

#[test]
fn foreground_and_options_by_o() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    let mut child = Command::new(BINARY)
        .args(["mount".as_ref(), m.store.as_os_str(), m.mnt.as_os_str()])
        .args(["-f", "-o", "size=48MiB,evict=fifo,noexec"])
        .spawn()
        .unwrap();
    let live =
        crate::harness::wait_until(std::time::Duration::from_secs(30), || m.mnt.join("default").is_dir());
    let status = live.then(|| m.status());
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let ended = fencefs(["umount".as_ref(), m.mnt.as_os_str()]).status.success()
        && crate::harness::wait_until(std::time::Duration::from_secs(30), || {
            child.try_wait().unwrap().is_some()
        });
    if !ended {
        child.kill().unwrap();
    }
    let code = child.wait().unwrap();
    assert!(ended && code.success(), "{code:?}");
    let status = status.expect("mounted");
    assert_eq!((&status["quota_bytes"], &status["evict"]), (&Value::from(48 << 20), &Value::from("fifo")));
    let line = table.lines().find(|l| l.split(' ').nth(4) == m.mnt.to_str()).expect("in the table");
    assert!(line.contains("nosuid") && line.contains("nodev") && line.contains("noexec"), "{line}");
    assert!(line.contains("fuse.fencefs"), "{line}");
}

#[test]
fn a_store_checks_itself_when_asked() {
    each_with(
        |b| b.size("32MiB"),
        |m| {
            m.shell(
                "set -e; mkdir -p $M/d/e $R/t; for i in $(seq 40); do head -c 1M /dev/zero > $M/d/$i; done
                 ln -s x $M/l; mv $M/d/40 $M/d/e/k; echo x > $R/t/k; setfattr -n user.fencefs.pin -v 1 $R/t/k",
            )
            .ok();
            let check = |more: &[&str]| {
                let words = ["status".as_ref(), m.mnt.as_os_str(), "--check".as_ref()];
                fencefs(words.into_iter().chain(more.iter().map(AsRef::as_ref))).ok()
            };
            assert!(check(&[]).ends_with("keys checked: the accounting is correct\n"));
            let reply: Value = serde_json::from_str(&check(&["--json"])).unwrap();
            assert_eq!((&reply["ok"], &reply["faults"]), (&true.into(), &serde_json::json!([])), "{reply}");
            assert_eq!(reply["keys"], m.status()["keys"]);
            // By a tenant's own control file nobody learns of others.
            let refused =
                fencefs(["status".as_ref(), m.mnt.join("t").as_os_str(), "--check".as_ref()]).failed();
            assert!(refused.0 == 1 && refused.1.contains("root of the mount"), "{refused:?}");
        },
    );
}

/// A script that holds a lock while it mounts gives it back at its end.
#[test]
fn a_mount_keeps_nothing_open_that_it_inherits() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    for supervise in ["", "--supervise"] {
        m.umount();
        m.shell(&format!(
            "(exec 9> $W/lock; flock 9; {BINARY} mount $S $R {supervise}); flock -n $W/lock true"
        ))
        .ok();
        m.find_again();
    }
    m.umount();
    // What it is to read may be one of them.
    let named =
        format!("{BINARY} mount $S $R --coordinator-file <(echo coordinator=local) && {BINARY} umount $R");
    m.shell(&named).ok();
}

#[test]
fn a_store_is_checked_as_soon_as_it_is_unmounted() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.shell("for i in $(seq 200); do echo $i > $M/$i; done").ok();
    m.shell(&format!("for i in 1 2 3; do umount $R; {BINARY} fsck $S; {BINARY} mount $S $R; done")).ok();
    m.find_again();
}

/// mount(8) calls mount.fuse3 for this type, which says `dev,suid` for who says nothing.
#[test]
fn nobody_runs_as_another_user_by_a_mount() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    m.umount();
    m.shell(&format!(
        "{BINARY} $S $R -o rw,dev,suid; findmnt -no OPTIONS $R > $W/options; {BINARY} umount $R"
    ))
    .ok();
    let options = fs::read_to_string(m.scratch.join("options")).unwrap();
    assert!(
        ["nosuid", "nodev"].iter().all(|word| options.trim().split(',').any(|o| o == *word)),
        "{options}"
    );
}

/// The disk of the store hangs, and with it the daemon's answer: who asked is not kept longer than he said.
#[test]
fn who_asks_for_a_removal_waits_as_long_as_he_said() {
    modes_of("64MiB", |m, mount| {
        let script = r#"echo x > $D/k
            trap 'fsfreeze --unfreeze $W/disk 2>/dev/null || true; end' EXIT
            fsfreeze --freeze $W/disk
            status=0; timeout -s KILL 30 $F remove-all $W/mnt --tenant default --timeout 1s 2> $W/said || status=$?
            [ $status = 3 ]; grep -q 'did not answer within' $W/said
            fsfreeze --unfreeze $W/disk"#;
        on_disk(m, "256M", "", mount, script);
    });
}

#[test]
fn pins_are_listed_and_a_tenants_directory_names_the_tenant() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().size("64M").mount();
    m.shell(&format!(
        r#"set -e; F={BINARY}; mkdir -p $M/d/e $R/other; for k in $M/a $M/d/b $M/d/e/c $R/other/k; do echo x > $k; done
           $F pin $M/a $M/d/e/c; [ "$($F pin --list $R | sort | xargs)" = "$M/a $M/d/e/c" ]
           [ "$($F pin --list $M/d/b $R/other $M/a)" = $M/a ]; refused 'not on a fencefs' $F pin --list $W
           status=0; $F pin --list $R/.fencefs 2> $W/said || status=$?; [ $status = 1 ]; grep -q 'files in .fencefs are not keys' $W/said
           $F quota $M 1T 2> $W/said; grep -q "store's quota is 64 MiB" $W/said; [ -z "$($F quota $R --tenant default 1M 2>&1 >/dev/null)" ]
           status=0; $F remove-all $R || status=$?; [ $status = 2 ]; [ -e $M/a ]
           $F remove-all $M; [ -z "$(ls $M)" ]; [ -e $R/other/k ]"#
    ))
    .ok();
}

#[test]
fn the_mount_helper_mounts_in_another_namespace() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().prepare();
    m.shell(&format!(
        r#"set -e; ln -s {BINARY} $W/mount.fencefs
           exec 3< <(exec unshare --mount --propagation private sh -c 'echo $$; exec sleep 600'); read other <&3; trap "kill $other" EXIT
           $W/mount.fencefs $S $R -s -N /proc/$other/ns/mnt -o bogus,size=10M
           grep -c " $R " /proc/$other/mountinfo /proc/self/mountinfo > $W/counts || true
           nsenter --mount --target $other {BINARY} umount $R
           [ "$(cut -d: -f2 $W/counts | xargs)" = '1 0' ]"#
    ))
    .ok();
}

#[test]
fn the_short_help_of_mount_fits_one_screen() {
    let help = fencefs(["mount", "-h"]).ok();
    assert!(help.contains("--preset") && help.lines().count() < 24, "{help}");
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
}

#[test]
fn a_tenants_file_given_as_a_tenant_gets_a_warning() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().prepare();
    let said = m.shell(&format!("{BINARY} mount $S $R --tenant tenants.toml 2>&1; {BINARY} umount $R")).ok();
    assert!(said.contains("give --tenants"), "{said}");
}

#[test]
fn an_option_beside_the_preset_wins() {
    if !can_mount() {
        return;
    }
    let all = "--supervise --make-mountpoint --seal-mountpoint --max-wait=1s --watchdog=20s --size=90% --direct-io=native --defer-temp-files";
    for (given, in_force) in [
        ("--preset engines", all),
        (
            "--watchdog never -o direct_io=lenient,no_seal_mountpoint,no_max_wait --no-defer-temp-files --preset engines",
            "--supervise --make-mountpoint --size=90% --direct-io=lenient",
        ),
        (
            "-o no_supervise,preset=engines --no-make-mountpoint",
            "--seal-mountpoint --size=90% --direct-io=native --defer-temp-files",
        ),
    ] {
        let m = given.split(' ').fold(Builder::new().shipped(false), Builder::arg).mount();
        assert_eq!(m.status()["options"], in_force.split(' ').collect::<serde_json::Value>(), "{given}");
    }
}
