//! Tests that usage drops when blocks allocated beyond a file's end are freed. XFS frees such blocks on its own; the
//! tests simulate that with a truncation.

use super::*;

#[test]
fn blocks_beyond_the_end_are_counted_until_they_are_freed() {
    for restarts in [false, true] {
        let mut bench = Bench::new(StoreSettings::default());
        let mut staged = stage(&bench, default_dir(&bench), b"k", &[7; 8192]).unwrap();
        let file = Arc::clone(staged.file());
        os::fallocate(&*file, libc::FALLOC_FL_KEEP_SIZE, 0, 1 << 20).unwrap();
        bench.publish(&mut staged, false).unwrap();
        drop(staged);
        if restarts {
            bench.reopen();
        }
        bench.capacity().recount_waiting();
        assert!(bench.usage(None).0 >= 1 << 20);
        os::truncate(&*file, 8192).unwrap();
        bench.capacity().recount_waiting();
        assert_eq!(bench.usage(None).0, 8192);
        assert_eq!(bench.index.lock().recounts.next(), None);
    }
}

#[test]
fn a_check_finds_what_differs_from_the_disk() {
    let bench = Bench::new(StoreSettings::default());
    let dir = bench.make_dir(default_dir(&bench), b"d", OWNER).unwrap();
    put_in(&bench, dir, b"k", b"value").unwrap();
    put(&bench, b"grown", b"value").unwrap();
    assert_eq!(bench.check_against_disk().unwrap(), [""; 0]);
    std::fs::write(bench.record(b"grown"), [7; 8192]).unwrap();
    std::fs::remove_file(bench.record(b"d/k")).unwrap();
    let differs = "1 records of tenant default occupy 8192 bytes on the disk, and 4096 were counted; the count is corrected";
    let missing = "1 records of tenant default are counted, and missing from the disk";
    assert_eq!(bench.check_against_disk().unwrap(), [differs, missing]);
    assert_eq!(bench.check_against_disk().unwrap(), [missing]);
}
