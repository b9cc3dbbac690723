//! How the settings of declared tenants differ, as lines for people.

use std::path::Path;

use crate::config::{TenantDeclaration, TenantsFile, format_size};
use crate::store::names::tenants::declared::TenantSettings;

/// The stored settings of each tenant of the file, in its order. A tenant that does not exist has `None`.
pub(in crate::cli) fn stored_settings(file: &TenantsFile, store: &Path) -> Vec<Option<TenantSettings>> {
    file.tenants
        .iter()
        .map(|declared| TenantSettings::read_from_store(store, &declared.tenant).ok())
        .collect()
}

/// The settings that applying a declaration would give a tenant, if they differ from the `stored` ones.
pub(in crate::cli) fn declared_settings_if_different(
    declared: &TenantDeclaration,
    stored: Option<TenantSettings>,
) -> Option<TenantSettings> {
    Some(stored.unwrap_or_default().overridden_by(&declared.settings))
        .filter(|wanted| stored != Some(*wanted))
}

/// Names each setting that differs from `old`, or else from the default, as in `quota from 1 GiB to 2 GiB`.
pub(in crate::cli) fn differences(old: Option<TenantSettings>, new: TenantSettings) -> Vec<String> {
    let pairs = named_settings(old.unwrap_or_default()).into_iter().zip(named_settings(new));
    let difference = |((name, from), (_, to))| match old {
        Some(_) => format!("{name} from {from} to {to}"),
        None => format!("{name} {to}"),
    };
    pairs.filter(|(from, to)| from != to).map(difference).collect()
}

/// A tenant's settings under their names in the file.
fn named_settings(settings: TenantSettings) -> [(&'static str, String); 8] {
    let TenantSettings { uid, gid, mode, limits, keeps_directories, writes } = settings;
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
    [
        ("owner", format!("{uid}:{gid}")),
        ("mode", format!("{mode:04o}")),
        ("quota", or_none(limits.quota_bytes.map(format_size_with_exact_bytes))),
        ("reserve", or_none(limits.reserve_bytes.map(format_size_with_exact_bytes))),
        ("ttl", or_none(limits.ttl_seconds.map(|seconds| format!("{seconds}s")))),
        ("evict", limits.evict.as_str().to_owned()),
        ("writes", writes.as_str().to_owned()),
        ("keep_directories", keeps_directories.to_string()),
    ]
}

/// Formats a size, and adds its exact bytes if the text is rounded, so that a small change shows.
fn format_size_with_exact_bytes(bytes: u64) -> String {
    match format_size(bytes) {
        text if crate::config::parse_size(&text).is_ok_and(|parsed| parsed == bytes) => text,
        text => format!("{text} ({bytes} bytes)"),
    }
}
