//! The tables that people read, and their cells.

use std::ops::Range;

use crate::control::status::Status;
use crate::os::Timespec;
use crate::printable::escape_and_join_lines;

/// Lays rows out in columns that are two blanks apart. The columns in `figures` are aligned to the right. No line is padded at
/// its end.
pub(in crate::cli) fn align_columns<const N: usize>(rows: &[[String; N]], figures: Range<usize>) -> String {
    let widths: [usize; N] =
        std::array::from_fn(|n| rows.iter().map(|row| row[n].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let last = row.iter().rposition(|cell| !cell.is_empty()).unwrap_or(0);
        let padded = |n: usize| match (&row[n], widths[n]) {
            (cell, width) if figures.contains(&n) => format!("{cell:>width$}"),
            (cell, width) if n < last => format!("{cell:width$}"),
            (cell, _) => cell.clone(),
        };
        (0..=last).map(padded).collect::<Vec<_>>().join("  ") + "\n"
    };
    rows.iter().map(line).collect()
}

/// Turns an optional text from the daemon into one printable line.
pub(in crate::cli) fn printable_line(text: &Option<String>) -> Option<String> {
    text.as_deref().map(escape_and_join_lines)
}

/// A cell, or a dash where there is no value.
pub(in crate::cli) fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

/// A count with its noun in the singular or plural, as in `1 key` and `2 keys`.
pub(in crate::cli) fn count_with_noun(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// How long ago a moment was, in words.
pub(in crate::cli) fn format_time_ago(moment_ms: u64, now_ms: u64) -> String {
    let seconds = now_ms.saturating_sub(moment_ms) / 1000;
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// The period that the counts of a status cover, such as `in the last 3 h`. A daemon of 0.8.0 counts from its start.
pub(in crate::cli) fn counted_period(status: &Status) -> String {
    let length = status.counts_since_ms.map(|since| format_time_ago(since, now_ms()));
    length.map_or("in this daemon".to_owned(), |length| format!("in the last {length}"))
}

pub(in crate::cli) fn now_ms() -> u64 {
    Timespec::now().millis()
}

/// The hits as a percentage of all uses, rounded down. `None` without a use.
pub(in crate::cli) fn hit_percent(hits: u64, other_uses: u64) -> Option<u128> {
    (u128::from(hits) * 100).checked_div(u128::from(hits) + u128::from(other_uses))
}

/// A tenant's hits as a share of its hits and puts, such as `75 %`. `None` if it has had neither.
pub(in crate::cli) fn format_tenant_hit_percent(status: &Status, tenant: &str) -> Option<String> {
    let served = status.served.as_ref()?.tenants.get(tenant)?;
    hit_percent(served.hits, served.puts).map(|percent| format!("{percent} %"))
}
