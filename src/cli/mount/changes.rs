//! What a reload changes, as lines for people: options, and the settings of declared tenants.

use std::path::Path;

use super::options::table::{self, Reload};
use crate::config::{TenantsFile, format_size};
use crate::store::namespace::declared::TenantSettings;

/// One line for each option that differs and has an effect on a running mount.
pub(super) fn of_options(old: &[String], new: &[String]) -> Vec<String> {
    let only_in = |one: &[String], other: &[String]| -> Vec<String> {
        one.iter()
            .filter(|word| !other.contains(word) && !matches!(table::of_word(word).reload, Reload::Ignored))
            .cloned()
            .collect()
    };
    let (mut added, mut lines) = (only_in(new, old), Vec::new());
    for removed in only_in(old, new) {
        let same_name = added.iter().position(|word| word.split('=').next() == removed.split('=').next());
        lines.push(match same_name {
            Some(at) => format!("changed {removed} to {}", added.remove(at)),
            None => format!("removed {removed}"),
        });
    }
    lines.extend(added.iter().map(|word| format!("added {word}")));
    lines
}

/// One line for each tenant that applying `file` to `store` would create or change.
pub(super) fn of_tenants(file: &TenantsFile, store: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for declared in &file.tenants {
        let (tenant, stored) = (&declared.tenant, TenantSettings::stored(store, &declared.tenant).ok());
        let old = stored.unwrap_or_default();
        let pairs = shown(old).into_iter().zip(shown(old.with(&declared.settings)));
        let differences = pairs.filter(|(old, new)| old != new).map(|((name, old), (_, new))| match stored {
            Some(_) => format!(", {name} from {old} to {new}"),
            None => format!(", {name} {new}"),
        });
        match (stored, differences.collect::<String>()) {
            (None, settings) => lines.push(format!("created tenant {tenant}{settings}")),
            (Some(_), differences) if differences.is_empty() => {}
            (Some(_), differences) => lines.push(format!("changed tenant {tenant}{differences}")),
        }
    }
    lines
}

/// A tenant's settings under their names in the file.
fn shown(settings: TenantSettings) -> [(&'static str, String); 7] {
    let TenantSettings { uid, gid, mode, limits, keeps_directories } = settings;
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
    [
        ("owner", format!("{uid}:{gid}")),
        ("mode", format!("{mode:04o}")),
        ("quota", or_none(limits.quota_bytes.map(exact_size))),
        ("reserve", or_none(limits.reserve_bytes.map(exact_size))),
        ("ttl", or_none(limits.ttl_seconds.map(|seconds| format!("{seconds}s")))),
        ("evict", limits.evict.as_str().to_owned()),
        ("keep_directories", keeps_directories.to_string()),
    ]
}

/// Adds the bytes to a rounded size, so that a small change shows.
fn exact_size(bytes: u64) -> String {
    match format_size(bytes) {
        text if crate::config::parse_size(&text).is_ok_and(|parsed| parsed == bytes) => text,
        text => format!("{text} ({bytes} bytes)"),
    }
}
