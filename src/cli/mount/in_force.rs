//! Keeps the content of the tenants file and of the coordinator's file in the supervisor's memory.
//!
//! A daemon that replaces a dead one uses these copies, so it applies no pending edit, and no mistake in a file stops it.

use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use crate::channels::launch::{self, APPLIES_TENANTS_VARIABLE};
use crate::channels::memory;
use crate::cli::shared::coordinator::FileContent;
use crate::os;
use crate::supervision::supervised;

/// The content of the tenants file and the coordinator's file as last applied. Daemons of all releases share it as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AppliedConfigFileContents {
    pub(super) tenants: Option<String>,
    pub(super) coordinator: Option<FileContent>,
}

/// Whether this daemon, or the daemon that this `--trial` run checks, replaces another without a reload, as after a crash.
pub(super) fn is_restart_without_reload() -> bool {
    launch::read_bool_variable(APPLIES_TENANTS_VARIABLE) == Some(false)
}

impl AppliedConfigFileContents {
    /// The configuration files that the last daemon saved, if this start is a restart without a reload. Else it is empty.
    pub(super) fn inherited_if_restart() -> AppliedConfigFileContents {
        let file = is_restart_without_reload()
            .then(|| supervised::supervisor_memfd(memory::CONFIG_FILES_MEMFD))
            .flatten();
        let text = file.and_then(|file| os::read_all(&file).ok()).unwrap_or_default();
        // Parse only the first JSON value. The file is never truncated, so the tail of a longer, earlier text may follow.
        let first = serde_json::Deserializer::from_slice(&text).into_iter().next();
        first.and_then(|parsed| parsed.ok()).unwrap_or_default()
    }

    /// Saves the configuration files' content in the supervisor's memfd, for the next daemon.
    pub(super) fn save_to_supervisor_memfd(&self) {
        let Some(file) = supervised::supervisor_memfd(memory::CONFIG_FILES_MEMFD) else { return };
        if let Err(e) = file.write_all_at(&serde_json::to_vec(self).unwrap_or_default(), 0) {
            log::warn!("cannot save the settings in force for the next daemon: {e}");
        }
    }
}
