//! `fencefs reload`: a reload that keeps the options in force.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

use super::mount::merged::Merged;
use super::mount::options::kept::OptionsInForce;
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
    let merged = Merged::parse([&start, &args.options[..]].concat(), &in_force)?;
    mount::check_and_reload(&merged.args, &merged.argv)?;
    Ok(merged.apply_repeated_size()?)
}
