//! The options that a mount gets without naming them: those of `--preset engines`, and root's supervisor.

use std::ffi::OsString;

use clap::ArgMatches;

use crate::os::privileges::{can_inspect_supervisor, can_supervise, is_root};

#[derive(Debug, Clone, Copy)]
pub(in crate::cli::mount) enum Preset {
    Engines,
}

pub(in crate::cli::mount) const PRESETS_BY_NAME: [(&str, Preset); 1] = [("engines", Preset::Engines)];

/// The implied options. They are parsed before all others, so that any other wins.
/// A command line that `is_spelled_out` already has the defaults that it wants.
pub(in crate::cli) fn options(mount: &ArgMatches, is_spelled_out: bool) -> Vec<OsString> {
    let has_preset = mount.get_one::<Preset>("preset").is_some();
    let has_default_supervisor = || !is_spelled_out && (mount.get_flag("supervise") || can_supervise());
    let is_supervised =
        !mount.get_flag("no_supervise") && ((has_preset && is_root()) || has_default_supervisor());
    // A close(2) waits uninterruptibly, and the kernel reports such a wait as a hung task after two minutes.
    let max_wait = if has_preset { "--max-wait=1s" } else { "--max-wait=1m" };
    let parts = [
        ("--make-mountpoint", has_preset),
        ("--seal-mountpoint", has_preset && is_root()),
        ("--supervise", is_supervised),
        ("--watchdog=20s", is_supervised),
        (max_wait, is_supervised && can_inspect_supervisor()),
        ("--direct-io=native", has_preset),
        ("--defer-temp-files", has_preset),
    ];
    parts.into_iter().filter(|(_, applies)| *applies).map(|(option, _)| option.into()).collect()
}
