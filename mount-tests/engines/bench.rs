//! `fencefs bench`, and the load that it shares with `scripts/bench`.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{BINARY, Builder, Mount, can_mount, fencefs, run, wait_until};
use crate::space::full_disk::{modes_of, on_disk};

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().into_string().unwrap()).collect()
}

fn leftovers(m: &Mount) -> usize {
    let all = [names(&m.store), names(&m.mnt), names(&m.keys())].into_iter().flatten();
    all.filter(|name| name.starts_with("fencefs-bench-")).count()
}

/// Starts a long run, and returns once it has put a value.
fn start(m: &Mount, directory: &Path) -> Child {
    let puts = || m.status()["served"]["puts"].as_u64().unwrap();
    let before = puts();
    let child =
        Command::new(BINARY).args(["bench", "--time=10m"]).arg(directory).stdout(Stdio::null()).spawn();
    assert!(wait_until(Duration::from_secs(120), || puts() > before));
    child.unwrap()
}

#[test]
fn every_byte_that_is_reported_went_to_the_drive_and_came_from_it() {
    modes_of("20MiB", |m, mount| {
        let script = "counts=/sys/dev/block/$(mountpoint -d $W/disk)/stat; cat $counts > $W/before
                      $F bench $W/mnt --time 1ms --json --bytes-per-token 131072 > $W/report; cat $counts > $W/after
                      [ $(ls $W/mnt) = default ]; [ $(used used_bytes) = 0 ]; [ -z \"$(find $S -name '*bench*')\" ]";
        on_disk(m, "1G", "", mount, script);
        let read = |name| fs::read_to_string(m.scratch.join(name)).unwrap();
        let report: Value = serde_json::from_str(&read("report")).unwrap();
        let rows = report["rows"].as_array().unwrap();
        assert_eq!((rows.len(), report["quota_tokens"].as_u64()), (12, Some(160)), "{report}");
        let notes = report["notes"].to_string();
        let warns = notes.contains("the daemon is a debug build") && notes.contains("cargo build --release");
        assert_eq!(warns, cfg!(debug_assertions), "{notes}");
        let parallel = report["parallel_rows"].as_array().unwrap();
        assert!(rows.iter().all(|row| row["operation"] == "put" || row["threads"] == 1), "{report}");
        assert_eq!((parallel.len(), parallel[0]["threads"].as_u64()), (6, Some(16)), "{report}");
        for (operation, sectors_field) in [("get", 2), ("put", 6)] {
            let mut reported = 0.0;
            for row in rows.iter().chain(parallel).filter(|row| row["operation"] == operation) {
                for side in ["mount", "filesystem"] {
                    let number = |name: &str| row[side][name].as_f64().unwrap();
                    let size = row["value_bytes"].as_f64().unwrap();
                    let bytes = number("values") * size;
                    for (rate, unit) in [
                        ("gb_per_second", 1e9),
                        ("values_per_second", size),
                        ("tokens_per_second", 131_072.0),
                    ] {
                        assert!(
                            (number(rate) * unit * number("seconds") - bytes).abs() < 1.0,
                            "{rate}: {row}"
                        );
                    }
                    reported += bytes;
                }
            }
            let sectors =
                |name| read(name).split_whitespace().nth(sectors_field).unwrap().parse::<f64>().unwrap();
            let moved = 512.0 * (sectors("after") - sectors("before"));
            assert!(moved >= reported, "{operation}: the drive moved {moved} of {reported} bytes");
        }
    });
}

#[test]
fn no_limit_evicts_for_a_benchmark() {
    if !can_mount() {
        return;
    }
    for (limit, mkfs, mount, prepare) in [
        ("store.s quota", "", "--size 8MiB", ""),
        ("store.s quota", "", "--size 40MiB --high-watermark 20", ""),
        ("tenant.s quota", "", "", "$F quota $at --tenant default 8MiB; at=$D"),
        (
            "store.s quota",
            "",
            "--size 30MiB",
            "mkdir $at/pool; $F quota $at --tenant pool --evict never 22MiB; exec 9<> $at/pool/blocks; truncate -s 21M /dev/fd/9",
        ),
        ("max-keys", "", "--max-keys 34", ""),
        (
            "free space",
            "",
            "--size 1GiB",
            "fallocate -l $(($(df --output=avail $S | tail -1) - 10000))K $W/disk/other",
        ),
        ("min-free", "", "--min-free 70%", ""),
        ("inodes", "-N 128", "", ""),
    ] {
        let script = format!(
            "at=$W/mnt; for key in $(seq 20); do head -c 256K /dev/zero > $D/$key; done; {prepare}
             $F bench $at --time 1ms > $W/report; cat $W/report; grep -q '{limit}' $W/report
             [ $(used evicted_keys) = 0 ]; [ $(ls $D | wc -l) = 20 ]"
        );
        on_disk(&Builder::new().prepare(), "64M", mkfs, mount, &script);
    }
}

#[test]
fn a_store_without_room_is_refused() {
    if can_mount() {
        let m = Builder::new().size("4MiB").mount();
        fs::write(m.key("kept"), vec![1; 3900 << 10]).unwrap();
        let (code, why) = fencefs([Path::new("bench"), &m.mnt]).failed();
        assert!(code == 1 && why.contains("the store's quota leaves no room"), "{why}");
        assert_eq!((names(&m.keys()), leftovers(&m)), (vec!["kept".to_owned()], 0));
    }
}

#[test]
fn an_interrupted_run_deletes_its_own_files_and_those_of_a_killed_one() {
    if can_mount() {
        let m = Builder::new().size("8MiB").mount();
        let end = |mut child: Child, signal: Signal| {
            kill_process(Pid::from_child(&child), signal).unwrap();
            assert_eq!(child.wait().unwrap().signal(), Some(signal.as_raw()));
        };
        let killed = start(&m, &m.keys());
        let second = fencefs([Path::new("bench"), &m.mnt]);
        end(killed, Signal::KILL);
        assert!(second.failed().1.contains("another fencefs bench is running"));
        assert_eq!(leftovers(&m), 2);
        let of_a_user = m.mnt.join(format!("fencefs-bench-{}", "0".repeat(32)));
        fs::create_dir(&of_a_user).unwrap();
        let interrupted = start(&m, &m.mnt);
        // A late put of the killed run can end the wait in `start`.
        assert!(wait_until(Duration::from_secs(120), || names(&m.mnt).len() == 3));
        end(interrupted, Signal::INT);
        fs::remove_dir(of_a_user).unwrap();
        assert_eq!((leftovers(&m), m.status_number("keys")), (0, 0));
    }
}

#[test]
fn the_script_can_run_every_operation() {
    let test = "import sys; from benchlib import selftest; selftest.test_load(sys.argv[1])";
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    run(Command::new(crate::peer::python3()).args(["-B", "-c", test, BINARY]).current_dir(scripts)).ok();
}
