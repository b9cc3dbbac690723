//! The options in force on a mount, which `fencefs reload` and a remount keep unless they are given anew.

use std::ffi::OsString;
use std::path::Path;

use super::table::{self, OptionForwarding};
use crate::channels::lock_file;
use crate::cli::shared::mountpoint;
use crate::cli::shared::progress::Progress;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process::command_line;
use crate::os::privileges::is_root;
use crate::supervision::running_daemon::{WantedDaemon, find_supervised_daemon};

/// A mount, and the options on its daemon's command line.
pub(in crate::cli) struct OptionsInForce {
    pub(in crate::cli) mount: MountEntry,
    /// The daemon's pid, if it has a supervisor.
    pub(in crate::cli) supervised_daemon: Option<u32>,
    /// The daemon's arguments, as [`super::spelled::daemon_argv`] spells them.
    pub(in crate::cli) argv: Vec<OsString>,
    pub(in crate::cli) kernel_options: Vec<String>,
}

impl OptionsInForce {
    /// Reads the options of the mount at `path`. There are none if it has no supervisor and its daemon cannot be seen.
    pub(in crate::cli) fn of_mount(path: &Path) -> Result<OptionsInForce> {
        let Some(mount) = mountinfo::fencefs_at(&mountpoint::resolve(path)?)? else {
            return Err(Error::new(Kind::NotFound, "no fencefs is mounted there"));
        };
        if !is_root() {
            return Err(Error::new(Kind::NotPermitted, "only root may do that"));
        }
        let mut shown = Progress::new();
        let tell = &mut |phase: &str, count| shown.update(phase, count);
        let found = find_supervised_daemon(
            mount.source.clone(),
            mount.mountpoint.clone(),
            &|_| true,
            WantedDaemon::Any,
            tell,
        )?;
        let pid = found
            .as_ref()
            .map(|it| it.process.pid)
            .or_else(|| lock_file::last_lock_holder_pid(&mount.source));
        let supervised_daemon = pid.filter(|_| found.is_some_and(|it| it.supervisor.is_some()));
        let (kernel_options, argv) = match crate::cli::parse_mount(pid.map(command_line).unwrap_or_default())
        {
            Ok((args, argv)) => (args.kernel_options, argv),
            Err(e) if supervised_daemon.is_some() => return Err(e),
            Err(_) => Default::default(),
        };
        Ok(OptionsInForce { mount, supervised_daemon, argv, kernel_options })
    }

    pub(in crate::cli) fn require_supervisor(&self) -> Result<()> {
        let why = "no supervised daemon serves it (fencefs doctor names the cure)";
        self.supervised_daemon.map(drop).ok_or_else(|| Error::new(Kind::NotFound, why))
    }

    pub(in crate::cli) fn allows_others(&self) -> bool {
        self.mount.options.split(|b| *b == b',').any(|option| option == b"allow_other")
    }

    /// The long options in force, without those that the words `given` name again.
    pub(in crate::cli) fn long_options_except(&self, given: &[OsString]) -> Vec<OsString> {
        let is_kept = |word: &&OsString| {
            table::properties_of_argument(word).reach > OptionForwarding::Command
                && !word.as_encoded_bytes().starts_with(b"--options=")
                && !given.iter().any(|other| name_of(other) == name_of(word))
        };
        self.argv.iter().skip(3).filter(is_kept).cloned().collect()
    }
}

pub(in crate::cli) fn has_option<'a>(words: impl IntoIterator<Item = &'a OsString>, name: &str) -> bool {
    words.into_iter().any(|word| name_of(word) == name.as_bytes())
}

fn name_of(word: &OsString) -> &[u8] {
    word.as_encoded_bytes().split(|byte| *byte == b'=').next().unwrap_or_default()
}
