//! `--tenants`: tenants that a file declares.

use std::fs;
use std::process::Command;

use super::reload::reload;
use super::supervise::{PATIENCE, kill};
use crate::harness::{BINARY, Builder, Mount, Output, run, wait_until};
use crate::machine::can_hand_over;
use crate::shipped::{PRESET, drive_of};

const TEAM: &str = "[a]\nowner = \"1000:1001\"\nmode = \"0750\"\nquota = \"80MiB\"\nreserve = \"60MiB\"\nkeep_directories = true\n";

/// Writes the file, and returns its path.
fn declare(m: &Mount, text: &str) -> String {
    let path = m.scratch.join("tenants.toml");
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

fn declaring(text: &str) -> Mount {
    let mut m = Builder::new().size("100M").prepare();
    m.set_arg("--tenants", &declare(&m, text));
    m
}

/// Reloads with the options of [`declaring`], and `more`.
fn reload_with_file(m: &Mount, more: &[&str]) -> Output {
    let drive = format!("--require-drive={}", drive_of(&m.scratch).display());
    let file = format!("--tenants={}", m.scratch.join("tenants.toml").display());
    reload(m, &[&[PRESET, "--size=100M", &drive, &file], more].concat())
}

/// Each tenant's name, owner, mode and limits.
fn tenants(m: &Mount) -> String {
    m.shell(&format!(
        "cd $R; for t in *; do stat --printf '%u:%g %a ' $t; {BINARY} quota $t | sed 's/, [^,]* used//'; done"
    ))
    .ok()
}

#[test]
fn a_blank_store_gets_its_tenants_and_a_reload_changes_only_what_is_declared() {
    if !can_hand_over() {
        return;
    }
    let mut m = declaring(&format!("{TEAM}[gone]\n[default]\nowner = 7\nttl = \"1h\""));
    m.mount();
    let others = "7:0 700 tenant default: no quota, keys live 3600 s\n0:0 700 tenant gone: no quota\n";
    assert_eq!(tenants(&m), format!("1000:1001 750 tenant a: quota 80 MiB, 60 MiB reserved\n{others}"));
    let mut engine = m.peer();
    engine.run("os.chdir(M + '/../a'); write('k', b'kept'); os.stat('.')");
    assert_eq!(engine.text("os.getxattr('.', 'user.fencefs.keep_directories')"), "1");

    // The new tenant needs the reserve that a later line gives up.
    let file =
        declare(&m, "[b]\nquota = \"70MiB\"\nevict = \"never\"\n[a]\nreserve = \"none\"\nowner = \"5\"");
    let said = reload(&m, &[PRESET, "--size=100M", "--tenants", &file]).ok();
    let changes = "  created tenant b, quota 70 MiB, evict never\n  changed tenant a, owner from 1000:1001 to 5:1001, reserve from 60 MiB to none\n";
    assert!(said.ends_with(changes), "{said}");
    engine.run("assert os.stat('.').st_uid == 5 and read('k') == b'kept'; os.chdir('/')");
    assert_eq!(
        tenants(&m),
        format!("5:1001 750 tenant a: quota 80 MiB\n0:0 700 tenant b: quota 70 MiB, never evicts\n{others}")
    );
    assert!(!m.shell("cat $M/.fencefs/status").ok().contains(&file));
}

#[test]
fn a_changed_file_is_applied_by_the_running_daemon() {
    if !can_hand_over() {
        return;
    }
    let mut m = declaring(TEAM);
    m.mount();
    let (daemon, mut engine) = (m.pid(), m.peer());
    // The kernel caches the root's listing, the tenant's attributes, and that `b` is missing.
    engine.run("os.chdir(R + '/a'); os.listdir(R); os.stat('.'); assert not os.path.exists(R + '/b')");
    engine.run("f = open('k', 'wb', buffering=0); f.write(b'begun, ')");
    declare(&m, "[a]\nowner = 5\nquota = \"70MiB\"\n[b]\nttl = \"1h\"");
    let changes = ":\n  changed tenant a, owner from 1000:1001 to 5:1001, quota from 80 MiB to 70 MiB\n  created tenant b, ttl 3600s\n";
    let said = reload_with_file(&m, &[]).ok();
    assert!(said.ends_with(changes), "{said}");
    engine.run("assert os.stat('.').st_uid == 5 and os.path.isdir(R + '/b') and 'b' in os.listdir(R)");
    engine.run("f.write(b'ended'); f.close(); assert read('k') == b'begun, ended'; os.chdir('/')");

    // A new comment is a change too, and so is a setting that was made by hand.
    declare(&m, "# Team a\n[a]\nquota = \"70MiB\"");
    assert!(reload_with_file(&m, &[]).ok().ends_with("with the same settings\n"));
    m.shell(&format!("{BINARY} quota $R/a 90M")).ok();
    assert!(reload_with_file(&m, &[]).ok().ends_with("quota from 90 MiB to 70 MiB\n"));
    assert_eq!(m.pid(), daemon);

    // A reload without any change gets a new daemon, and so does one that also changes an option.
    reload_with_file(&m, &[]).ok();
    let second = m.pid();
    declare(&m, "[c]");
    let said = reload_with_file(&m, &["--evict=lru"]).ok();
    assert!(said.ends_with("added --evict=lru\n  created tenant c\n"), "{said}");
    assert!(second != daemon && m.pid() != second);
}

#[test]
fn a_changed_file_does_not_keep_a_reload_from_upgrading_or_from_reopening_the_log() {
    if !can_hand_over() {
        return;
    }
    let m = declaring("[a]");
    let (program, log) = (m.scratch.join("fencefs"), m.scratch.join("log"));
    let mount = |more: &[&str]| {
        let mut command = Command::new(&program);
        command
            .args(["mount", "--supervise", "--log-level=info", "--tenants"])
            .arg(m.scratch.join("tenants.toml"));
        run(command.arg("--log-file").arg(&log).args(more).args([&m.store, &m.mnt])).ok()
    };
    let install = format!("cp {BINARY} $W/new; mv $W/new $W/fencefs");
    let starts = || fs::read_to_string(&log).unwrap().matches("] serving ").count();
    m.shell(&install).ok();
    mount(&[]);
    m.shell(&install).ok();
    declare(&m, "[b]");
    mount(&["--reload"]);
    let after_upgrade = wait_until(PATIENCE, || starts() == 2);
    fs::remove_file(&log).unwrap();
    declare(&m, "[c]");
    mount(&["--reload"]);
    let after_rotation = wait_until(PATIENCE, || log.exists() && starts() == 1);
    run(Command::new(BINARY).arg("umount").arg(&m.mnt)).ok();
    assert!(after_upgrade && after_rotation);
}

#[test]
fn a_tenant_that_outgrew_its_declared_limits_keeps_its_own_and_stops_nobody() {
    if !can_hand_over() {
        return;
    }
    let mut m = declaring("[a]\nquota = \"1MiB\"\nevict = \"never\"\n");
    m.mount();
    let said = m.shell(&format!("{BINARY} quota $R/a 40M 2>&1")).ok();
    assert!(said.contains("the tenants file declares another quota for tenant a"), "{said}");
    assert!(!m.shell(&format!("{BINARY} quota $R/a --ttl 1h 2>&1")).ok().contains("warning"));
    let doctor = |m: &Mount| m.shell(&format!("{BINARY} doctor $R; true")).ok();
    assert!(doctor(&m).contains("would change tenant a: quota from 40 MiB to 1 MiB"));
    m.shell("head -c 12M /dev/zero > $R/a/k").ok();
    m.umount();

    // The reserve of `c` would fit beside the declared quota of `a`, but not beside the stored one.
    let text = "[a]\nquota = \"1MiB\"\nevict = \"never\"\nmode = \"0700\"\n[b]\n[c]\nquota = \"80MiB\"\nreserve = \"70MiB\"";
    declare(&m, text);
    let logged = m.try_mount();
    m.find_again();
    let served = "0:0 700 tenant a: quota 40 MiB, never evicts, keys live 3600 s\n0:0 700 tenant b: no quota\n\
                  0:0 700 tenant c: quota 80 MiB\n0:0 700 tenant default: no quota\n";
    assert_eq!(tenants(&m), served);
    let misfit = "tenant a keeps its stored limits, since line 3 of the tenants file does not fit";
    let status = |m: &Mount, dir: &str| m.shell(&format!("cat $R/{dir}/.fencefs/status")).ok();
    assert!(
        logged.stderr.contains(misfit) && doctor(&m).contains(misfit) && status(&m, "a").contains(misfit)
    );
    assert!(!status(&m, "b").contains("does not fit"));
    kill(&m);
    assert!(status(&m, ".").contains(misfit) && status(&m, ".").contains("tenant c keeps"));

    // A reload warns and succeeds, with or without a hand-over.
    declare(&m, &format!("{text}\n# edited"));
    for more in [&[][..], &["--evict=lru"]] {
        let Output { status, stderr, .. } = reload_with_file(&m, more);
        assert!(status.success() && stderr.contains(&format!("warning: {misfit}")), "{stderr}");
        assert!(!stderr.contains(" evicts 1"), "{stderr}");
    }
    m.shell("rm $R/a/k").ok();
    // The keeper may apply the limits before the reload does.
    reload_with_file(&m, &["--evict=lru"]).ok();
    let limits = tenants(&m);
    assert!(limits.contains("tenant a: quota 1 MiB") && limits.contains("70 MiB"), "{limits}");
    assert!(!status(&m, ".").contains("does not fit"));
}

#[test]
fn a_mistake_changes_nothing_and_ends_no_mount() {
    if !can_hand_over() {
        return;
    }
    let mut m = declaring("[a]\nreserve = \"101MiB\"");
    let (code, said) = m.try_mount().failed();
    assert!(code == 2 && said.contains("tenants.toml, line 2: the reserves") && !m.store.exists(), "{said}");
    let file = declare(&m, TEAM);
    m.mount();
    let (before, mut engine) = (tenants(&m), m.peer());
    engine.run("os.chdir(M + '/../a')");

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("--metrics-listen={}", taken.local_addr().unwrap());
    // The command refuses the first, and the store the next two. The last file is right, but its daemon fails.
    for (setting, how, cause) in [
        ("qouta = \"1M\"", &["--reload"][..], "line 4: unknown setting"),
        ("reserve = \"50M\"", &["--reload"], "line 4: the reserves"),
        ("reserve = \"50M\"", &["--take-over"], "line 4: the reserves"),
        ("", &["--reload", &listen], "old options stay"),
    ] {
        declare(&m, &format!("[a]\nmode = \"0777\"\n[b]\n{setting}"));
        let mut command = Command::new(BINARY);
        command.args(["mount", PRESET, "--size=100M", "--tenants", &file]);
        let (_, said) = run(command.args(how).args([&m.store, &m.mnt])).failed();
        assert!(said.contains(cause), "{said}");
        assert_eq!(tenants(&m), before, "{said}");
    }
    // A failed reload returns only once a daemon serves again, so the next one can follow at once.
    for _ in 0..2 {
        let (_, said) = reload(&m, &[PRESET, "--size=100M", &listen]).failed();
        assert!(said.contains("old options stay"), "{said}");
    }
    fs::remove_file(file).unwrap();
    kill(&m);
    assert_eq!(tenants(&m), before);
    engine.run("write('k', b'x'); os.chdir('/')");
}

#[test]
#[cfg(feature = "failpoints")]
fn a_start_that_fails_late_undoes_its_tenants_and_evicts_nothing() {
    if !crate::harness::can_mount() {
        return;
    }
    let mut m = declaring(TEAM);
    m.mount();
    m.shell("for i in 1 2 3 4; do head -c 1M /dev/zero > $R/a/$i; cp $R/a/$i $M; done").ok();
    let before = tenants(&m);
    m.umount();
    declare(&m, "[a]\nowner = 5\nquota = \"1M\"\nreserve = \"none\"\n[b]\n[c]");
    m.set_arg("--max-keys", "2");
    m.set_env("FAILPOINTS", "tenants.declare=2*off->return(enospc)");
    let (_, said) = m.try_mount().failed();
    assert!(said.contains("line 6: cannot set up tenant c"), "{said}");
    m.unset_arg("--tenants");
    m.unset_arg("--max-keys");
    m.mount();
    assert_eq!((tenants(&m), m.status_number("keys")), (before, 8));
}

#[test]
#[cfg(feature = "failpoints")]
fn a_reload_in_place_that_fails_late_undoes_its_tenants() {
    if !crate::machine::can_hand_over() {
        return;
    }
    let mut m = declaring(TEAM);
    m.set_env("FAILPOINTS", "tenants.declare=3*off->return(enospc)");
    m.mount();
    m.shell("for i in 1 2 3 4; do head -c 1M /dev/zero > $R/a/$i; done").ok();
    let (before, daemon) = (tenants(&m), m.pid());
    declare(&m, "[a]\nowner = 5\nquota = \"1M\"\nreserve = \"none\"\n[b]\n[c]");
    let (_, said) = reload_with_file(&m, &[]).failed();
    assert!(said.contains("line 6: cannot set up tenant c"), "{said}");
    assert_eq!((tenants(&m), m.status_number("keys"), m.pid()), (before, 4, daemon));
}

#[test]
fn a_declared_tenant_that_is_made_again_has_its_declared_settings() {
    if !crate::harness::can_mount() {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[a]\nmode = \"0750\"\nquota = \"1MiB\"\nttl = \"1h\"\nkeep_directories = true\n")
        .unwrap();
    let m = Builder::new().arg("--tenants").arg(file.path()).mount();
    m.shell(
        "umask 022; rm -rf $R/a; mkdir $R/a $R/b
         [ $(stat -c %a $R/a) = 750 ]; [ $(stat -c %a $R/b) = 700 ]
         [ $(getfattr --only-values -n user.fencefs.keep_directories $R/a) = 1 ]",
    )
    .ok();
    let (_, limits) = m.control("quota tenant=a");
    assert_eq!(limits["quota_bytes"], 1 << 20);
    assert_eq!(limits["ttl_seconds"], 3600);
}
