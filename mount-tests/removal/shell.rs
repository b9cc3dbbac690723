//! The manual's recipes for a removal, from a shell, Python and C. `fleet/shell.rs` has the waits that last.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::Value;

use crate::harness::{Builder, Mount, run};
use crate::machine::can_mount;
use crate::removal::{Control, OWNER, Stuck, assert_empty, requests, wait_complete};

/// A shell, and the user who runs it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shell {
    words: &'static [&'static str],
    uid: u32,
}

impl Shell {
    pub(crate) fn all() -> Vec<Shell> {
        let programs: [&[&str]; 3] = [&["bash"], &["dash"], &["busybox", "sh"]];
        programs.into_iter().flat_map(|words| [0, OWNER].map(|uid| Shell { words, uid })).collect()
    }

    pub(crate) fn command(self, script: &str) -> Command {
        let mut command = Command::new(self.words[0]);
        command.args(&self.words[1..]).args(["-c", script]).current_dir("/").uid(self.uid).gid(self.uid);
        command
    }

    /// The last reply that this user gets from `cat`.
    pub(crate) fn last_reply(self, m: &Mount) -> Value {
        let replies = run(&mut self.command(&format!("cat {}/.fencefs/control", m.mnt.display()))).ok();
        serde_json::from_str(replies.lines().last().unwrap()).unwrap()
    }
}

/// The manual's recipe in a language, which clears the tenant `team-a` of this mount.
pub(crate) fn recipe(m: &Mount, language: &str) -> String {
    code_block(m, "### Waiting for a removal", language)
}

fn code_block(m: &Mount, heading: &str, language: &str) -> String {
    let manual = include_str!("../../docs/control-file.md");
    let (_, section) = manual.split_once(heading).unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    let (code, _) = rest.split_once("\n```").unwrap();
    code.replace("/mnt/cache", m.mnt.to_str().unwrap())
}

/// Gives the tenant `team-a` a key, and makes it the tenant of the shells' user.
pub(crate) fn fill(m: &Mount) {
    fs::set_permissions(m.scratch.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir_all(m.mnt.join("team-a")).unwrap();
    chown(m.mnt.join("team-a"), Some(OWNER), Some(OWNER)).unwrap();
    fs::write(m.mnt.join("team-a/k1"), "value").unwrap();
}

#[test]
fn the_exit_status_of_the_line_is_the_acknowledgement() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let line = recipe(&m, "sh");
    for shell in Shell::all() {
        eprintln!("{shell:?}");
        fill(&m);
        let before = requests(&m).len();
        run(&mut shell.command(&line.replace("team-a", "team_a"))).failed();
        assert_eq!(shell.last_reply(&m)["code"], "UNKNOWN_TENANT");
        run(&mut shell.command(&line.replace("echo", "printf"))).failed();
        assert!(shell.last_reply(&m)["message"].as_str().unwrap().contains("newline"));
        assert!(m.mnt.join("team-a/k1").exists());

        run(&mut shell.command(&line)).ok();
        assert_empty(&m, "team-a");
        assert_eq!(shell.last_reply(&m)["state"], "complete");

        fill(&m);
        let Some(mut stuck) = Stuck::new(&m, "team-a/k1") else { return };
        let named = line.replace("wait=", &format!("id={before} wait="));
        for _ in 0..2 {
            run(&mut shell.command(&named)).failed();
            assert_eq!(shell.last_reply(&m)["error"], "EIO");
        }
        stuck.release();
        // An attempt that began before the repair can still fail the first of these two.
        run(&mut shell.command(&format!("{named} || {named}"))).ok();
        assert_empty(&m, "team-a");
        assert_eq!(requests(&m).len(), before + 2);
    }
}

#[test]
fn the_recipe_for_python_raises_unless_the_removal_is_complete() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let script = recipe(&m, "python");
    fill(&m);
    assert!(m.python(&script).ok().contains("\"state\":\"complete\""));
    assert_empty(&m, "team-a");
    fill(&m);
    let Some(_stuck) = Stuck::new(&m, "team-a/k1") else { return };
    assert!(m.python(&script).failed().1.contains("OSError: [Errno 5]"));
    assert_eq!(requests(&m).len(), 2);
}

#[test]
fn later_lines_run_only_after_a_complete_removal() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    fill(&m);
    let mut control = Control::at(&m.mnt.join("team-a"));
    control.ask("remove-all tenant=team-a wait=60s\nquery generation=1");
    assert_eq!(control.line()["deleted_records"], 1);
    assert_eq!(control.line()["state"], "complete");
    fill(&m);
    let Some(_stuck) = Stuck::new(&m, "team-a/k1") else { return };
    assert_eq!(control.send("remove-all tenant=team-a wait=60s\nremove-all tenant=team-a"), Err(libc::EIO));
    assert_eq!(control.line()["generation"], 2);
    assert_eq!(control.line()["line"], 3);
    assert_eq!(control.refused("remove-all tenant=team-a wait=60").0, libc::EINVAL);
    assert_eq!(requests(&m).len(), 2);
}

#[test]
fn the_recipe_for_c_succeeds_only_for_a_complete_removal() {
    if !can_mount() {
        return;
    }
    let mut m = Builder::new().mount();
    let sources = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/c");
    let lines = code_block(&m, "## ioctl", "sh").replace("/usr/share/doc/fencefs/examples", sources);
    let (compile, clear) = lines.split_once('\n').unwrap();
    m.shell(&format!("cd $W; {compile} -I{sources} -Wall -Wextra -Werror")).ok();
    let clear = format!("cd $W; {clear}");
    fill(&m);
    assert!(m.shell(&clear.replace("team-a", "team_a")).failed().1.contains("No such file"));
    assert_eq!(m.shell(&clear).ok(), "removal 1 is complete\n");
    assert_empty(&m, "team-a");

    fill(&m);
    let Some(mut stuck) = Stuck::new(&m, "team-a/k1") else { return };
    assert!(m.shell(&clear).failed().1.contains("removal 2 has failed"));
    stuck.release();
    wait_complete(&m, "generation=2");

    fill(&m);
    m.set_arg("-o", "ro");
    m.remount();
    assert!(m.shell(&clear).failed().1.contains("Read-only file system"));
    assert!(m.mnt.join("team-a/k1").exists());
    assert_eq!(m.status()["last_error"], Value::Null, "the refusal is no error of the disk");
    let mut peer = m.peer();
    peer.run("import fcntl, struct; query = struct.pack('4I256s2Q', 1, 1, 0, 0, b'team-a', 2, 0)");
    peer.run(
        "with open(R + '/.fencefs/control', 'rb', 0) as control: fcntl.ioctl(control, 0xc120fc02, query)",
    );

    m.shell("mount -i -o remount,rw --options-mode ignore $R").ok();
    m.shell(&clear).ok();
    m.shell(&recipe(&m, "sh")).ok();
}

#[test]
fn a_control_file_without_a_writer_can_be_locked_and_covered() {
    if !crate::harness::can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let script = "C=$R/.fencefs/control
        flock $C flock -n -E 0 $C echo 'the lock is shared'
        echo covered > $W/mask
        unshare -m sh -ec \"mount --bind $W/mask $C; cat $C $C\"";
    assert_eq!(m.shell(script).ok(), "covered\ncovered\n");
}
