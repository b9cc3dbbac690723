//! A reload that changes only the tenants file. The running daemon applies the file, so the mount is not handed over.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use crate::channels::lock_file::ProgressNote;
use crate::channels::mailbox::{Answer, Mailbox};
use crate::cli::mount::in_force::FilesInForce;
use crate::cli::mount::reporter::Reporter;
use crate::config::{Coordinator, TenantsFile};
use crate::error::Result;
use crate::fuse::TenantDeclarer;
use crate::long_step;
use crate::os::other_process::{OWN_PROGRAM, is_same_file};
use crate::store::Store;

/// What a daemon needs to answer such a reload.
pub(in crate::cli::mount) struct InPlaceReloader {
    pub(in crate::cli::mount) mailbox: Mailbox,
    pub(in crate::cli::mount) store: Arc<Store>,
    pub(in crate::cli::mount) declarer: TenantDeclarer,
    pub(in crate::cli::mount) coordinator: Coordinator,
    pub(in crate::cli::mount) files: FilesInForce,
}

impl InPlaceReloader {
    /// Answers the request in the mailbox. The command has checked that its options are those in force.
    pub(in crate::cli::mount) fn answer(&mut self, reporter: &Reporter) -> Result<()> {
        let Some(argv) = self.mailbox.take()? else { return Ok(()) };
        let answer = self.reload(argv, reporter).unwrap_or_else(|e| {
            log::error!("the tenants stay as they were: {e}");
            Answer::Refused(e.to_string())
        });
        self.mailbox.answer(&answer)
    }

    fn reload(&mut self, argv: Vec<OsString>, reporter: &Reporter) -> Result<Answer> {
        // A supervisor passes the path of the installed program as the first argument.
        let installed = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let parsed = crate::cli::parse_mount([vec![installed.clone().into()], argv].concat());
        let Ok((args, _)) = parsed else { return Ok(Answer::NeedsHandOver) };
        // Only a new daemon can pick up a new program, coordinator's file, log file or attached directory.
        let has_same_files = is_same_file(installed, OWN_PROGRAM)
            && args.coordinator(&mut None).is_ok_and(|coordinator| coordinator == self.coordinator)
            && !reporter.has_lost_log_file()
            && self.store.settings().attach.is_none();
        let file = if has_same_files { super::read(&args)? } else { None };
        match file {
            Some(file)
                if self.files.tenants.as_ref() != Some(&file.text)
                    || self.store.tenants().differs_from(&file).unwrap_or(false) =>
            {
                self.apply(file).map(|()| Answer::Applied)
            }
            // A reload that changes nothing is how an operator asks for a new daemon.
            _ => Ok(Answer::NeedsHandOver),
        }
    }

    fn apply(&mut self, file: TenantsFile) -> Result<()> {
        let mut note = ProgressNote::new(self.store.path());
        let _listening = long_step::listen(move |phase, count| note.set(phase, count));
        self.store.tenants().check_declared_reserves(&file)?;
        self.declarer.declare(&file)?;
        log::info!("applied the tenants file {}", file.path.display());
        super::keep_for_store(&self.store, &file);
        self.files.tenants = Some(file.text);
        self.files.keep();
        Ok(())
    }
}
