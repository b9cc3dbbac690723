//! Tests of what a staged value remembers of its failed calls, and what follows for its close.

use super::removal::of_tenant;
use super::*;
use crate::error::Error;
use crate::store::Writer;

#[test]
fn only_a_refusal_of_space_is_remembered_and_it_loses_no_data() {
    let bench = Bench::new(StoreSettings::default());
    let refusals = [(Kind::Io(libc::EOPNOTSUPP), false), (Kind::NoSpace, true), (Kind::TenantQuota, true)];
    for (kind, is_remembered) in refusals {
        let mut staged = stage(&bench, default_dir(&bench), b"k", b"value").unwrap();
        staged.state.note_growth_refused(&Error::new(kind, "refused"));
        assert_eq!(staged.has_missed_anything(), is_remembered, "{kind:?}");
        bench.writer.publish(&mut staged, Writer::Closed).unwrap();
    }
}

/// A publication that will fail must not be put off until after the close, since only the close can report its error.
#[test]
fn a_publication_that_must_fail_is_not_deferred() {
    let bench = Bench::new(StoreSettings::default());
    let [mut whole, mut torn, mut removed] = [b"a.tmp", b"b.tmp", b"c.tmp"]
        .map(|name| stage(&bench, default_dir(&bench), name, b"value").unwrap());
    let attr = os::stat(&**whole.file()).unwrap();
    bench.quotas.sample_disk(0).unwrap();
    assert!(bench.writer.reserve_for_deferred_publication(&mut whole, &attr).unwrap());
    torn.doom(&Error::new(Kind::NoSpace, "a write failed"));
    assert!(!bench.writer.reserve_for_deferred_publication(&mut torn, &attr).unwrap());
    bench.remover.accept_removal(&of_tenant("default", 1));
    assert!(!bench.writer.reserve_for_deferred_publication(&mut removed, &attr).unwrap());
}
