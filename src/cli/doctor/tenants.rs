//! Checks of the tenants file, and of how the tenants differ from it.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::live::LiveMount;
use super::node::is_kubernetes_volume;
use super::report::{Finding, ok, problem_finding, warning};
use crate::cli::shared::holders::join_first_names_and_count_rest;
use crate::cli::shared::table::count_with_noun;
use crate::cli::shared::tenant_changes;
use crate::config::{TenantDeclaration, TenantsFile};
use crate::store::tenants::declared::check_tenants_file_for_empty_store;

/// The most tenants that get a warning because they differ from the tenants file.
const MAX_TENANTS_NAMED: usize = 10;

/// Checks the file of `--tenants` as it is now, and as the daemon sees it, which may run in a container.
/// `private` has the directory and the name of each tenant that is closed to other users.
pub(super) fn check_tenants_file(live: &LiveMount, daemon: u32, private: &[(PathBuf, &str)]) -> Vec<Finding> {
    if live.mount_option("--tenants").is_none() {
        return Vec::from_iter(check_undeclared_private_modes(live, private, &[]));
    }
    // Another user's daemon must not choose the file that root reads.
    let name = live.mount_option("--tenants").filter(|_| crate::os::process::is_of_root(daemon));
    let Some((name, root)) = name.zip(root_dir_of_process(daemon)) else { return Vec::new() };
    let seen = |path: &Path| PathBuf::from_iter([&root, path.strip_prefix("/").unwrap_or(path)]);
    let read = TenantsFile::read(&seen(name.as_ref()));
    let file = match read.and_then(|file| check_tenants_file_for_empty_store(&file, u64::MAX).map(|()| file))
    {
        Ok(file) => file,
        Err(e) => {
            return vec![problem_finding(e.to_string(), "mend the file, or the next start or reload fails")];
        }
    };
    let stored = tenant_changes::stored_settings(&file, &seen(&live.mount.source));
    let misfits = live.status.tenants.iter().filter(|it| it.misfit.is_some());
    let misfits: HashSet<_> = misfits.map(|it| it.name.as_str()).collect();
    let fitting = file.tenants.iter().zip(stored).filter(|(it, _)| !misfits.contains(it.tenant.as_str()));
    let differing = fitting.filter_map(|(declared, stored)| {
        let tenant = &declared.tenant;
        let wanted = tenant_changes::declared_settings_if_different(declared, stored)?;
        Some(match stored {
            Some(_) => {
                format!("change tenant {tenant}: {}", tenant_changes::differences(stored, wanted).join(", "))
            }
            None => format!("create tenant {tenant}"),
        })
    });
    let cure = "change the file to keep the present settings, or reload to apply it";
    let differing =
        differing.take(MAX_TENANTS_NAMED).map(|change| warning(format!("{name} would {change}"), cure));
    let declares = ok(format!("{name} declares {}", count_with_noun(file.tenants.len() as u64, "tenant")));
    [declares]
        .into_iter()
        .chain(differing)
        .chain(check_undeclared_private_modes(live, private, &file.tenants))
        .collect()
}

/// Warns of private tenants whose mode the tenants file omits. After a boot without the drive, only that file is known.
fn check_undeclared_private_modes(
    live: &LiveMount,
    private: &[(PathBuf, &str)],
    declarations: &[TenantDeclaration],
) -> Option<Finding> {
    let with_mode = declarations.iter().filter(|it| it.settings.mode.is_some());
    let declared: HashSet<_> = with_mode.map(|it| it.tenant.as_str()).collect();
    // Kubernetes volumes need no declaration, since the volume driver makes their tenants again.
    let missing = private.iter().filter(|(dir, name)| !declared.contains(name) && !is_kubernetes_volume(dir));
    let names: Vec<_> = missing.map(|(_, name)| (*name).to_owned()).collect();
    let may_lack_drive = live.requires_drive() && live.mount_option("--serve-without-drive").is_some();
    (may_lack_drive && !names.is_empty()).then(|| {
        warning(
            format!(
                "a boot without the drive loses these private tenants, whose mode is undeclared: {}",
                join_first_names_and_count_rest(names.into_iter())
            ),
            "declare the owner and the mode of each in the file of --tenants, and reload",
        )
    })
}

/// The daemon's root directory, by a path from this process.
fn root_dir_of_process(daemon: u32) -> Option<PathBuf> {
    let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let is_beside = namespace(&daemon.to_string())? == namespace("self")?;
    Some(if is_beside { "/".into() } else { format!("/proc/{daemon}/root").into() })
}

/// Reports the tenants whose declared limits are not in force.
pub(super) fn check_unapplied_limits(live: &LiveMount) -> Vec<Finding> {
    let cure = "change the tenants file or what the tenant holds, and reload";
    live.tenants().iter().filter_map(|(_, tenant)| Some(warning(tenant.misfit.as_ref()?, cure))).collect()
}
