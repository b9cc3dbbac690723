//! Files that are made with O_EXCL, beside others who open them by name.

use super::replaced::{UNLINKS, beside};
use crate::harness::each;

/// Everybody sees such a file while it is empty. The open that follows may come when it is written, closed or unlinked.
#[test]
fn who_has_seen_an_exclusive_file_reads_all_of_it_or_nothing() {
    each(|m| {
        let mut reader = m.peer();
        reader.run(
            "def look():
    try: assert (value := read(M + '/k')) in (b'headtail', b'other'), value
    except FileNotFoundError: pass",
        );
        let creates = format!(
            "
 try: fd = os.open(M + '/k', os.O_WRONLY | os.O_CREAT | os.O_EXCL); os.write(fd, b'head'); os.write(fd, b'tail'); os.close(fd)
 except FileExistsError: pass
 {UNLINKS}"
        );
        let overwrites = format!("\n write(M + '/k', b'other')\n {UNLINKS}");
        beside(m, (450, &[&creates, &creates, &creates, &overwrites]), &mut reader, "look()");
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn an_append_joins_an_exclusive_file_that_is_closed_while_it_is_opened() {
    use crate::barrier::{Barrier, wait_until_stuck};

    crate::harness::each_with(
        |builder| builder.barriers().arg("--event-loops=4"),
        |m| {
            let [mut creator, mut appender] = [m.peer(), m.peer()];
            for meanwhile in ["os.close(fd)", "os.close(fd); os.rename(M + '/log', M + '/old')"] {
                creator.run("fd = os.open(M + '/log', os.O_WRONLY | os.O_CREAT | os.O_EXCL)");
                let opening = Barrier::at(m, "open.unfinished");
                appender.begin("fd = os.open(M + '/log', os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.write(fd, b'x'); os.close(fd)");
                let held = opening.hold_first();
                creator.begin(meanwhile);
                wait_until_stuck(m, &creator);
                drop(held);
                for answer in [creator.finish(), appender.finish()] {
                    assert!(answer.get("ok").is_some(), "{meanwhile}: {answer}");
                }
                assert_eq!(m.shell("cat $M/*; rm $M/*").ok(), "x", "{meanwhile}");
            }
        },
    );
}
