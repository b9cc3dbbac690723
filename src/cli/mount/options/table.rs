//! The table of the options of `mount`: which process gets each, what a reload does with it, and who sees it in the status.

use std::ffi::OsStr;

use self::OptionForwarding::{Both, Command, CommandLineOnly, Daemon, Supervisor};
use self::OptionReloadRule::{Changes, Fixed, Ignored};
use self::OptionVisibility::{Everybody, Host, Nobody};
use crate::cli::mount::args::MountArgs;
use crate::config::Passthrough;

/// How far an option is forwarded, from the mount command through the supervisor to the daemon.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli::mount) enum OptionForwarding {
    /// The option is not forwarded, and `-o` cannot name it.
    CommandLineOnly,
    /// The option is not forwarded, since it only selects or cancels other options.
    Command,
    /// The option reaches the supervisor, which removes it from its daemon's arguments.
    Supervisor,
    /// The supervisor takes the option, but the daemon also gets a copy in `-o`, so that its status can show the option.
    Both,
    Daemon,
}

/// What a reload does with an option.
#[derive(Clone, Copy)]
pub(in crate::cli::mount) enum OptionReloadRule {
    /// The option has no effect on a running mount.
    Ignored,
    /// The option's new value takes effect.
    Changes,
    /// The option cannot change while mounted. The fields are its name for messages, and a test for a changed value.
    Fixed(&'static str, fn(&MountArgs, &MountArgs) -> bool),
}

/// Who can see a mount option in the status: nobody, only the host, or the tenants too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::cli::mount) enum OptionVisibility {
    Nobody,
    /// Tenants do not see the option, since it has the host's paths or addresses, or other tenants' names.
    Host,
    Everybody,
}

const KERNEL_OPTIONS_RELOAD_RULE: OptionReloadRule =
    Fixed("--read-only or an option such as -o noexec", |old, new| {
        let lacks =
            |a: &MountArgs, b: &MountArgs| a.kernel_options.iter().any(|o| !b.kernel_options.contains(o));
        lacks(old, new) || lacks(new, old)
    });
/// The rule for `--allow-other`. Only root reloads, and its mounts allow others by default, so only the negation matters.
const ALLOW_OTHER_RELOAD_RULE: OptionReloadRule =
    Fixed("--allow-other", |old, new| old.no_allow_other != new.no_allow_other);

fn has_passthrough_off(args: &MountArgs) -> bool {
    args.passthrough == Passthrough::Off
}

/// Each row begins with the long names of the options that it describes.
const OPTIONS: &[(&str, OptionForwarding, OptionReloadRule, OptionVisibility)] = &[
    ("help foreground reload ready-pipe handed interim trial keep-stderr", CommandLineOnly, Ignored, Nobody),
    ("options", CommandLineOnly, KERNEL_OPTIONS_RELOAD_RULE, Everybody),
    (
        "preset no-make-mountpoint no-seal-mountpoint no-max-wait no-defer-temp-files",
        Command,
        Ignored,
        Nobody,
    ),
    ("no-supervise", Command, Fixed("--supervise", |_, new| new.no_supervise), Nobody),
    ("supervise", Supervisor, Ignored, Everybody),
    ("take-over", Supervisor, Ignored, Nobody),
    ("probation", Daemon, Changes, Everybody),
    ("watchdog", Both, Changes, Everybody),
    ("seal-mountpoint", Both, Changes, Everybody),
    ("make-mountpoint", Daemon, Ignored, Everybody),
    ("require-drive", Daemon, Changes, Host),
    ("read-only", Daemon, KERNEL_OPTIONS_RELOAD_RULE, Everybody),
    ("allow-other no-allow-other", Daemon, ALLOW_OTHER_RELOAD_RULE, Everybody),
    ("allow-idmap", Daemon, Fixed("--allow-idmap", |old, new| old.allow_idmap != new.allow_idmap), Everybody),
    (
        "passthrough",
        Daemon,
        Fixed("--passthrough off", |old, new| has_passthrough_off(old) != has_passthrough_off(new)),
        Everybody,
    ),
    ("tenant", Daemon, Fixed("--tenant", |old, new| old.tenant != new.tenant), Everybody),
    (
        "tenants coordinator coordinator-file log-file metrics-listen metrics-token-file",
        Daemon,
        Changes,
        Host,
    ),
    ("attach-legacy legacy-fsdir map-tenant", Daemon, Changes, Host),
    ("size max-keys high-watermark low-watermark min-free min-free-inodes", Daemon, Changes, Everybody),
    ("evict evict-queues evict-lifetime evict-ghosts order-interval", Daemon, Changes, Everybody),
    ("durability checksum direct-io defer-temp-files event-loops no-keep-awake", Daemon, Changes, Everybody),
    ("uncached-writes", Daemon, Changes, Everybody),
    (
        "fence-wait uid gid file-mode dir-mode log-level serve-without-drive max-wait no-lending",
        Daemon,
        Changes,
        Everybody,
    ),
];

/// One row of the table of mount options: how far an option is forwarded, what a reload does with it, and who sees it.
pub(in crate::cli::mount) struct OptionProperties {
    pub(in crate::cli::mount) reach: OptionForwarding,
    pub(in crate::cli::mount) reload: OptionReloadRule,
    pub(in crate::cli::mount) shown: OptionVisibility,
}

/// Looks a long option up in the table. An unknown one is taken to be of a later release, and goes to the daemon.
pub(super) fn properties_of_long_option(long: &str) -> OptionProperties {
    let found = OPTIONS.iter().find(|(names, ..)| names.split(' ').any(|name| name == long));
    let &(_, reach, reload, shown) = found.unwrap_or(&("", Daemon, Changes, Nobody));
    OptionProperties { reach, reload, shown }
}

/// Looks up the properties of one of a daemon's arguments, such as `--size=1G`.
pub(in crate::cli::mount) fn properties_of_argument(word: impl AsRef<OsStr>) -> OptionProperties {
    let word = word.as_ref().to_string_lossy();
    let mut parts = word.trim_start_matches('-').split('=');
    match (parts.next().unwrap_or_default(), parts.next()) {
        ("options", Some(it)) if properties_of_long_option(it).reach == Both => {
            OptionProperties { reach: Daemon, shown: Nobody, ..properties_of_long_option(it) }
        }
        // An empty value means that the option is not given. The unit passes `--require-drive=` for a store without a drive.
        (long, Some("")) if parts.next().is_none() => {
            OptionProperties { reach: Supervisor, ..properties_of_long_option(long) }
        }
        (long, _) => properties_of_long_option(long),
    }
}

/// The name of the first option in the table that differs between `old` and `new`, but that a reload cannot change.
pub(in crate::cli::mount) fn changed_unreloadable_option(
    old: &MountArgs,
    new: &MountArgs,
) -> Option<&'static str> {
    OPTIONS.iter().find_map(|(_, _, reload, _)| match reload {
        Fixed(name, differs) if differs(old, new) => Some(*name),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_option_has_one_row() {
        let mut tree = crate::cli::tree();
        tree.build();
        let mount = tree.find_subcommand("mount").unwrap();
        let options: BTreeSet<_> = mount.get_arguments().filter_map(clap::Arg::get_long).collect();
        let names = || OPTIONS.iter().flat_map(|(names, ..)| names.split(' '));
        let rows: BTreeSet<_> = names().collect();
        assert_eq!(options.symmetric_difference(&rows).next(), None, "give each option a row in OPTIONS");
        assert_eq!(rows.len(), names().count(), "an option has two rows");
    }

    #[test]
    fn a_reload_refuses_only_a_changed_effect() {
        let args = |options: &str| {
            let line = format!("fencefs mount /s /m {options}");
            crate::cli::parse_mount(line.split_whitespace().map(Into::into).collect()).unwrap().0
        };
        for (old, new, refused) in [
            ("--read-only -o noexec", "-o noexec,ro --size=1G", None),
            ("--passthrough=on --allow-other", "", None),
            ("-o noexec", "", Some("--read-only or an option such as -o noexec")),
            ("", "--read-only", Some("--read-only or an option such as -o noexec")),
            ("", "--no-supervise", Some("--supervise")),
            ("--no-allow-other", "--no-allow-other --allow-other", Some("--allow-other")),
            ("", "--allow-idmap", Some("--allow-idmap")),
            ("--passthrough=OFF", "--passthrough=auto", Some("--passthrough off")),
            ("--tenant=a", "--tenant=b", Some("--tenant")),
        ] {
            assert_eq!(changed_unreloadable_option(&args(old), &args(new)), refused, "{old}, then {new}");
        }
    }
}
