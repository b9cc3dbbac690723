//! A mount's options with `-o` and the preset spelled out, one word each: the daemon's command line, and the status's `options`.
//!
//! A supervisor may be older than the command that reloads it, and may fall back to its own program. So the daemon's command
//! line has no word that only selects or cancels other options.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use super::args::WatchdogLimit;

/// Tells a daemon that its mountpoint is sealed.
pub(super) const SEALED: &str = "--options=seal-mountpoint";
const WATCHED: &str = "--options=watchdog=";

const NOT_PASSED_ON: [&str; 13] = [
    "foreground",
    "reload",
    "ready-pipe",
    "handed",
    "trial",
    "keep-stderr",
    "help",
    "options",
    "preset",
    "no-make-mountpoint",
    "no-seal-mountpoint",
    "no-supervise",
    "no-defer-temp-files",
];

/// The arguments of the daemon: `mount STORE MOUNTPOINT` first, so that `pgrep -f` finds it, then the same options.
pub(in crate::cli) fn daemon_argv(
    root: &clap::Command,
    matches: &ArgMatches,
    kernel_options: &[String],
) -> Vec<OsString> {
    let mut argv = vec![OsString::from("mount")];
    for id in ["store", "mountpoint"] {
        argv.extend(matches.get_raw(id).into_iter().flatten().map(|path| match path.as_bytes() {
            [b'-', ..] => joined("./", path),
            _ => path.to_owned(),
        }));
    }
    argv.extend(["--foreground".into(), "--ready-pipe".into()]);
    let mount = root.find_subcommand("mount").expect("mount is a command of the tree");
    argv.extend(mount.get_arguments().flat_map(|arg| words_of(arg, matches)));
    argv.extend(kernel_options.iter().map(|option| format!("--options={option}").into()));
    argv
}

/// The words that pass an option on, if it was given.
fn words_of(arg: &Arg, matches: &ArgMatches) -> Vec<OsString> {
    let id = arg.get_id().as_str();
    let long = arg.get_long().filter(|long| !NOT_PASSED_ON.contains(long));
    let Some(long) = long.filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine)) else {
        return Vec::new();
    };
    let (flag, prefix) = (OsString::from(format!("--{long}")), format!("--{long}="));
    let values = matches.get_raw(id).into_iter().flatten();
    match long {
        "watchdog" if matches!(matches.get_one(id), Some(WatchdogLimit(None))) => Vec::new(),
        // Supervisors remove these two from their daemon's arguments. The copies in `-o` reach it, for its status.
        "watchdog" => values.flat_map(|time| [joined(&prefix, time), joined(WATCHED, time)]).collect(),
        "seal-mountpoint" => vec![flag, SEALED.into()],
        // The supervisor may run in another directory than the command that reloads it.
        "tenants" => values
            .map(|file| joined(&prefix, std::path::absolute(file).unwrap_or_else(|_| file.into())))
            .collect(),
        _ if arg.get_action().takes_values() => values.map(|value| joined(&prefix, value)).collect(),
        _ => vec![flag],
    }
}

fn joined(prefix: &str, rest: impl AsRef<OsStr>) -> OsString {
    [OsStr::new(prefix), rest.as_ref()].into_iter().collect()
}

/// The options in force under `argv`, a result of [`daemon_argv`]. A coordinator's user and key files are left out.
pub(super) fn in_force(argv: &[OsString], is_supervised: bool) -> Vec<String> {
    const HIDDEN: [&str; 6] =
        ["--foreground", "--ready-pipe", "--supervise", "--take-over", "--require-drive=", SEALED];
    let words = argv.iter().skip(3).map(|word| word.to_string_lossy());
    let shown = words.filter(|word| !HIDDEN.contains(&&**word) && !word.starts_with(WATCHED));
    let shown = shown.map(|word| match word.split_once('?') {
        Some((address, _)) if word.starts_with("--coordinator=") => address.to_owned(),
        _ => word.into_owned(),
    });
    is_supervised.then(|| "--supervise".to_owned()).into_iter().chain(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_in_force_have_no_credentials_and_survive_a_second_parse() {
        let line = "fencefs mount /s /m -o noexec,size=1G,nofail --supervise --watchdog 5s --coordinator etcd://h:1/p?ca=c";
        let (_, argv) = crate::cli::parse_mount(line.split(' ').map(Into::into).collect()).unwrap();
        let shown = "--supervise --watchdog=5s --size=1G --coordinator=etcd://h:1/p --options=noexec";
        assert_eq!(in_force(&argv, true).join(" "), shown);
        assert_eq!(crate::cli::parse_mount([&["fencefs".into()], &argv[..]].concat()).unwrap().1, argv);
    }
}
