//! Tests of the empty staging files that are created in advance, so that creating a temporary file is faster.

use super::*;

#[test]
fn one_ready_file_is_made_for_each_create() {
    let bench = Bench::new(StoreSettings::default());
    // Pause the background thread, which would delete the precreated files once they stay unused.
    let _keeper = bench.keeper.keeper_rounds.lock();
    let create = |name: &[u8]| bench.writer.stage_temporary(default_dir(&bench), name, owner()).unwrap();
    let files_after_three_requests = || {
        (0..3).for_each(|_| bench.disk.precreate_staging_file());
        names_in(&bench.root().join(layout::DATA).join(layout::STAGING)).len()
    };
    assert_eq!(files_after_three_requests(), 0);
    let _first = create(b"a.tmp");
    assert_eq!(files_after_three_requests(), 1 + 1);
    let _more = [create(b"b.tmp"), create(b"c.tmp")];
    assert_eq!(files_after_three_requests(), 3 + 2);
}
