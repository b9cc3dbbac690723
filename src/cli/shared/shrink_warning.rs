//! The warning before a quota evicts most of what is stored.
//!
//! # Mounting with a smaller quota (docs/reference/cli.md)
//!
//! If `--size` would evict more than half of the data, `fencefs mount` on a terminal warns and waits 5 s for Ctrl-C.
//! Without a terminal, or for a new mount after an unclean stop, only the log warns.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use crate::cli::print_to_stderr;
use crate::config::format_size;
use crate::format::checkpoint::{Reader, SHARD_COUNT_MEANING_REMOVED};
use crate::format::layout;
use crate::os::Dir;
use crate::os::OpenFor;

/// How long a person at a terminal has to press Ctrl-C.
const CTRL_C_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Warns if a quota would evict more than half of what is used. On a terminal it then pauses, to allow Ctrl-C.
pub(in crate::cli) fn warn_of_large_eviction(used_bytes: u64, quota_bytes: u64) {
    let Some(warning) = eviction_warning(used_bytes, quota_bytes) else { return };
    if std::io::stderr().is_terminal() {
        print_to_stderr(&format!(
            "{warning}, in {} seconds (press Ctrl-C to cancel)",
            CTRL_C_GRACE_PERIOD.as_secs()
        ));
        std::thread::sleep(CTRL_C_GRACE_PERIOD);
    } else {
        print_to_stderr(&warning);
    }
}

/// Warns before a mount, on a terminal only, if the quota would evict most of the store. That needs the store's size, which
/// only a clean stop records. In every case the daemon logs a warning when it begins to evict.
pub(in crate::cli) fn warn_before_mount(store: &Path, quota_bytes: u64) {
    if std::io::stderr().is_terminal()
        && let Some(used_bytes) = used_bytes_at_last_clean_stop(store)
    {
        warn_of_large_eviction(used_bytes, quota_bytes);
    }
}

fn used_bytes_at_last_clean_stop(store: &Path) -> Option<u64> {
    let file = Dir::open_root(store).ok()?.open_file(layout::CHECKPOINT, OpenFor::Read).ok()??;
    let tenants = Reader::new(file).ok()?.preface.tenants;
    let kept = tenants.iter().filter(|tenant| tenant.shards != SHARD_COUNT_MEANING_REMOVED);
    Some(kept.map(|tenant| tenant.bytes).fold(0, u64::saturating_add))
}

/// A sentence on how much a quota would evict, if that is more than half of the used bytes.
fn eviction_warning(used_bytes: u64, quota_bytes: u64) -> Option<String> {
    let lost = used_bytes.saturating_sub(quota_bytes);
    let [quota, evicted, used] = [quota_bytes, lost, used_bytes].map(format_size);
    (lost > used_bytes / 2).then(|| format!("a quota of {quota} evicts {evicted} of {used}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_says_what_it_deletes_if_that_is_most() {
        assert_eq!(
            eviction_warning(100 << 30, 10 << 30).unwrap(),
            "a quota of 10 GiB evicts 90 GiB of 100 GiB"
        );
        assert!(
            eviction_warning(100 << 30, 50 << 30).is_none()
                && eviction_warning(0, 1).is_none()
                && eviction_warning(1, 2).is_none()
        );
    }
}
