//! A reload that changes only the tenants file. The running daemon applies the file, so the mount is not handed over.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use crate::channels::lock_file::ProgressXattrWriter;
use crate::channels::mailbox::{ReloadAnswer, ReloadMailbox};
use crate::cli::mount::in_force::AppliedConfigFileContents;
use crate::cli::mount::reporter::LifecycleReporter;
use crate::config::{Coordinator, TenantsFile};
use crate::error::Result;
use crate::fuse::TenantsFileApplier;
use crate::long_step;
use crate::os::other_process::{OWN_PROGRAM, is_same_file};
use crate::store::Store;

/// Lets the running daemon apply a changed tenants file on `mount --reload`, without a new daemon.
pub(in crate::cli::mount) struct InPlaceReloader {
    pub(in crate::cli::mount) mailbox: ReloadMailbox,
    pub(in crate::cli::mount) store: Arc<Store>,
    pub(in crate::cli::mount) declarer: TenantsFileApplier,
    pub(in crate::cli::mount) coordinator: Coordinator,
    pub(in crate::cli::mount) files: AppliedConfigFileContents,
}

impl InPlaceReloader {
    /// Answers a pending reload request, if any. The reload command has already checked that no mount option changes.
    pub(in crate::cli::mount) fn answer_reload_request(
        &mut self,
        reporter: &LifecycleReporter,
    ) -> Result<()> {
        let Some(argv) = self.mailbox.take_request()? else { return Ok(()) };
        let answer = self.reload(argv, reporter).unwrap_or_else(|e| {
            log::error!("the tenants stay as they were: {e}");
            ReloadAnswer::Refused(e.to_string())
        });
        self.mailbox.post_answer(&answer)
    }

    fn reload(&mut self, argv: Vec<OsString>, reporter: &LifecycleReporter) -> Result<ReloadAnswer> {
        // A supervisor passes the path of the installed program as the first argument.
        let installed = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let parsed = crate::cli::parse_mount([vec![installed.clone().into()], argv].concat());
        let Ok((args, _)) = parsed else { return Ok(ReloadAnswer::NeedsHandOver) };
        // Only a new daemon can pick up a new program, coordinator's file, log file or attached directory.
        let has_same_files = is_same_file(installed, OWN_PROGRAM)
            && args.coordinator(&mut None).is_ok_and(|coordinator| coordinator == self.coordinator)
            && !reporter.is_log_file_moved_or_deleted()
            && self.store.settings().attach.is_none();
        let file = if has_same_files { super::read(&args)? } else { None };
        match file {
            Some(file)
                if self.files.tenants.as_ref() != Some(&file.text)
                    || self.store.tenants.would_file_change_any_tenant(&file).unwrap_or(false) =>
            {
                self.apply(file).map(|()| ReloadAnswer::Applied)
            }
            // A reload that changes nothing is how an operator asks for a new daemon.
            _ => Ok(ReloadAnswer::NeedsHandOver),
        }
    }

    fn apply(&mut self, file: TenantsFile) -> Result<()> {
        let mut note = ProgressXattrWriter::new(self.store.path());
        let _listening = long_step::listen_to_progress(move |phase, count| note.set(phase, count));
        self.store.tenants.check_declared_reserves(&file)?;
        self.declarer.apply_and_invalidate(&file)?;
        log::info!("applied the tenants file {}", file.path.display());
        super::save_if_applied_to_stand_in(&self.store, &file);
        self.files.tenants = Some(file.text);
        self.files.save_to_supervisor_memfd();
        Ok(())
    }
}
