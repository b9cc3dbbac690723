//! Tests of a store's record of applied removals, and of the registration tokens that expose a copy of a store.

use super::*;
use crate::config::limits;
use crate::error::assert_refused;
use crate::key::Epoch;

/// A store with a file of its own, which registers with a ledger in another file.
struct Disk {
    _dir: TempDir,
    path: PathBuf,
    identity: Uuid,
}

impl Disk {
    fn new() -> Disk {
        let dir = tempfile::tempdir().unwrap();
        let identity = Uuid::new_v4();
        let path = dir.path().join("ledger.redb");
        found(&path, identity);
        Disk { _dir: dir, path, identity }
    }

    fn start(&self) -> StorageFile {
        StorageFile::open(open(&self.path, self.identity).unwrap()).unwrap()
    }

    fn copy(&self) -> Disk {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger.redb");
        std::fs::copy(&self.path, &path).unwrap();
        Disk { _dir: dir, path, identity: self.identity }
    }
}

#[test]
fn markers_are_durable_and_never_go_back() {
    let disk = Disk::new();
    let a = tenant("a");
    let b = tenant("b");
    let name = |scope: &Scope| scope.tenant().unwrap().clone();
    {
        let file = disk.start();
        assert_eq!(*file.applied(), Applied::default());
        file.mark(&a, Generation(3), 0).unwrap();
        file.mark(&Scope::Global, Generation(5), 0).unwrap();
        file.mark(&b, Generation(7), 0).unwrap();
        file.mark(&b, Generation(6), 0).unwrap();
    }
    let file = disk.start();
    assert_eq!(file.identity(), disk.identity);
    assert_eq!(file.applied().global, Generation(5));
    assert_eq!(file.applied().of(&a), Generation(3));
    assert_eq!(file.applied().of(&b), Generation(7));
    assert_eq!((file.epoch_of(&name(&a)), file.epoch_of(&name(&b))), (Epoch(5), Epoch(7)));
    assert!(file.covers(&a, Generation(5)) && !file.covers(&a, Generation(6)));
    assert!(file.covers(&Scope::Global, Generation(5)) && !file.covers(&Scope::Global, Generation(6)));
}

#[test]
fn tokens_roll_at_every_start() {
    let bench = Bench::new();
    let disk = Disk::new();
    let ledger = bench.ledger();
    let mut seen = Vec::new();
    for _ in 0..3 {
        let file = disk.start();
        file.register_with(&ledger).unwrap();
        assert_eq!(file.known_tokens().len(), 1);
        assert!(!seen.contains(&file.known_tokens()[0]));
        seen.extend(file.known_tokens());
        file.register_with(&ledger).unwrap();
        assert!(!seen.contains(&file.known_tokens()[0]), "also within one start");
        seen.extend(file.known_tokens());
    }
}

#[test]
fn a_copied_disk_is_found_out() {
    let bench = Bench::new();
    let disk = Disk::new();
    let ledger = bench.ledger();
    disk.start().register_with(&ledger).unwrap();
    let copy = disk.copy();
    disk.start().register_with(&ledger).unwrap();
    assert_eq!(kind(copy.start().register_with(&ledger)), Kind::Stale);
    disk.start().register_with(&ledger).unwrap();
    // If the copy registers first, it counts as the store, and the original is refused.
    let copy = disk.copy();
    copy.start().register_with(&ledger).unwrap();
    assert_eq!(kind(disk.start().register_with(&ledger)), Kind::Stale);
    copy.start().register_with(&ledger).unwrap();
}

#[test]
fn a_lost_answer_locks_no_storage_out() {
    let bench = Bench::new();
    let disk = Disk::new();
    let ledger = bench.ledger();
    for happened in [true, false, true, true, false, false] {
        let file = disk.start();
        let next = file.prepare().unwrap();
        if happened {
            ledger.register(file.identity(), &file.known_tokens(), next).unwrap();
        }
    }
    let copy = disk.copy();
    let file = disk.start();
    assert!(file.known_tokens().len() > 1);
    file.register_with(&ledger).unwrap();
    assert_eq!(file.known_tokens().len(), 1);
    assert_eq!(kind(copy.start().register_with(&ledger)), Kind::Stale);
}

#[test]
fn tokens_without_an_answer_are_bounded() {
    let disk = Disk::new();
    for _ in 0..limits::OPEN_TOKENS + 2 {
        let file = disk.start();
        let next = file.prepare().unwrap();
        assert_eq!(file.prepare().unwrap(), next, "one start offers one token until it has an answer");
    }
    assert_eq!(disk.start().known_tokens().len(), limits::OPEN_TOKENS);
}

/// A write to a file that has lost its name is lost at the next start, and another file of that name may be an older copy.
/// So writes fail in both cases. They work again once the original file is moved back.
#[test]
fn a_file_that_was_taken_away_takes_no_more_records() {
    for copied in [false, true] {
        let bench = Bench::new();
        let ledger = bench.ledger();
        ledger.register(bench.storage, &[], Uuid::new_v4()).unwrap();
        ledger.submit(&tenant("a"), Mode::Physical, Some("kept")).unwrap();
        let file = StorageFile::open(bench.database()).unwrap();
        let path = bench.path();
        let aside = bench.dir.path().join("aside");
        std::fs::rename(&path, &aside).unwrap();
        if copied {
            std::fs::copy(&aside, &path).unwrap();
        }
        let refusals = [
            ledger.submit(&tenant("b"), Mode::Physical, None).map(drop),
            // A repeated id must fail too, since success would promise that the request is recorded.
            ledger.submit(&tenant("a"), Mode::Physical, Some("kept")).map(drop),
            file.mark(&tenant("a"), Generation(1), 0),
            ledger.ack(bench.storage, &tenant("a"), Generation(1)),
        ];
        for refused in refusals {
            let e = refused.unwrap_err();
            assert_eq!(e.kind(), Kind::Corrupt, "{e}");
            let said = e.to_string();
            assert!(said.contains(path.to_str().unwrap()) && said.contains("taken away"), "{said}");
        }
        assert!(!file.covers(&tenant("a"), Generation(1)));
        if copied {
            let untouched = std::fs::read(&path).unwrap();
            assert_refused(ledger.submit(&tenant("b"), Mode::Physical, None), "taken away");
            assert_eq!(std::fs::read(&path).unwrap(), untouched, "the copy was written to");
        }
        std::fs::rename(&aside, &path).unwrap();
        assert_eq!(generation_of(ledger.submit(&tenant("b"), Mode::Physical, None)), Generation(2));
        file.mark(&tenant("a"), Generation(1), 0).unwrap();
        ledger.ack(bench.storage, &tenant("a"), Generation(1)).unwrap();
    }
}

/// When the file is reopened after a disk error, another file at its path is refused.
#[test]
fn a_file_is_not_exchanged_by_an_error_of_the_disk() {
    let bench = Bench::new();
    let ledger = bench.ledger();
    ledger.register(bench.storage, &[], Uuid::new_v4()).unwrap();
    let path = bench.path();
    let aside = bench.dir.path().join("aside");
    std::fs::copy(&path, &aside).unwrap();
    bench.database().faults.plan(0, 1, libc::EIO);
    ledger.submit(&tenant("a"), Mode::Physical, None).unwrap_err();
    std::fs::rename(&aside, &path).unwrap();
    let e = ledger.poll(bench.storage).unwrap_err();
    assert!(e.to_string().contains("taken away"), "{e}");
}

/// The file is renamed during a commit. The commit may have taken effect, but must be reported as failed.
#[cfg(feature = "failpoints")]
#[test]
fn a_file_that_goes_during_a_commit_makes_no_answer() {
    let _scenario = fail::FailScenario::setup();
    let bench = Bench::new();
    let ledger = bench.ledger();
    ledger.register(bench.storage, &[], Uuid::new_v4()).unwrap();
    let path = bench.path();
    let aside = bench.dir.path().join("aside");
    let from = path.clone();
    let to = aside.clone();
    fail::cfg_callback("ledger.submit", move || std::fs::rename(&from, &to).unwrap()).unwrap();
    let e = ledger.submit(&tenant("a"), Mode::Physical, Some("r")).unwrap_err();
    assert!(e.to_string().contains("taken away"), "{e}");
    fail::remove("ledger.submit");
    std::fs::rename(&aside, &path).unwrap();
    let again = ledger.submit(&tenant("a"), Mode::Physical, Some("r")).unwrap();
    assert_eq!((again.fresh, again.request.generation), (false, Generation(1)));
}
