//! What a supervisor gets from the mount command.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use super::place::MountPaths;
use super::service::{self, Service};
use super::state::Options;
use crate::channels::launch;
use crate::config::MountSettings;
use crate::error::Result;
use crate::os::device::Inherited;
use crate::os::other_process::OWN_PROGRAM;

/// What the mount command gives a supervisor.
pub(crate) struct Setup<'a> {
    pub(crate) audience: &'a dyn Audience,
    pub(crate) service: Arc<Service>,
    pub(crate) place: MountPaths,
    pub(crate) settings: MountSettings,
    /// The path by which this program was started. When that file is replaced, the next daemon is of the new one.
    pub(crate) program: PathBuf,
    /// Sorts the arguments of a mount or reload into the daemon's and the supervisor's.
    pub(crate) options_of: fn(&[OsString]) -> Options,
    pub(crate) in_background: bool,
    /// After a take-over, the process stays until it is stopped or its successor ends. A container that exits would be
    /// restarted, and take the mount back.
    pub(crate) lingers: bool,
    /// The descriptors that the process inherited, until the first daemon has read what it was to.
    pub(crate) inherited: Option<Inherited>,
}

/// Those who wait for a mount.
pub(crate) trait Audience {
    /// A long step of a daemon has reached `count`.
    fn progress(&self, phase: &str, count: u64);
    /// A daemon has begun to serve.
    fn live(&self, mountpoint: &Path) -> Result<()>;
}

impl Setup<'_> {
    /// The command of a daemon, with paths that mean the same from everywhere.
    pub(super) fn command(&self, options: &Options, is_own_program: bool) -> Command {
        let program = if is_own_program { Path::new(OWN_PROGRAM) } else { &self.program };
        let mut command = service::without_manager(program);
        command.arg0(&self.program).arg("mount").args([&self.place.store, &self.place.mountpoint]);
        command.args(options.argv.iter().skip(3)).args((!self.in_background).then_some(launch::KEEP_STDERR));
        command
    }
}
