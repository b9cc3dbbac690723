//! The long run (`scripts/soak`): the storm's writers, readers and removals, and beside them a tenant that is always at the
//! quota, for as long as is asked. Half of the time one daemon serves without a break, and must not grow; then it is
//! stopped and killed by turns.
//!
//! The storm's tenants have a reserve above all that they write, so its checker is exact: no key of theirs may be absent
//! that was not removed. What the churn wrote is counted: what is not there was evicted, key by key.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SendError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::harness::{Builder, Mount, can_mount, fencefs, wait_until};
use crate::machine::can_inspect_daemons;
use crate::removal::{Control, PATIENCE};
use crate::storm::{IOCTL, Random, Storm, TENANTS, WRITERS, calm, jobs, looker, number_from, seed};

/// The quota of the store, and what of it is each of the storm's tenants' own.
const SIZE: &str = "96MiB";
const RESERVE: &str = "12MiB";
/// The tenant that is always at the quota.
const CHURN: &str = "churn";
const LONGEST: u64 = 512 << 10;
/// The errors of a put whose daemon is killed. Under a supervisor its close gets ESTALE, and the rename of a deferred file ENOENT.
const AT_A_KILL: [i32; 4] = [libc::ENOTCONN, libc::ECONNABORTED, libc::ESTALE, libc::ENOENT];
/// The size of the daemon's cache of writers (`src/fuse/caller.rs`), and some more for the closes that are under way.
const MOST_CACHED_WRITERS: usize = 128 + 16;
/// Requests of one write.
const ROUND_TRIPS: u32 = 8;
/// How often the daemon is looked at.
const SAMPLE: Duration = Duration::from_millis(500);
/// Of one daemon's time, how much it may take to fill the store and its own tables.
const WARM_UP_PERCENT: usize = 25;

/// What the churn has done since somebody counted last.
#[derive(Default)]
struct Churn {
    published: AtomicU64,
    serial: AtomicU64,
    /// How long a write of a value took, its read, and the same write beside the mount with as many turns of another
    /// thread as the daemon has, in microseconds.
    latencies: Mutex<Vec<[u64; 3]>>,
}

/// A value that is known by its number.
fn value(serial: u64) -> Vec<u8> {
    serial.to_le_bytes().repeat(Random(serial).below(LONGEST / 8) as usize + 1)
}

impl Churn {
    /// Writes new keys for ever, every second one by a temporary file, and after each reads one that was written before.
    fn run(&self, storm: &Storm, beside: &Path, mut random: Random) {
        let ((ask, asked), (tell, told)) = (channel(), channel());
        std::thread::spawn(move || asked.into_iter().try_for_each(|()| tell.send(())));
        let path = |serial: u64| storm.mnt.join(CHURN).join(format!("{:02x}/{serial}", serial % 256));
        while !storm.stop.load(Ordering::SeqCst) {
            let _mounted = storm.begin();
            let serial = self.serial.fetch_add(1, Ordering::SeqCst);
            let (bytes, target) = (value(serial), path(serial));
            let temporary = (serial % 2 == 1).then(|| target.with_extension("tmp"));
            let begun = Instant::now();
            let written = fs::create_dir_all(target.parent().expect("it has a directory"))
                // It is there, and the daemon was killed before the stat that follows.
                .or_else(|e| if e.raw_os_error() == Some(libc::EEXIST) { Ok(()) } else { Err(e) })
                .and_then(|()| {
                    File::options().write(true).create_new(true).open(temporary.as_ref().unwrap_or(&target))
                })
                .and_then(|mut file| file.write_all(&bytes).and_then(|()| crate::storm::close(file)))
                .and_then(|()| temporary.map_or(Ok(()), |temporary| fs::rename(temporary, &target)));
            let wrote = begun.elapsed();
            match written {
                Ok(()) => self.published.fetch_add(1, Ordering::SeqCst),
                // The daemon was killed. Nothing else keeps a value of the churn from being written.
                Err(e)
                    if storm.is_restarting.load(Ordering::SeqCst)
                        && AT_A_KILL.contains(&e.raw_os_error().unwrap()) =>
                {
                    continue;
                }
                Err(e) => panic!("{}: {e}", target.display()),
            };
            let other = serial - random.below(200.min(serial + 1));
            let (begun, mut found) = (Instant::now(), Vec::new());
            match File::open(path(other)).and_then(|mut file| file.read_to_end(&mut found)) {
                Ok(_) => assert!(found == value(other), "{} holds another value", path(other).display()),
                Err(_) => continue,
            }
            let read = begun.elapsed();
            let begun = Instant::now();
            fs::write(beside, &bytes).and_then(|()| fs::remove_file(beside)).unwrap();
            for _ in 0..ROUND_TRIPS {
                ask.send(()).and_then(|()| told.recv().map_err(|_| SendError(()))).unwrap();
            }
            let times = [wrote, read, begun.elapsed()].map(|t| t.as_micros() as u64);
            self.latencies.lock().unwrap().push(times);
        }
    }

    /// The medians since the last time.
    fn latencies(&self) -> [u64; 3] {
        let all = std::mem::take(&mut *self.latencies.lock().unwrap());
        [0, 1, 2].map(|n| median(all.iter().map(|times| times[n])))
    }
}

fn median(numbers: impl Iterator<Item = u64>) -> u64 {
    let mut all: Vec<u64> = numbers.collect();
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or(0)
}

/// What a daemon uses at one moment.
const COLUMNS: [&str; 6] = ["resident KiB", "descriptors", "threads", "write us", "read us", "beside it us"];
type Sample = [u64; COLUMNS.len()];

fn sample(m: &Mount, churn: &Churn) -> Sample {
    let [write, read, beside] = churn.latencies();
    [m.process_status("VmRSS:"), descriptors(m).1, m.process_status("Threads:"), write, read, beside]
}

/// The daemon's descriptors: of shards (`TENANT/EPOCH/h/h`), which stay open for a second after their use, and the others.
/// The cache of the last writers' `statm` files is left out, since each command that clears a tenant adds one until it is full.
fn descriptors(m: &Mount) -> (u64, u64) {
    let open = fs::read_dir(format!("/proc/{}/fd", m.pid().as_raw_nonzero())).unwrap();
    let tenants = m.store.join("data/t");
    let is_shard = |path: &PathBuf| path.strip_prefix(&tenants).is_ok_and(|rest| rest.iter().count() == 4);
    let (shards, others): (Vec<_>, Vec<_>) =
        open.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()).partition(is_shard);
    let writers = others.iter().filter(|path| path.ends_with("statm")).count();
    assert!(writers <= MOST_CACHED_WRITERS, "the daemon keeps {writers} files of writers open");
    (shards.len() as u64, (others.len() - writers) as u64)
}

/// Looks at a daemon for a time, and holds what it used at the end against what it used once it was warm. What a program
/// holds for a moment is no growth: of memory, descriptors and threads the least of each third counts.
fn assert_flat(m: &Mount, churn: &Churn, time: Duration) {
    let (begun, mut samples) = (Instant::now(), Vec::new());
    while begun.elapsed() < time {
        std::thread::sleep(SAMPLE);
        samples.push(sample(m, churn));
    }
    let warm = &samples[samples.len() * WARM_UP_PERCENT / 100..];
    let third = warm.len() / 3;
    let thirds = [&warm[..third], &warm[third..2 * third], &warm[2 * third..]];
    let of = |samples: &[Sample], column: usize| {
        let column_of = samples.iter().map(|sample| sample[column]);
        if column < 3 { column_of.min().unwrap_or(0) } else { median(column_of) }
    };
    // How much slower the machine is for everybody by the end.
    let [before, _, after] = thirds.map(|samples| of(samples, COLUMNS.len() - 1).max(1));
    let slower = |us: u64| us * after.max(before) / before;
    let mut grown = Vec::new();
    for (column, name) in COLUMNS.iter().enumerate() {
        let [first, second, last] = thirds.map(|samples| of(samples, column));
        eprintln!("{name:>13}: {first} {second} {last}");
        // Beside the part that it may grow by: what the allocator keeps, a thread of a pool, a moment's wait.
        let most = match column {
            0 => first + first / 10 + 4096,
            1 | 2 => first + 8,
            3 | 4 => slower(first) * 3 + 2000,
            _ => u64::MAX,
        };
        if last > most {
            grown.push(format!("{name} grew from {first} to {last}"));
        }
    }
    assert!(grown.is_empty(), "{grown:?}");
}

/// Holds what is there of the churn against what was written since `before` were there, while nobody writes.
fn count(m: &Mount, churn: &Churn, before: u64) {
    let (published, mut status) = (churn.published.swap(0, Ordering::SeqCst), Value::Null);
    let counts = |status: &Value| (keys_of(status, CHURN), status["evicted_keys"].as_u64().unwrap());
    // The keeper may still be evicting, and counts a key just after it has removed it.
    wait_until(PATIENCE, || {
        status = m.status();
        let (now, evicted) = counts(&status);
        before + published == now + evicted
    });
    let (now, evicted) = counts(&status);
    eprintln!("{CHURN}: {before} keys, {published} more, {evicted} evicted, {now} left; {}", used(&status));
    assert_eq!(before + published, now + evicted, "a key is lost that was not evicted: {status}");
    fencefs(["status".as_ref(), m.mnt.as_os_str(), "--check".as_ref()]).ok();
}

fn keys_of(status: &Value, tenant: &str) -> u64 {
    let tenants = status["tenants"].as_array().unwrap();
    tenants.iter().find(|t| t["name"] == tenant).unwrap()["keys"].as_u64().unwrap()
}

fn used(status: &Value) -> String {
    format!("{} of {} bytes used", status["used_bytes"], status["quota_bytes"])
}

/// What the store counts, by tenant.
fn counted(m: &Mount) -> BTreeMap<String, [u64; 2]> {
    let status = m.status();
    let of = |t: &Value| [t["keys"].as_u64().unwrap(), t["bytes"].as_u64().unwrap()];
    status["tenants"].as_array().unwrap().iter().map(|t| (t["name"].to_string(), of(t))).collect()
}

#[test]
#[ignore = "takes minutes: scripts/soak"]
fn a_long_run_stays_as_it_began() {
    if !can_inspect_daemons() {
        return;
    }
    let minutes = number_from("FENCEFS_TEST_SOAK_MINUTES", 2);
    let seed = seed();
    eprintln!("FENCEFS_TEST_SEED={seed} FENCEFS_TEST_SOAK_MINUTES={minutes}");
    if !can_mount() {
        return;
    }
    let (half, life) = (Duration::from_secs(minutes * 30), Duration::from_secs(minutes.clamp(5, 30)));
    let builder = Builder::new().size(SIZE).longer_by(half * 3);
    let mut m = builder.arg("--fence-wait").arg("50ms").mount();
    m.shell(&format!("mkdir $R/alpha $R/beta $R/gamma $R/{CHURN} $R/{}", jobs::TENANT)).ok();
    Control::open(&m).ask(&format!("quota tenant={} reserve=1MiB", jobs::TENANT));
    for tenant in TENANTS {
        Control::open(&m).ask(&format!("quota tenant={tenant} reserve={RESERVE}"));
    }
    let mut random = Random(seed);
    let (storm, churn) = (Storm::over(&m, false), Arc::new(Churn::default()));
    let mut threads = Vec::new();
    for who in 0..WRITERS {
        let (storm, random) = (Arc::clone(&storm), Random(random.next()));
        threads.push(std::thread::spawn(move || storm.writer(who, random)));
    }
    let (shared, its_own, peer) = (Arc::clone(&storm), Random(random.next()), looker(&m));
    threads.push(std::thread::spawn(move || shared.reader(peer, its_own)));
    let (shared, its_own, mut peer) = (Arc::clone(&storm), Random(random.next()), m.peer());
    peer.run(IOCTL);
    threads.push(std::thread::spawn(move || shared.remover(peer, its_own, Duration::from_secs(4), true)));
    let (shared, its_own, counts) = (Arc::clone(&storm), Random(random.next()), Arc::clone(&churn));
    let beside = m.scratch.join("beside");
    threads.push(std::thread::spawn(move || counts.run(&shared, &beside, its_own)));
    let shared = Arc::clone(&storm);
    threads.push(std::thread::spawn(move || super::visitors::come_and_go(&shared)));
    let shared = Arc::clone(&storm);
    threads.push(std::thread::spawn(move || jobs::exclude_each_other(&shared)));

    let is_full = wait_until(half, || m.status_number("evicted_keys") > 0);
    assert!(is_full, "the churn does not reach the quota: {}", m.status());
    eprintln!("one daemon for {half:?}: at the beginning, in the middle, at the end");
    assert_flat(&m, &churn, half);
    storm.while_paused(|| {
        assert!(wait_until(half, || descriptors(&m).0 == 0), "shards stay open at rest");
    });
    // After each start the daemon's counters begin anew, and what is there is known.
    let restart = |m: &mut Mount, before: Option<u64>| {
        storm.while_paused(|| {
            match before {
                Some(before) => count(m, &churn, before),
                None => churn.published.store(0, Ordering::SeqCst),
            }
            m.remount();
            keys_of(&m.status(), CHURN)
        })
    };
    let (begun, mut lives) = (Instant::now(), 1);
    let mut before = restart(&mut m, Some(0));
    while begun.elapsed() < half {
        std::thread::sleep(life);
        assert!(threads.iter().all(|t| !t.is_finished()), "seed {seed}: a thread found a fault, see above");
        lives += 1;
        before = if lives % 2 == 0 {
            restart(&mut m, Some(before))
        } else {
            storm.kill(&mut m);
            restart(&mut m, None)
        };
    }
    storm.stop.store(true, Ordering::SeqCst);
    let all = wait_until(PATIENCE, || threads.iter().all(std::thread::JoinHandle::is_finished));
    assert!(all, "seed {seed}: an operation hangs");
    let ended: Vec<_> = threads.into_iter().map(std::thread::JoinHandle::join).collect();
    assert!(ended.iter().all(Result::is_ok), "seed {seed}: a thread found a fault, see above");

    calm(&m, &storm);
    let before = counted(&m);
    m.crash();
    assert_eq!(counted(&m), before, "a fresh scan counts something else");
    calm(&m, &storm);
    m.umount();
    let told = fencefs(["fsck".as_ref(), m.store.as_os_str(), "--json".as_ref()]).ok();
    let told: Value = serde_json::from_str(told.lines().last().unwrap()).unwrap();
    let keys: u64 = before.values().map(|[keys, _]| keys).sum();
    eprintln!("{lives} restarts, {keys} keys at the end, fsck: {} records", told["records"]);
    assert_eq!((&told["clean"], &told["errors"]), (&true.into(), &0.into()), "{told}");
}

/// Takes a tenth of the soak's time.
#[test]
#[ignore = "takes minutes: scripts/soak"]
fn many_histories_are_linearizable() {
    if can_mount() {
        super::histories::repeat_for(Duration::from_secs(6 * number_from("FENCEFS_TEST_SOAK_MINUTES", 2)));
    }
}
