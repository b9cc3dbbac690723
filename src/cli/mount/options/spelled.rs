//! A mount's options with `-o` and the preset spelled out, one word each: the daemon's command line, and the status's `options`.
//!
//! A supervisor may be older than the command that reloads it, and may fall back to its own program. So the daemon's command
//! line has no word that only selects or cancels other options.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use super::table::{self, OptionForwarding, OptionVisibility};
use crate::cli::mount::args::{self, WatchdogLimit};
use crate::config;
use crate::supervision::state::SupervisedMountOptions;

/// The argument that tells a daemon that the directory under its mount has been made immutable.
pub(in crate::cli::mount) const IMMUTABLE_MOUNTPOINT_ARG: &str = "--options=seal-mountpoint";

/// The arguments of the daemon: `mount STORE MOUNTPOINT` first, so that `pgrep -f` finds it, then the same options.
pub(in crate::cli) fn daemon_argv(
    root: &clap::Command,
    matches: &ArgMatches,
    kernel_options: &[String],
) -> Vec<OsString> {
    let mut argv = vec![OsString::from("mount")];
    for id in ["store", "mountpoint"] {
        argv.extend(matches.get_raw(id).into_iter().flatten().map(|path| match path.as_bytes() {
            [b'-', ..] => with_prefix("./", path),
            _ => path.to_owned(),
        }));
    }
    argv.extend(["--foreground".into(), "--ready-pipe".into()]);
    let mount = root.find_subcommand("mount").expect("mount is a command of the tree");
    argv.extend(mount.get_arguments().flat_map(|arg| daemon_args_for_option(arg, matches)));
    argv.extend(kernel_options.iter().map(|option| format!("--options={option}").into()));
    argv
}

/// The words that pass the option `arg` on to the daemon. There are none unless it was given and is one that is forwarded.
fn daemon_args_for_option(arg: &Arg, matches: &ArgMatches) -> Vec<OsString> {
    let id = arg.get_id().as_str();
    let long = arg
        .get_long()
        .filter(|long| table::properties_of_long_option(long).reach > OptionForwarding::Command);
    let Some(long) = long.filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine)) else {
        return Vec::new();
    };
    let values = matches.get_raw(id).into_iter().flatten();
    let words: Vec<OsString> = match long {
        "watchdog" if matches!(matches.get_one(id), Some(WatchdogLimit(None))) => Vec::new(),
        // A daemon starts in another directory than the command. Of several paths, only the last counts.
        "tenants" | "attach-legacy" | "require-drive" | "coordinator-file" | "log-file"
        | "metrics-token-file" => {
            let absolute = |path: &OsStr| std::path::absolute(path).unwrap_or_else(|_| path.into());
            values.rev().take(1).map(|path| with_prefix(&format!("{long}="), absolute(path))).collect()
        }
        _ if arg.get_action().takes_values() => {
            values.map(|value| with_prefix(&format!("{long}="), value)).collect()
        }
        _ => vec![long.into()],
    };
    let prefixes: &[_] = if table::properties_of_long_option(long).reach == OptionForwarding::Both {
        &["--", "--options="]
    } else {
        &["--"]
    };
    words.iter().flat_map(|word| prefixes.iter().map(move |prefix| with_prefix(prefix, word))).collect()
}

fn with_prefix(prefix: &str, rest: impl AsRef<OsStr>) -> OsString {
    [OsStr::new(prefix), rest.as_ref()].into_iter().collect()
}

/// Splits `argv`, a result of [`daemon_argv`], into the supervisor's own options and the arguments that it passes on.
pub(in crate::cli::mount) fn split_off_supervisor_options(argv: &[OsString]) -> SupervisedMountOptions {
    let (place, words) = argv.split_at(argv.len().min(3));
    let is_daemons = |word: &&OsString| {
        !matches!(
            table::properties_of_argument(word).reach,
            OptionForwarding::Supervisor | OptionForwarding::Both
        )
    };
    let value_of =
        |prefix: &str| words.iter().find_map(|word| word.as_bytes().strip_prefix(prefix.as_bytes()));
    let text_of = |prefix| std::str::from_utf8(value_of(prefix)?).ok();
    SupervisedMountOptions {
        argv: place.iter().chain(words.iter().filter(is_daemons)).cloned().collect(),
        watchdog: text_of("--watchdog=").and_then(|text| args::parse_watchdog_limit(text).ok()?.0),
        max_wait: text_of("--max-wait=").and_then(|text| config::parse_fence_wait(text).ok()),
        probation: text_of("--probation=").and_then(|text| config::parse_fence_wait(text).ok()),
        may_lack_drive: words.iter().any(|word| word == "--serve-without-drive")
            && value_of("--require-drive=").is_some_and(|drive| !drive.is_empty()),
    }
}

/// The options in force under `argv`, a result of [`daemon_argv`]. A coordinator's user and key files are left out.
pub(in crate::cli::mount) fn effective_options_for_display(argv: &[OsString]) -> Vec<String> {
    let is_shown = |row: table::OptionProperties| {
        row.shown != OptionVisibility::Nobody && row.reach != OptionForwarding::Supervisor
    };
    let shown = argv
        .iter()
        .skip(3)
        .filter(|word| is_shown(table::properties_of_argument(word)))
        .map(|word| word.to_string_lossy());
    let shown = shown.map(|word| match word.split_once('?') {
        Some((address, _)) if word.starts_with("--coordinator=") => address.to_owned(),
        _ => word.into_owned(),
    });
    shown.collect()
}

/// Like [`effective_options_for_display`], for a daemon that has a supervisor.
pub(in crate::cli::mount) fn supervised_options_for_display(argv: &[OsString]) -> Vec<String> {
    [vec!["--supervise".to_owned()], effective_options_for_display(argv)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_in_force_have_no_credentials_and_survive_a_second_parse() {
        let line = "fencefs mount /s /m -o noexec,size=1G,nofail --supervise --no-max-wait --watchdog 5s --coordinator etcd://h:1/p?ca=c";
        let (_, argv) = crate::cli::parse_mount(line.split(' ').map(Into::into).collect()).unwrap();
        let shown = "--supervise --watchdog=5s --size=1G --coordinator=etcd://h:1/p --options=noexec";
        assert_eq!(supervised_options_for_display(&argv).join(" "), shown);
        assert_eq!(crate::cli::parse_mount([&["fencefs".into()], &argv[..]].concat()).unwrap().1, argv);
    }

    /// Pins the exact arguments, since supervisors and daemons of other releases exchange them.
    #[test]
    fn each_process_gets_its_words() {
        let line = "fencefs mount /s /m --supervise --no-max-wait --take-over --watchdog 5s --seal-mountpoint --require-drive= -o ro,size=1G";
        let (_, mut argv) = crate::cli::parse_mount(line.split(' ').map(Into::into).collect()).unwrap();
        let start = "mount /s /m --foreground --ready-pipe";
        let all = "--seal-mountpoint --options=seal-mountpoint --supervise --take-over --require-drive= --watchdog=5s \
                   --options=watchdog=5s --size=1G --options=ro";
        assert_eq!(argv.join(" ".as_ref()), *format!("{start} {all}"));
        argv.push("--of-a-later-release=1".into());
        let options = split_off_supervisor_options(&argv);
        let daemons =
            "--options=seal-mountpoint --options=watchdog=5s --size=1G --options=ro --of-a-later-release=1";
        assert_eq!(options.argv.join(" ".as_ref()), *format!("{start} {daemons}"));
        assert_eq!(options.watchdog, Some(std::time::Duration::from_secs(5)));
    }
}
