//! Checks of the tenants file, and of how the tenants differ from it.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::live::LiveMount;
use super::report::{Finding, ok, problem_finding, warning};
use crate::cli::shared::table::count_with_noun;
use crate::cli::shared::tenant_changes;
use crate::config::TenantsFile;
use crate::store::names::tenants::declared::check_tenants_file_for_empty_store;

/// The most tenants that get a warning because they differ from the tenants file.
const MAX_TENANTS_NAMED: usize = 10;

/// Checks the file of `--tenants` as it is now, and as the daemon sees it, which may run in a container.
pub(super) fn check_tenants_file(live: &LiveMount, daemon: u32) -> Vec<Finding> {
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
    let cure = &format!(
        "change the file to keep the present settings, or {} to apply it",
        live.reload_or_mount_again()
    );
    let differing =
        differing.take(MAX_TENANTS_NAMED).map(|change| warning(format!("{name} would {change}"), cure));
    let declares = ok(format!("{name} declares {}", count_with_noun(file.tenants.len() as u64, "tenant")));
    [declares].into_iter().chain(differing).collect()
}

/// The daemon's root directory, by a path from this process.
fn root_dir_of_process(daemon: u32) -> Option<PathBuf> {
    let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let is_beside = namespace(&daemon.to_string())? == namespace("self")?;
    Some(if is_beside { "/".into() } else { format!("/proc/{daemon}/root").into() })
}

/// Reports the tenants whose declared limits are not in force.
pub(super) fn check_unapplied_limits(live: &LiveMount) -> Vec<Finding> {
    let cure =
        &format!("change the tenants file or what the tenant holds, and {}", live.reload_or_mount_again());
    live.tenants().iter().filter_map(|(_, tenant)| Some(warning(tenant.misfit.as_ref()?, cure))).collect()
}
