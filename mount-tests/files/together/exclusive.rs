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
    crate::harness::each_with(
        |builder| builder.env("FAILPOINTS", "open.unfinished=sleep(2)"),
        |m| {
            let mut rotator = m.peer();
            rotator.run(
                "import itertools; numbers = itertools.count()
def rotate():
    try: os.rename(M + '/log', f'{M}/old{next(numbers)}'); os.close(os.open(M + '/log', os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    except (FileNotFoundError, FileExistsError): pass",
            );
            let appends = "fd = os.open(M + '/log', os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.write(fd, b'x'); os.close(fd)";
            beside(m, (250, &[appends; 4]), &mut rotator, "rotate()");
            assert_eq!(rotator.int("sum(len(read(f'{M}/{name}')) for name in os.listdir(M))"), 1000);
        },
    );
}
