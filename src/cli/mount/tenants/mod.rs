//! `--tenants`: which daemons apply the file, and what a mistake in it does.
//!
//! A mount, reload or take-over applies the file or fails. A daemon that only replaces a dead or failed one does not apply it:
//! the store has the settings, and the file may be half edited.

pub(super) mod in_place;

use super::args::MountArgs;
use crate::channels::launch::{self, APPLIES_TENANTS};
use crate::cli::complain;
use crate::cli::shared::mountpoint;
use crate::config::TenantsFile;
use crate::error::{Error, Kind, Result};
use crate::store::Store;
use crate::store::namespace::declared::check_for_empty_store;

/// Reads the file, and checks what can be checked without opening the store.
pub(super) fn read(args: &MountArgs) -> Result<Option<TenantsFile>> {
    let Some(path) = &args.tenants else { return Ok(None) };
    let file = TenantsFile::read(path)?;
    // An existing store has a quota and reserves of its own, which the daemon checks. An optional drive may be a smaller replacement.
    let has_own_quota = args.optional_drive().is_some() || mountpoint::is_store(&args.store);
    let quota_bytes = if has_own_quota { u64::MAX } else { args.quota_bytes()? };
    check_for_empty_store(&file, quota_bytes)?;
    Ok(Some(file))
}

/// Like [`read`], for the mount command. Refuses a file in the mount, for which a starting daemon would wait for itself.
pub(super) fn read_for_command(args: &MountArgs) -> Result<Option<TenantsFile>> {
    if let Some(path) = args.tenants.as_ref().and_then(|path| path.canonicalize().ok())
        && mountpoint::resolve(&args.mountpoint).is_ok_and(|mountpoint| path.starts_with(mountpoint))
    {
        let why = format!("the tenants file {} is inside the mountpoint (keep it outside)", path.display());
        return Err(Error::new(Kind::Invalid, why));
    }
    let file = read(args)?;
    if let Some(empty) = file.as_ref().filter(|file| file.tenants.is_empty()) {
        complain(&format!("warning: the tenants file {} declares no tenant", empty.path.display()));
    }
    Ok(file)
}

/// The file that a starting daemon has yet to apply.
pub(super) struct PendingTenants {
    file: Result<Option<TenantsFile>>,
    pub(super) text: Option<String>,
    /// `None` under a supervisor of version 0.3, which does not tell a reload from a restart. The mount must survive the latter.
    applies: Option<bool>,
    /// Whether the mount goes on with its old daemon if this one fails.
    continues_mount: bool,
}

impl PendingTenants {
    pub(super) fn of_daemon(args: &MountArgs, continues_mount: bool) -> PendingTenants {
        let applies = match args.connection() {
            Some(_) => launch::flag(APPLIES_TENANTS),
            None => Some(true),
        };
        let file = read(args);
        let text = file.iter().flatten().next().map(|file| file.text.clone());
        PendingTenants { file, text, applies, continues_mount }
    }

    /// Only the first call does anything. `lacks_settings` says that `store` is a stand-in which knows nothing of the real one.
    pub(super) fn apply(&mut self, store: &Store, lacks_settings: bool) -> Result<()> {
        let file = std::mem::replace(&mut self.file, Ok(None));
        if self.applies == Some(false) && !lacks_settings {
            file.iter().flatten().for_each(|file| store.note_declared(file));
            return Ok(());
        }
        let declare = |file: TenantsFile| {
            // A refusal harms nobody while the mount can go on. A new mount must serve the tenants that do fit.
            if self.continues_mount {
                store.check_declared_reserves(&file)?;
            }
            store.declare_tenants(&file, &|_, _| {})
        };
        match file.and_then(|file| file.map_or(Ok(()), declare)) {
            Err(e) if self.applies != Some(true) => {
                let message = format!("the tenants stay as they were: {e}");
                log::error!("{message}");
                store.note_error(message);
                Ok(())
            }
            applied => applied,
        }
    }
}
