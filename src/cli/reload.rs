//! `fencefs reload`: a reload that keeps the options in force.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use serde::de::IgnoredAny;

use super::mount::options::kept::OptionsInForce;
use super::shared::control_client::ControlClient;
use super::shared::patience::DAEMON_ANSWER_TIMEOUT;
use super::{EarlyExit, mount};

/// Apply the tenants file, a new program and the given options to a running mount, and keep its other options
#[derive(Debug, Args)]
#[command(
    after_help = "The mount must have a supervisor. To drop an option, give its default value, or give all \
                        other options to `fencefs mount --reload`."
)]
pub(super) struct ReloadArgs {
    /// Where the filesystem is mounted
    mountpoint: PathBuf,
    /// Options of `fencefs mount` to add or change, such as --size 2TiB
    #[arg(value_name = "OPTION", trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
}

pub(super) fn run(args: &ReloadArgs) -> Result<(), EarlyExit> {
    let context = format!("cannot reload {}", args.mountpoint.display());
    let in_force = OptionsInForce::of_mount(&args.mountpoint).map_err(|e| e.context(&context))?;
    in_force.require_supervisor().map_err(|e| e.context(&context))?;
    let mount = &in_force.mount;
    let start =
        ["fencefs".into(), "mount".into(), mount.source.clone().into(), mount.mountpoint.clone().into()];
    let (merged, argv) = super::parse_reload([&start, &args.options[..]].concat(), &in_force)?;
    mount::check_and_reload(&merged, &argv)?;
    let is_size =
        |word: &OsString| word.as_encoded_bytes().split(|byte| *byte == b'=').next() == Some(b"--size");
    let is_unchanged = argv.iter().any(|word| is_size(word) && in_force.argv.contains(word));
    let is_repeated = is_unchanged && args.options.iter().any(is_size);
    if let Some(size) = merged.size().filter(|_| is_repeated) {
        // A daemon keeps a quota that was set at run time, unless its `--size` differs from the last daemon's.
        let mut control = ControlClient::open(&mount.mountpoint, DAEMON_ANSWER_TIMEOUT)?;
        control
            .ask::<IgnoredAny>(&format!("quota bytes={size}"))?
            .require_not_refused("cannot set the quota")?;
    }
    Ok(())
}
