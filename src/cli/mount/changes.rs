//! What a reload changes, as lines for people: options, and the settings of declared tenants.

use super::options::table::{self, OptionReloadRule};
use crate::cli::shared::tenant_changes::differences;
use crate::config::{TenantDeclaration, TenantsFile};
use crate::store::names::tenants::declared::TenantSettings;

/// One line for each option that differs and has an effect on a running mount.
pub(super) fn describe_option_changes(old: &[String], new: &[String]) -> Vec<String> {
    let only_in = |one: &[String], other: &[String]| -> Vec<String> {
        one.iter()
            .filter(|word| {
                !other.contains(word)
                    && !matches!(table::properties_of_argument(word).reload, OptionReloadRule::Ignored)
            })
            .cloned()
            .collect()
    };
    let mut added = only_in(new, old);
    let mut lines = Vec::new();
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

/// One line for each tenant of the file that was created or changed, from their settings before and after.
pub(super) fn describe_tenant_changes(
    file: &TenantsFile,
    before: &[Option<TenantSettings>],
    after: &[Option<TenantSettings>],
) -> Vec<String> {
    let tenants = file.tenants.iter().zip(before).zip(after).filter(|((_, old), new)| old != new);
    let line = |((declared, old), new): ((&TenantDeclaration, &Option<_>), &Option<_>)| {
        let what =
            format!("{} tenant {}", if old.is_some() { "changed" } else { "created" }, declared.tenant);
        Some([vec![what], differences(*old, (*new)?)].concat().join(", "))
    };
    tenants.filter_map(line).collect()
}
