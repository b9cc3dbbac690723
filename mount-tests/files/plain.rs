//! A plain tenant behaves as ext4 does.

use crate::harness::{Builder, Mount, can_mount, each};

/// Runs a test on a tenant that is plain by its setting, and then on one that is plain since it never evicts.
fn each_plain(body: impl Fn(&mut Mount)) {
    each(|m| {
        m.shell("setfattr -n user.fencefs.writes -v plain $M").ok();
        body(m);
        m.shell("rm -rf $M/*; setfattr -n user.fencefs.writes -v auto $M").ok();
        m.control("quota tenant=default bytes=64M evict=never").0.unwrap();
        body(m);
    });
}

#[test]
fn a_file_is_visible_from_its_creation_and_changes_in_place() {
    each_plain(|m| {
        let (mut writer, mut other) = (m.peer(), m.peer());
        writer.run("os.mkdir(M + '/d'); fd = os.open(M + '/d/log.tmp', os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)");
        assert_eq!(other.text("os.listdir(M + '/d')[0]"), "log.tmp");
        assert_eq!(other.error("os.rmdir(M + '/d')"), "ENOTEMPTY");
        writer.run("os.write(fd, b'x' * 9000)");
        assert_eq!(other.int("len(read(M + '/d/log.tmp'))"), 9000);
        other.run("held = os.open(M + '/d/log.tmp', os.O_RDONLY); write(M + '/d/log.tmp', b'')");
        writer.run("os.write(fd, b'later')");
        assert_eq!(other.text("os.pread(held, 99, 0)"), "later");
        writer.run("new = os.open(M + '/d/log.tmp', os.O_WRONLY | os.O_TRUNC); os.write(new, b'half')");
        writer.kill();
        assert_eq!(other.text("read(M + '/d/log.tmp')"), "half");
        drop(other);
        m.wait_for_rest();
        m.settle_blocks();
        assert_eq!(m.control("check").1["faults"], serde_json::json!([]));
    });
}

#[test]
fn all_opens_of_a_name_share_its_locks() {
    each_plain(|m| {
        let take = "fd = os.open(M + '/pid', os.O_WRONLY | os.O_CREAT | os.O_TRUNC); fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)";
        m.shell("seq 9000 > $M/pid").ok();
        let mut first = m.peer();
        first.run(&format!("{take}; os.write(fd, b'1' * 9000)"));
        assert_eq!(m.peer().error(take), "EAGAIN");
    });
}

#[test]
fn the_setting_is_declared_stored_and_shown() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().prepare();
    let file = m.scratch.join("tenants.toml");
    let never = "quota = \"8MiB\", evict = \"never\"";
    let text =
        format!("a = {{ {never}, writes = \"atomic\" }}\nb = {{ writes = \"plain\" }}\nc = {{ {never} }}\n");
    std::fs::write(&file, text).unwrap();
    m.set_arg("--tenants", file.to_str().unwrap());
    m.mount();
    m.unset_arg("--tenants");
    m.crash();
    let kinds: Vec<_> =
        m.status()["tenants"].as_array().unwrap().iter().map(|it| it["writes"].to_string()).collect();
    assert_eq!(kinds.concat(), r#""atomic""plain""plain""atomic""#);
    assert_eq!(m.shell("getfattr --only-values -n user.fencefs.writes $R/c").ok(), "plain");
    m.shell("setfattr -n user.fencefs.writes -v other $R/c").failed_with("Invalid argument");
}
