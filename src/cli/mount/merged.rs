//! A reload that keeps the options in force, as `fencefs reload` and a remount ask for.

use std::ffi::OsString;

use serde::de::IgnoredAny;

use super::args::MountArgs;
use super::options::kept::{OptionsInForce, has_option};
use super::shared_disk;
use crate::cli::shared::control_client::{self, ControlClient};
use crate::cli::shared::patience::DAEMON_ANSWER_TIMEOUT;
use crate::cli::shared::shrink_warning::warn_of_large_eviction;
use crate::cli::{EarlyExit, parse_reload};
use crate::control::status::Status;
use crate::error::Result;

/// The given options, laid over those in force.
pub(in crate::cli) struct Merged {
    pub(in crate::cli) args: Box<MountArgs>,
    /// The daemon's arguments.
    pub(in crate::cli) argv: Vec<OsString>,
    /// Whether `--size` is given, with the value in force.
    repeats_size: bool,
}

impl Merged {
    /// `typed` is a command line of `mount`.
    pub(in crate::cli) fn parse(
        mut typed: Vec<OsString>,
        in_force: &OptionsInForce,
    ) -> Result<Merged, EarlyExit> {
        let (args, argv, given) = parse_reload(typed.clone(), in_force)?;
        let gives_size = has_option(&given, "--size");
        let ends_default_limits = gives_size && !has_option(&in_force.argv, "--size");
        // A daemon with `--size` chooses no `--min-free`, so the one that was chosen becomes an option.
        if ends_default_limits
            && args.min_free.is_none()
            && let Some(amount) = shared_disk::default_min_free(&in_force.mount, used_bytes(&args))
        {
            typed.insert(2, format!("--min-free={amount}").into());
            return Merged::parse(typed, in_force);
        }
        let is_same_size = |word: &OsString| has_option([word], "--size") && in_force.argv.contains(word);
        let repeats_size = gives_size && argv.iter().any(is_same_size);
        Ok(Merged { args, argv, repeats_size })
    }

    /// Ends a quota that was set at run time, if `--size` is repeated. A daemon ends it only for a `--size` that differs.
    pub(in crate::cli) fn apply_repeated_size(&self) -> Result<()> {
        let Some(size) = self.args.size().filter(|_| self.repeats_size) else { return Ok(()) };
        let quota_bytes = self.args.quota_bytes()?;
        warn_of_large_eviction(used_bytes(&self.args), quota_bytes);
        let mut control = ControlClient::open(&self.args.mountpoint, DAEMON_ANSWER_TIMEOUT)?;
        control.ask::<IgnoredAny>(&format!("quota bytes={size}"))?.require_not_refused("cannot set the quota")
    }
}

fn used_bytes(args: &MountArgs) -> u64 {
    control_client::status(&args.mountpoint).ok().and_then(|status: Status| status.used_bytes).unwrap_or(0)
}
