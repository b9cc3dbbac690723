//! What a supervisor gets from the mount command.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use super::place::MountPaths;
use super::service::{self, ServiceNotifier};
use super::state::{DaemonStartPlan, SupervisedMountOptions};
use crate::channels::launch;
use crate::config::MountSettings;
use crate::error::Result;
use crate::os::device::Inherited;
use crate::os::other_process::OWN_PROGRAM;

pub(crate) struct SupervisorSetup<'a> {
    pub(crate) audience: &'a dyn MountProgressListener,
    pub(crate) service: Arc<ServiceNotifier>,
    pub(crate) place: MountPaths,
    pub(crate) settings: MountSettings,
    /// The path by which this program was started. If that file is replaced, the next daemon runs the new program.
    pub(crate) program: PathBuf,
    /// Splits the arguments of a mount or reload into the daemon's command line and the supervisor's own options.
    pub(crate) options_of: fn(&[OsString]) -> SupervisedMountOptions,
    pub(crate) in_background: bool,
    /// Whether this process stays after another supervisor has taken its mount over, until it is stopped or the successor
    /// ends. A container that exits would be restarted, and would take the mount back.
    pub(crate) lingers: bool,
    /// The descriptors that this process inherited. They stay open until the first daemon, which may read one, serves.
    pub(crate) inherited: Option<Inherited>,
    /// The directory of the mount command. The supervisor has left it, so that its filesystem can be unmounted.
    pub(crate) started_in: PathBuf,
}

/// Passes a mount's progress and readiness on to those who wait for it, such as the mount command and systemd.
pub(crate) trait MountProgressListener {
    /// Reports that a daemon's long-running `phase`, such as recovery, has processed `count` items so far.
    fn progress(&self, phase: &str, count: u64);
    /// Reports that a daemon has begun to serve the mount.
    fn live(&self, mountpoint: &Path) -> Result<()>;
}

impl SupervisorSetup<'_> {
    /// Builds the command that starts the installed program as a daemon, with absolute paths.
    pub(super) fn daemon_command(&self, options: &SupervisedMountOptions) -> Command {
        self.command_with_program(&self.program, options)
    }

    /// Like [`Self::daemon_command`], but `start` may select our own executable.
    pub(super) fn planned_daemon_command(&self, start: &DaemonStartPlan) -> Command {
        let program = if start.is_own_program { Path::new(OWN_PROGRAM) } else { &self.program };
        self.command_with_program(program, &start.options)
    }

    fn command_with_program(&self, program: &Path, options: &SupervisedMountOptions) -> Command {
        let mut command = service::command_without_manager_env(program);
        command.env(launch::START_DIRECTORY_VARIABLE, &self.started_in);
        command.arg0(&self.program).arg("mount").args([&self.place.store, &self.place.mountpoint]);
        command
            .args(options.argv.iter().skip(3))
            .args((!self.in_background).then_some(launch::KEEP_STDERR_OPTION));
        command
    }
}
