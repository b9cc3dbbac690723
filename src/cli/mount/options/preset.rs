//! `--preset engines`: the recommended options under one name.

use std::ffi::OsString;

use clap::ArgMatches;

use crate::os::privileges::is_root;

#[derive(Debug, Clone, Copy)]
pub(in crate::cli::mount) enum Preset {
    Engines,
}

pub(in crate::cli::mount) const PRESETS_BY_NAME: [(&str, Preset); 1] = [("engines", Preset::Engines)];

/// The preset's options. They are parsed before all others, so that any other wins.
pub(in crate::cli) fn options(mount: &ArgMatches) -> Vec<OsString> {
    let Some(Preset::Engines) = mount.get_one("preset") else { return Vec::new() };
    let is_supervised = is_root() && !mount.get_flag("no_supervise");
    let parts = [
        ("--make-mountpoint", true),
        ("--seal-mountpoint", is_root()),
        ("--supervise", is_supervised),
        ("--watchdog=20s", is_supervised),
        ("--direct-io=native", true),
        ("--defer-temp-files", true),
    ];
    parts.into_iter().filter(|(_, applies)| *applies).map(|(option, _)| option.into()).collect()
}
