//! `--tenants`: tenants that a file declares.

use std::fs;
use std::process::Command;

use super::reload::reload;
use super::supervise::kill;
use crate::harness::{BINARY, Builder, Mount, can_mount, run};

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

/// Each tenant's name, owner, mode and limits.
fn tenants(m: &Mount) -> String {
    m.shell(&format!(
        "cd $R; for t in *; do stat --printf '%u:%g %a ' $t; {BINARY} quota $t | sed 's/, [^,]* used//'; done"
    ))
    .ok()
}

#[test]
fn a_blank_store_gets_its_tenants_and_a_reload_changes_only_what_is_declared() {
    if !can_mount() {
        return;
    }
    let mut m = declaring(&format!("{TEAM}[gone]\n[default]\nowner = 7\nttl = \"1h\""));
    m.mount();
    let others = "7:0 755 tenant default: no quota, keys live 3600 s\n0:0 755 tenant gone: no quota\n";
    assert_eq!(tenants(&m), format!("1000:1001 750 tenant a: quota 80 MiB, 60 MiB reserved\n{others}"));
    let mut engine = m.peer();
    engine.run("os.chdir(M + '/../a'); write('k', b'kept'); os.stat('.')");
    assert_eq!(engine.text("os.getxattr('.', 'user.fencefs.keep_directories')"), "1");

    // The new tenant needs the reserve that a later line gives up.
    let file =
        declare(&m, "[b]\nquota = \"70MiB\"\nevict = \"never\"\n[a]\nreserve = \"none\"\nowner = \"5\"");
    let said = reload(&m, &["--preset=engines", "--size=100M", "--tenants", &file]).ok();
    let changes = "  created tenant b, quota 70 MiB, evict never\n  changed tenant a, owner from 1000:1001 to 5:1001, reserve from 60 MiB to none\n";
    assert!(said.ends_with(changes), "{said}");
    engine.run("assert os.stat('.').st_uid == 5 and read('k') == b'kept'; os.chdir('/')");
    assert_eq!(
        tenants(&m),
        format!("5:1001 750 tenant a: quota 80 MiB\n0:0 755 tenant b: quota 70 MiB, never evicts\n{others}")
    );
    assert!(!m.shell("cat $M/.fencefs/status").ok().contains(&file));
}

#[test]
fn a_mistake_changes_nothing_and_ends_no_mount() {
    if !can_mount() {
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
        command.args(["mount", "--preset=engines", "--size=100M", "--tenants", &file]);
        let (_, said) = run(command.args(how).args([&m.store, &m.mnt])).failed();
        assert!(said.contains(cause), "{said}");
        assert_eq!(tenants(&m), before, "{said}");
    }
    // A failed reload returns only once a daemon serves again, so the next one can follow at once.
    for _ in 0..2 {
        let (_, said) = reload(&m, &["--preset=engines", "--size=100M", &listen]).failed();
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
    if !can_mount() {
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
