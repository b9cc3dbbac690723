//! A get skips the record attribute of an unchanged record, and still serves a record only for its own key.

use super::engine;
use crate::harness::{Mount, each};

fn swap_records(m: &Mount, a: &std::path::Path, b: &std::path::Path) {
    m.shell(&format!("mv {a:?} $W/record; mv {b:?} {a:?}; mv $W/record {b:?}")).ok();
}

#[test]
fn a_record_that_was_changed_or_swapped_is_a_miss_also_across_a_clean_stop() {
    each(|m| {
        for (round, is_stopped) in [false, true].into_iter().enumerate() {
            let mut a = engine(m);
            let names = [0, 1, 2, 3].map(|n| a.text(&format!("os.path.basename(flat({}))", 10 * round + n)));
            a.run(&format!("names = {names:?}\nfor name in names: put_renamed(M + '/' + name, name.encode()); read(M + '/' + name)"));
            let records = names.each_ref().map(|name| m.record_of(name));
            if is_stopped {
                m.umount();
            }
            swap_records(m, &records[0], &records[1]);
            m.shell(&format!("truncate -s -1 {:?}", records[2])).ok();
            if is_stopped {
                m.mount();
            }
            assert_eq!(a.text("str([get(M + '/' + name) for name in names])"), "[False, False, False, True]");
        }
    });
}
