//! Inherited directories that a daemon has not adopted by its first request, as when there are very many.

use std::fs;

use serde_json::json;

use crate::barrier::Barrier;
use crate::daemon::supervise::{hand_on, kill};
use crate::harness::{Builder, Mount, in_turn};
use crate::machine::can_hand_over;

fn lazily(turn: usize, body: impl Fn(&mut Mount)) {
    let steps = "inherit.lazily=return;release.at_once=return";
    if can_hand_over() {
        in_turn(turn, |b: Builder| b.barriers().env("FAILPOINTS", steps).arg("--supervise"), body);
    }
}

/// The journal's lines for directories.
fn journalled(m: &Mount) -> usize {
    let open = fs::read_dir(format!("/proc/{}/fd", m.main_pid().as_raw_nonzero())).unwrap();
    let is_journal =
        |link: &_| fs::read_link(link).is_ok_and(|to| to.to_string_lossy().contains("fencefs-known"));
    let bytes = fs::read(open.map(|entry| entry.unwrap().path()).find(is_journal).unwrap()).unwrap();
    let begin = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
    bytes[begin..].split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"d ")).count()
}

#[test]
fn directories_work_before_they_are_adopted() {
    lazily(0, |m| {
        m.shell("mkdir -p $M/a/b/c $M/old/in $M/gone $M/listed").ok();
        let mut a = m.peer();
        a.run("deep, moved, gone = (os.open(M + p, os.O_RDONLY) for p in ('/a/b/c', '/old/in', '/gone'))");
        let number = a.run("os.stat(M + '/listed').st_ino");
        let _background = Barrier::at(m, "inherit.rest");
        kill(m);
        m.status();
        hand_on(m);
        a.run("os.mkdir('1', dir_fd=deep)");
        m.shell("mv $M/old $M/new; mkdir -p $M/old/in; rmdir $M/gone; mkdir $M/gone").ok();
        assert_eq!(a.run("[e.inode() for e in os.scandir(M) if e.name == 'listed'][0]"), number);
        kill(m);
        a.run("os.mkdir('2', dir_fd=moved)");
        assert!(["ESTALE", "ENOENT"].contains(&a.error("os.mkdir('3', dir_fd=gone)").as_str()));
        m.shell("[ -d $M/a/b/c/1 ] && [ -d $M/new/in/2 ]").ok();
    });
}

#[test]
fn only_directories_that_the_kernel_has_are_passed_on() {
    lazily(1, |m| {
        m.shell("cd $M; mkdir held $(seq 100); echo > held/key").ok();
        let mut a = m.peer();
        a.run("os.chdir(M + '/held'); os.listdir('.'); os.listdir('.')");
        let background = Barrier::at(m, "inherit.rest");
        hand_on(m);
        m.control("evict to=0").0.unwrap();
        // Any reconfiguration drops the entries that nobody uses.
        m.shell(&format!("mount -i -o remount --options-mode ignore {}", m.mnt.display())).ok();
        drop(background);
        m.wait_for_rest();
        assert_eq!(a.run("os.listdir('.')"), json!([]));
        hand_on(m);
        m.wait_for_rest();
        assert!((1..=2).contains(&journalled(m)), "{}", journalled(m));
        a.run("write('key', b'x')");
    });
}
