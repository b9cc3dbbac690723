//! Tests that usage drops when blocks allocated beyond a file's end are freed. XFS frees such blocks on its own; the
//! tests simulate that with a truncation.

use super::*;
use crate::store::Writer;

#[test]
fn blocks_beyond_the_end_are_counted_until_they_are_freed() {
    for restarts in [false, true] {
        let mut bench = Bench::new(StoreSettings::default());
        let mut staged = stage(&bench, default_dir(&bench), b"k", &[7; 8192]).unwrap();
        let file = Arc::clone(staged.file());
        os::fallocate(&*file, libc::FALLOC_FL_KEEP_SIZE, 0, 1 << 20).unwrap();
        bench.writer.publish(&mut staged, Writer::Closed).unwrap();
        drop(staged);
        if restarts {
            bench.reopen();
        }
        bench.meter.remeasure_all_scheduled_value_sizes();
        assert!(bench.quotas.usage(None).0 >= 1 << 20);
        os::truncate(&*file, 8192).unwrap();
        bench.meter.remeasure_all_scheduled_value_sizes();
        assert_eq!(bench.quotas.usage(None).0, 8192);
        assert_eq!(bench.index.lock().recounts.next_due_time(), None);
    }
}

#[test]
fn a_check_finds_what_differs_from_the_disk() {
    let bench = Bench::new(StoreSettings::default());
    let dir = bench.namespace.make_dir(default_dir(&bench), b"d", owner()).unwrap();
    put_in(&bench, dir, b"k", b"value").unwrap();
    put(&bench, b"grown", b"value").unwrap();
    assert_eq!(bench.reporter.check_against_disk().unwrap(), [""; 0]);
    std::fs::write(bench.record(b"grown"), [7; 8192]).unwrap();
    std::fs::remove_file(bench.record(b"d/k")).unwrap();
    let differs = "1 records of tenant default occupy 8192 bytes on the disk, and 4096 were counted; the count is corrected";
    let missing = "1 records of tenant default are counted, and missing from the disk";
    assert_eq!(bench.reporter.check_against_disk().unwrap(), [differs, missing]);
    assert_eq!(bench.reporter.check_against_disk().unwrap(), [missing]);
}

/// For some lengths of the key, only the checksum pushes the record's attribute out of the inode and into a block.
#[test]
fn the_block_of_a_dropped_checksum_is_not_counted_during_an_edit() {
    let bench =
        Bench::new(StoreSettings { checksum: crate::config::Checksum::On, ..StoreSettings::default() });
    let never_evicts = |limits: &mut crate::store::names::tenants::tenant_limits::TenantLimits| {
        (limits.quota_bytes, limits.evict) = (Some(1 << 20), crate::config::TenantEviction::Never)
    };
    bench.tenants.change_tenant_limits(&Tenant::default_tenant(), never_evicts).unwrap();
    for length in (1..80).step_by(4) {
        let id = put(&bench, &vec![b'k'; length], b"value").unwrap();
        let promised = bench.index.lock().usage_against_store_quota();
        let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
        assert_eq!(
            bench.index.lock().usage_against_store_quota(),
            promised,
            "the close needs the block again"
        );
        let on_disk = os::stat(&*file).unwrap().allocated_bytes();
        assert_eq!(bench.index.lock().counted_bytes(id), on_disk, "a key of {length} bytes");
        bench.editor.end_edit(id, &file).unwrap();
    }
    bench.sound();
}

#[cfg(feature = "failpoints")]
#[test]
fn a_change_that_an_error_has_hidden_is_counted_later() {
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"k", &[7; 8192]).unwrap();
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    os::truncate(&*file, 4096).unwrap();
    crate::step::at_calls(Some(Box::new(|_| Some(libc::EIO))));
    assert_eq!(bench.editor.end_edit(id, &file).unwrap_err().errno(), libc::EIO);
    crate::step::at_calls(None);
    bench.meter.remeasure_all_scheduled_value_sizes();
    assert_eq!(bench.quotas.usage(None).0, 4096);
}
