//! `fencefs mount --reload`: gives a running mount this command's options and tenants file, and waits for the result.

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::Duration;

use super::args::MountArgs;
use super::changes;
use super::options::spelled;
use super::options::table;
use super::underlay::UndoableMountpointChanges;
use crate::channels::mailbox::ReloadMailbox;
use crate::cli::shared::progress::Progress;
use crate::cli::shared::{control_client, shrink_warning, tenant_changes};
use crate::cli::{print, print_to_stderr};
use crate::config::{TenantEviction, TenantsFile};
use crate::control::status::{Status, TenantEntry};
use crate::error::{Error, Kind, Result};
use crate::os::other_process::command_line;
use crate::store::names::tenants::declared::TenantSettings;
use crate::supervision::reload;
use crate::supervision::running_daemon::RunningDaemon;

/// Reloads the mount with `args`, spelled out in `argv`, and prints the changes. After an error the old options stay.
pub(super) fn run(args: &MountArgs, argv: &[OsString], tenants: Option<&TenantsFile>) -> Result<()> {
    let at = args.mountpoint.display();
    let changes = reload(args, argv, tenants).map_err(|e| e.context(format!("cannot reload {at}")))?;
    let summary = if changes.is_empty() { " with the same settings" } else { ":" };
    let lines: String =
        changes.iter().map(|change| format!("  {}\n", crate::printable::line(change))).collect();
    print(format!("reloaded {}{summary}\n{lines}", crate::printable::line(&at.to_string())))
}

fn reload(args: &MountArgs, argv: &[OsString], tenants: Option<&TenantsFile>) -> Result<Vec<String>> {
    let found = args.running_daemon()?;
    let Some((daemon, Some(supervisor))) = found.as_ref().map(|daemon| (daemon, &daemon.supervisor)) else {
        let store = args.store.display();
        let why = format!(
            "no supervised daemon serves {store} there (a mount without a supervisor, or another STORE or MOUNTPOINT, needs a restart)"
        );
        return Err(Error::new(Kind::NotFound, why));
    };
    let (running, running_argv) = crate::cli::parse_mount(command_line(supervisor.pid))?;
    if let Some(option) = table::changed_unreloadable_option(&running, args) {
        let why = format!(
            "{option} cannot change while it is mounted (restart the service, or unmount and mount again)"
        );
        return Err(Error::new(Kind::Unsupported, why));
    }
    let mailbox = ReloadMailbox::of_process(supervisor.pid)
        .ok_or_else(|| Error::new(Kind::NotFound, "its supervisor has exited"))?;
    mailbox.lock()?;
    if args
        .keeps_options_of
        .is_some_and(|pid| pid != daemon.process.pid || daemon.process.has_ended(Duration::ZERO))
    {
        return Err(Error::new(Kind::Busy, "its daemon has just been replaced (try again)"));
    }
    let mut argv = argv.to_vec();
    let status = status_of(daemon);
    let mut options =
        [running_options(daemon, &running_argv), spelled::supervised_options_for_display(&argv)];
    let was_sealed = running.seal_mountpoint || options[0].iter().any(|option| option == "--seal-mountpoint");
    let mut underlay = UndoableMountpointChanges::default();
    if was_sealed {
        // If the directory under the mount was made immutable, a reload keeps it so, whatever the new options say.
        argv.push(spelled::IMMUTABLE_MOUNTPOINT_ARG.into());
        options.iter_mut().for_each(|options| options.retain(|option| option != "--seal-mountpoint"));
    }
    let mut changes = changes::describe_option_changes(&options[0], &options[1]);
    // Without the drive, the tenants' stored settings cannot be read, so their changes are not reported.
    let has_drive = args.drive_fault().is_none() && status.missing_drive.is_none();
    let before = tenants
        .filter(|_| has_drive)
        .map(|file| (file, tenant_changes::stored_settings(file, &daemon.place.store)));
    // With the same `--size`, a quota that was set at run time stays.
    let [old_size, new_size] = options.each_ref().map(|all| all.iter().find(|o| o.starts_with("--size=")));
    if old_size != new_size {
        shrink_warning::warn_of_large_eviction(status.used_bytes.unwrap_or(0), args.quota_bytes()?);
    }
    tenants.into_iter().for_each(|file| warn_of_evictions(file, &status));
    // Prepare to make the directory under the mount immutable only now, as the user may press Ctrl-C during the warnings.
    if args.seal_mountpoint && !was_sealed {
        underlay.inspect_covered_directory(&daemon.place, args.seal_mountpoint);
    }
    let mut shown = Progress::new();
    let tell = &mut |phase: &str, count| shown.update(phase, count);
    let is_in_place =
        tenants.is_some() && changes.is_empty() && reload::try_reload_in_place(daemon, &argv, tell)?;
    if !is_in_place {
        reload::request_reload_from_supervisor(daemon, &mailbox, &argv, tell)?;
    }
    underlay.commit();
    if let Some((file, before)) = before {
        let after = tenant_changes::stored_settings(file, &daemon.place.store);
        warn_of_unapplied_settings(file, &after, daemon, args.tenant.is_some())?;
        changes.extend(changes::describe_tenant_changes(file, &before, &after));
    }
    Ok(changes)
}

/// The mount's status, or an empty one if it gives none.
fn status_of(daemon: &RunningDaemon) -> Status {
    control_client::status(&daemon.place.mountpoint).unwrap_or_default()
}

fn tenants_by_name(status: &Status) -> HashMap<&str, &TenantEntry> {
    status.tenants.iter().map(|tenant| (tenant.name.as_str(), tenant)).collect()
}

/// Warns of each tenant whose stored settings still differ from the file, with the reason. Fails if there is none.
fn warn_of_unapplied_settings(
    file: &TenantsFile,
    stored: &[Option<TenantSettings>],
    daemon: &RunningDaemon,
    is_view: bool,
) -> Result<()> {
    let tenants = file.tenants.iter().zip(stored);
    let mut differing = tenants
        .filter(|(it, stored)| tenant_changes::declared_settings_if_different(it, **stored).is_some())
        .peekable();
    let status = differing.peek().map(|_| status_of(daemon)).unwrap_or_default();
    let entries = tenants_by_name(&status);
    for (declared, stored) in differing {
        match entries.get(declared.tenant.as_str()) {
            Some(TenantEntry { misfit: Some(why), .. }) => print_to_stderr(&format!("warning: {why}")),
            // A single-tenant mount's status omits the other tenants, so it cannot say why this one's settings differ.
            None if is_view && stored.is_some() => {
                print_to_stderr(&format!(
                    "warning: tenant {} differs from the tenants file (the log says why)",
                    declared.tenant
                ));
            }
            _ => {
                let why = "the new options are in force, but the tenants differ from their file (see `last error` in fencefs status)";
                return Err(Error::new(Kind::Invalid, why));
            }
        }
    }
    Ok(())
}

/// The options in force, read from the daemon's command line, since a `--tenant` mount's status omits some. If this version
/// cannot parse that line, it falls back on `first_argv`, with which the supervisor was started.
fn running_options(daemon: &RunningDaemon, first_argv: &[OsString]) -> Vec<String> {
    let parsed = crate::cli::parse_mount(command_line(daemon.process.pid));
    let argv = parsed.as_ref().map_or(first_argv, |(_, argv)| argv);
    spelled::supervised_options_for_display(argv)
}

/// Warns, as `fencefs quota` does, if the declared quotas would evict most of what their tenants hold.
fn warn_of_evictions(file: &TenantsFile, status: &Status) {
    let entries = tenants_by_name(status);
    let never = TenantEviction::Never.as_str();
    for declared in &file.tenants {
        if let Some(entry) = entries.get(declared.tenant.as_str())
            && let Some(quota) = declared.settings.quota_bytes.flatten()
            && declared.settings.evict.map_or(entry.evict.as_str(), |mode| mode.as_str()) != never
        {
            shrink_warning::warn_of_large_eviction(entry.bytes, quota);
        }
    }
}
