//! A tenant's refused puts in words, for `status` and `doctor`.

use super::table::{count_with_noun, format_time_ago};
use crate::control::status::TenantEntry;

/// Each cause of the status, with what it means and what cures it.
const CAUSES: [(&str, &str, &str); 6] = [
    (
        "tenant_quota",
        "the tenant's own quota",
        "raise its quota, in the tenants file or with fencefs quota, well above its largest value, or unpin or close some of its files",
    ),
    (
        "reserves",
        "other tenants' reserves",
        "raise --size, or lower a reserve or the quota of a tenant that never evicts; fencefs status lists them",
    ),
    ("pins", "pinned values", "raise --size, or unpin some: fencefs pin --list finds them"),
    (
        "quota",
        "the store's quota",
        "raise --size or --max-keys, or close files that are being written or were deleted",
    ),
    ("disk", "a full drive", "delete other files on the drive, or lower --min-free"),
    ("stand_in", "the stand-in", "wait until the store serves again"),
];

/// The meaning and the cure of a cause. One of a later release stands for itself.
pub(in crate::cli) fn explain(cause: &str) -> (&str, &'static str) {
    let known = CAUSES.iter().find(|(word, ..)| *word == cause);
    known.map_or((cause, "see fencefs status"), |(_, meaning, cure)| (meaning, cure))
}

/// Such as `3 puts refused, the last 5 s ago: 2 for pinned values, 1 for a full drive`. `None` if none was refused.
pub(in crate::cli) fn describe(tenant: &TenantEntry, now_ms: u64) -> Option<String> {
    let ago = format_time_ago(tenant.last_refusal_ms?, now_ms);
    let causes = tenant.refused_puts.iter().filter(|(_, n)| **n > 0);
    let causes: Vec<_> = causes.map(|(cause, n)| format!("{n} for {}", explain(cause).0)).collect();
    let all = count_with_noun(tenant.refused_puts.values().copied().fold(0, u64::saturating_add), "put");
    Some(format!("{all} refused, the last {ago} ago: {}", causes.join(", ")))
}
