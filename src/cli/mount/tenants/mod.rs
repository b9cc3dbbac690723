//! `--tenants`: which daemons apply the file, and what a mistake in it does.
//!
//! A mount, reload or take-over applies the file or fails. A daemon that only replaces a dead or failed one does not apply
//! it: the store has the settings, and the file may be half edited. What was applied only to a stand-in store is applied to
//! the real store when that returns.

pub(super) mod in_place;

use super::args::MountArgs;
use super::stand_in;
use crate::channels::stand_in::StandInDir;
use crate::cli::mount::in_force::is_restart_without_reload;
use crate::cli::print_to_stderr;
use crate::cli::shared::mountpoint;
use crate::config::TenantsFile;
use crate::error::{Error, Kind, Result};
use crate::store::names::tenants::declared::{TenantSettings, check_tenants_file_for_empty_store};
use crate::store::{Outline, Store};

/// Reads the file, and checks what can be checked without opening the store.
pub(super) fn read(args: &MountArgs) -> Result<Option<TenantsFile>> {
    let Some(path) = &args.tenants else { return Ok(None) };
    let file = TenantsFile::read(path)?;
    // Only a new store's quota is known here. An existing store has its own, and an optional drive may get replaced.
    let has_own_quota = args.drive_if_optional().is_some() || mountpoint::is_store(&args.store);
    let quota_bytes = if has_own_quota { u64::MAX } else { args.quota_bytes()? };
    check_tenants_file_for_empty_store(&file, quota_bytes)?;
    Ok(Some(file))
}

/// Like [`read`], for the mount command. Refuses a file inside the mount, on which a starting daemon would deadlock.
pub(super) fn read_for_command(args: &MountArgs) -> Result<Option<TenantsFile>> {
    if let Some(path) = args.tenants.as_ref().and_then(|path| path.canonicalize().ok())
        && mountpoint::resolve(&args.mountpoint).is_ok_and(|mountpoint| path.starts_with(mountpoint))
    {
        let why = format!("the tenants file {} is inside the mountpoint (keep it outside)", path.display());
        return Err(Error::new(Kind::Invalid, why));
    }
    let file = read(args)?;
    if let Some(empty) = file.as_ref().filter(|file| file.tenants.is_empty()) {
        print_to_stderr(&format!("warning: the tenants file {} declares no tenant", empty.path.display()));
    }
    Ok(file)
}

/// If the tenants file was applied to a stand-in store, saves it there, so that it is applied to the real store later.
fn save_if_applied_to_stand_in(applied_to: &Store, file: &TenantsFile) {
    let dir =
        applied_to.disk.is_stand_in_store().then(|| StandInDir::of_process(std::process::id())).flatten();
    if let Some(Err(e)) = dir.map(|dir| dir.save_tenants_file(&file.text)) {
        log::error!("{e} (reload once the store serves)");
    }
}

/// The tenants file that a starting daemon has yet to apply.
pub(super) struct PendingTenantsFile {
    file: Result<Option<TenantsFile>>,
    /// Whether this start must apply the file.
    applies: bool,
    /// Whether the store has served this mount before, so that the mount keeps its old settings if this daemon fails.
    continues_mount: bool,
    /// The directory of the stand-in store that served before this daemon, if there was one.
    stand_in: Option<StandInDir>,
    /// The tenants file is in force, but has not been applied to this store yet.
    store_lacks_file: bool,
}

impl PendingTenantsFile {
    /// Reads the tenants file, or uses the text `in_force` in its place. Afterwards `in_force` has the text that was used.
    pub(super) fn read_for_starting_daemon(
        args: &MountArgs,
        continues_mount: bool,
        in_force: &mut Option<String>,
    ) -> PendingTenantsFile {
        let applies = args.connection_from_supervisor().is_none() || !is_restart_without_reload();
        let stand_in = (!applies).then(stand_in::stand_in_dir_of_supervisor).flatten();
        let owed = stand_in.as_ref().and_then(StandInDir::saved_tenants_file);
        let store_lacks_file = owed.is_some();
        let file = match (&args.tenants, in_force.take().or(owed)) {
            (Some(path), Some(text)) => TenantsFile::parse(path, &text).map(Some),
            _ => read(args),
        };
        *in_force = file.iter().flatten().next().map(|file| file.text.clone());
        PendingTenantsFile { file, applies, continues_mount, stand_in, store_lacks_file }
    }

    /// Notes that the store is not the one that served last, as after a drive's replacement, and so needs the tenants file.
    pub(super) fn mark_store_as_replaced(&mut self) {
        self.store_lacks_file = true;
    }

    /// Applies the file, if needed. It does nothing after [`Self::apply_to_stand_in`].
    pub(super) fn apply(&mut self, store: &Store) -> Result<()> {
        self.apply_once(store, self.store_lacks_file)
    }

    /// Applies the file to a stand-in store, if needed. That store knows no tenants if its `outline` is empty.
    pub(super) fn apply_to_stand_in(&mut self, store: &Store, outline: &Outline) -> Result<()> {
        self.apply_once(store, outline.is_empty() && !self.store_lacks_file)
    }

    fn apply_once(&mut self, store: &Store, needs_file: bool) -> Result<()> {
        let file = std::mem::replace(&mut self.file, Ok(None));
        let stand_in = self.stand_in.take();
        if !self.applies && !needs_file {
            file.iter().flatten().for_each(|file| store.tenants.remember_declarations(file));
            return Ok(());
        }
        let declare = |file: TenantsFile| {
            // Refuse reserves that exceed the quota only if the old settings can stay. A new mount must serve what fits.
            if self.continues_mount {
                store.tenants.check_declared_reserves(&file)?;
            }
            match stand_in.filter(|_| !store.disk.is_stand_in_store()) {
                Some(stand_in) => {
                    store
                        .tenants
                        .apply_tenants_file(&without_edited_settings(&file, &stand_in)?, &|_, _| {})?;
                    store.tenants.remember_declarations(&file);
                }
                None => store.tenants.apply_tenants_file(&file, &|_, _| {})?,
            }
            save_if_applied_to_stand_in(store, &file);
            Ok(())
        };
        match file.and_then(|file| file.map_or(Ok(()), declare)) {
            Err(e) if !self.applies => {
                let message = format!("the tenants stay as they were: {e}");
                log::error!("{message}");
                store.errors.note_private_error(message);
                Ok(())
            }
            applied => applied,
        }
    }
}

/// The tenants file without the settings that somebody has changed in the stand-in store since it was applied there.
fn without_edited_settings(file: &TenantsFile, stand_in: &StandInDir) -> Result<TenantsFile> {
    let mut followed = TenantsFile::parse(&file.path, &file.text)?;
    for declared in &mut followed.tenants {
        if let Ok(now) = TenantSettings::read_from_store(&stand_in.path(), &declared.tenant) {
            declared.settings = now.still_matching_declarations(&declared.settings);
        }
    }
    Ok(followed)
}
