//! `-o OPT,OPT...`: options in the manner of fstab.
//!
//! The name of a long option of `mount` becomes that option, and goes through the same parser. Options for the kernel are
//! passed on, and those of mount(8) and systemd are ignored. Anything else is a usage error.
//!
//! `x-fencefs.NAME` is the option NAME in a version that has it. Every other version ignores it, so one line
//! suits several versions.

use std::ffi::OsString;

use clap::ArgMatches;
use clap::error::{ContextKind, ErrorKind};

use super::table::{self, OptionForwarding};
use crate::config;

/// The options of `-o`, sorted by who interprets them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct ClassifiedFstabOptions {
    /// Long options, as they would be typed.
    pub(in crate::cli) long_options: Vec<OsString>,
    /// Options that the kernel interprets.
    pub(in crate::cli) kernel_options: Vec<String>,
    /// Whether `-o` has `remount`, so that the options are for an existing mount.
    pub(in crate::cli) remount: bool,
}

/// Options that the kernel interprets, each with its opposite, which it cancels.
const KERNEL_OPTIONS_WITH_OPPOSITES: [(&str, &str); 13] = [
    ("ro", "rw"),
    ("noexec", "exec"),
    ("exec", "noexec"),
    ("suid", "nosuid"),
    ("nosuid", "suid"),
    ("dev", "nodev"),
    ("nodev", "dev"),
    ("noatime", "atime"),
    ("atime", "noatime"),
    ("sync", "async"),
    ("async", "sync"),
    ("dirsync", ""),
    ("rw", "ro"),
];

/// Options that need nothing from fencefs, as lists of words.
const IGNORED_FSTAB_OPTIONS: [&str; 4] = [
    // mount(8) and systemd read these.
    "defaults auto noauto user nouser users nousers owner noowner group nogroup nofail _netdev _rnetdev comment",
    // These change nothing on a FUSE mount.
    "relatime norelatime diratime nodiratime strictatime nostrictatime lazytime nolazytime",
    "iversion noiversion silent loud",
    // Other FUSE filesystems take these options. fencefs always behaves as they ask.
    "default_permissions big_writes large_read async_read auto_cache nonempty use_ino readdir_ino",
];

/// Options of other FUSE filesystems that mean nothing here, as lists of words, each with what to do instead.
const OTHER_FILESYSTEMS_OPTIONS: [(&str, &str); 13] = [
    ("debug", "log-level=debug logs every request"),
    ("allow_root", "use allow_other; file permissions still apply"),
    ("umask", "use file-mode and dir-mode"),
    ("kernel_cache writeback_cache direct_io noforget remember", CACHE_OPTIONS_ADVICE),
    ("entry_timeout attr_timeout negative_timeout ac_attr_timeout", CACHE_OPTIONS_ADVICE),
    ("auto_unmount", "fencefs mount and fencefs umount remove a dead daemon's mount"),
    ("fsname", "the mount's source is always the store's path"),
    ("subtype", "the type is always fuse.fencefs"),
    ("max_read max_write max_readahead sync_read", TUNING_OPTIONS_ADVICE),
    ("max_background congestion_threshold max_threads max_idle_threads clone_fd", TUNING_OPTIONS_ADVICE),
    ("hard_remove", "a deleted file always stays readable while it is open"),
    ("intr", "a request that the daemon has taken cannot be interrupted"),
    ("modules", "fencefs has no modules"),
];

const CACHE_OPTIONS_ADVICE: &str = "fencefs manages the kernel's caches itself";
const TUNING_OPTIONS_ADVICE: &str = "the daemon chooses it";

/// The values of every `-o` on a command line, in order.
pub(in crate::cli) fn option_lists(mount: &ArgMatches) -> Vec<String> {
    mount.get_many::<String>("options").into_iter().flatten().cloned().collect()
}

/// Sorts the options of every `-o` into long options and kernel options. `root` is the whole clap tree.
pub(in crate::cli) fn expand(
    root: &mut clap::Command,
    given: Vec<String>,
) -> Result<ClassifiedFstabOptions, clap::Error> {
    let options: Vec<_> = given.iter().flat_map(|list| split_option_list(config::typed(list))).collect();
    let remount = options.iter().any(|option| option == "remount");
    // `mount -s` asks to skip unknown options. For a remount, mount(8) repeats the options that the kernel lists.
    let skips_unknown = remount || options.iter().any(|option| option == "sloppy");
    let mut expanded = ClassifiedFstabOptions { remount, ..ClassifiedFstabOptions::default() };
    for option in options {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value.trim())),
            None => (option.as_str(), None),
        };
        let name = name.trim().to_ascii_lowercase();
        let long = name.strip_prefix("x-fencefs.").unwrap_or(&name).replace('_', "-");
        let long = if long == "x-mount.mkdir" { "make-mountpoint".to_owned() } else { long };
        let is_in = |words: &str| words.split(' ').any(|word| word == name);
        let kernel =
            KERNEL_OPTIONS_WITH_OPPOSITES.iter().find(|(kernel, _)| *kernel == name && value.is_none());
        if let Some((kernel, opposite)) = kernel {
            expanded.kernel_options.retain(|o| o != opposite && o != kernel);
            // `rw` and `async` are the defaults, so they only cancel their opposites.
            if !matches!(*kernel, "rw" | "async") {
                expanded.kernel_options.push((*kernel).to_owned());
            }
        } else if let Some(takes_value) = takes_value(root, &long) {
            if takes_value && value.is_none() {
                return Err(usage_error(root, &format!("the option {name} in -o has no value ({name}=...)")));
            }
            // mount(8) allows `x-mount.mkdir=MODE`. The mode is ignored.
            let value = value.filter(|_| takes_value || name != "x-mount.mkdir");
            let typed = value.map_or(format!("--{long}"), |value| format!("--{long}={value}"));
            expanded.long_options.push(typed.into());
        } else if !skips_unknown && !IGNORED_FSTAB_OPTIONS.into_iter().any(is_in) && !name.starts_with("x-") {
            let sentence = match OTHER_FILESYSTEMS_OPTIONS.iter().find(|(others, _)| is_in(others)) {
                Some((_, instead)) => format!("leave {name} out of -o: {instead}"),
                None => format!(
                    "unknown option {name:?} in -o (fencefs mount --help lists them; a comma within a value is written \\, there)"
                ),
            };
            return Err(usage_error(root, &sentence));
        }
    }
    Ok(expanded)
}

/// Options that `fencefs mount` lacks but users tend to try, each with what to use instead.
const COMMON_WRONG_OPTIONS: [(&str, &str); 7] = [
    ("--daemon", "fencefs mount goes to the background by default"),
    ("--quota", STORE_QUOTA_ADVICE),
    ("--cache-size", STORE_QUOTA_ADVICE),
    ("--free-space-ratio", "use --min-free, such as --min-free 20%"),
    (
        "--ttl",
        "a time to live is set for a tenant, in --tenants FILE or after mounting: fencefs quota MOUNTPOINT --tenant NAME --ttl 1h",
    ),
    (
        "--reserve",
        "a reserve is set for a tenant, in --tenants FILE or after mounting: fencefs quota MOUNTPOINT --tenant NAME --reserve 1G",
    ),
    (
        "--config",
        "put the options in fstab, or in /etc/fencefs/NAME.conf for the systemd unit; --tenants FILE declares tenants",
    ),
];

const STORE_QUOTA_ADVICE: &str = "use --size for the store's quota, and `fencefs quota` for a tenant's";

/// Replaces clap's guess at an unknown option of `mount` where the user's intent is known.
pub(in crate::cli) fn improve_unknown_option_error(
    root: &mut clap::Command,
    error: clap::Error,
) -> clap::Error {
    let unknown = error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument);
    match COMMON_WRONG_OPTIONS
        .iter()
        .find(|(name, _)| unknown.is_some_and(|unknown| unknown.to_string() == *name))
    {
        Some((name, instead)) => usage_error(root, &format!("there is no option {name}: {instead}")),
        None => error,
    }
}

/// A usage error of `fencefs mount`.
pub(in crate::cli) fn usage_error(root: &mut clap::Command, message: &str) -> clap::Error {
    let mount = root.find_subcommand_mut("mount").expect("mount is a command of the tree");
    mount.error(ErrorKind::ValueValidation, message)
}

/// Whether a long option takes a value. `None` if it is no option that fstab may name.
fn takes_value(root: &clap::Command, long: &str) -> Option<bool> {
    let mount = root.find_subcommand("mount").expect("mount is a command of the tree");
    let arg = mount.get_arguments().find(|arg| arg.get_long() == Some(long))?;
    (table::properties_of_long_option(long).reach != OptionForwarding::CommandLineOnly)
        .then(|| arg.get_action().takes_values())
}

/// Splits a list of options at its commas, and drops empty options. A comma stays in a value if it is written `\,`, or if
/// the whole value is in quotes.
fn split_option_list(list: &str) -> Vec<String> {
    let mut options = vec![String::new()];
    let mut rest = list;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        let option = options.last_mut().expect("never empty");
        let is_value = c == '=' && !option.contains('=');
        if let Some((value, after)) = split_off_quoted_value(rest).filter(|_| is_value) {
            option.push_str(&format!("={value}"));
            rest = after;
        } else if c == '\\' && rest.starts_with([',', '\\']) {
            option.push_str(&rest[..1]);
            rest = &rest[1..];
        } else if c == ',' {
            options.push(String::new());
        } else {
            option.push(c);
        }
    }
    options.retain(|o| !o.is_empty());
    options
}

/// Splits `"VALUE",REST` into `VALUE` and `,REST`. Returns `None` unless the quotes enclose the option's whole value.
fn split_off_quoted_value(text: &str) -> Option<(&str, &str)> {
    let (value, after) = text.strip_prefix('"')?.split_once('"')?;
    (after.is_empty() || after.starts_with(',')).then_some((value, after))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn expanded(list: &str) -> Result<ClassifiedFstabOptions, clap::Error> {
        expand(&mut crate::cli::Cli::command(), vec![list.to_owned()])
    }

    #[test]
    fn commas_split_unless_escaped() {
        assert_eq!(split_option_list("a,b=c\\,d,,e\\\\,"), ["a", "b=c,d", "e\\"]);
        assert!(split_option_list("").is_empty());
        assert_eq!(split_option_list("\\"), ["\\"]);
        assert_eq!(split_option_list("a=\"b,c\",d=\"e,f"), ["a=b,c", "d=\"e", "f"]);
    }

    #[test]
    fn the_last_of_two_opposites_wins() {
        assert_eq!(expanded("ro,noexec,exec,nosuid,ro").unwrap().kernel_options, ["exec", "nosuid", "ro"]);
        assert_eq!(expanded("ro,rw").unwrap(), ClassifiedFstabOptions::default());
        assert_eq!(expanded("sync,async,rw,nofail,x-a=b").unwrap(), ClassifiedFstabOptions::default());
    }

    #[test]
    fn a_prefixed_option_counts_only_if_this_version_has_it() {
        let e = expanded("x-fencefs.max-wait=1s,x-fencefs.of-a-later-release=1").unwrap();
        assert_eq!(e.long_options, ["--max-wait=1s"]);
    }

    #[test]
    fn options_are_sorted() {
        let e = expanded("max_keys=5,no_allow_other,log-file=/a b,comment=z,dirsync").unwrap();
        assert_eq!(e.long_options, ["--max-keys=5", "--no-allow-other", "--log-file=/a b"]);
        assert_eq!(e.kernel_options, ["dirsync"]);
        assert_eq!(expanded("Size=\"10G\"").unwrap().long_options, ["--size=10G"]);
        let spaced = expanded("\u{feff}\"Size = 10G , RO\"\r").unwrap();
        assert_eq!(
            (spaced.long_options, spaced.kernel_options),
            (vec!["--size=10G".into()], vec!["ro".into()])
        );
        assert_eq!(expanded("big_writes,use_ino,nonempty").unwrap(), ClassifiedFstabOptions::default());
        let refused = expanded("kernel_cache").unwrap_err().to_string();
        assert!(refused.contains("leave kernel_cache out"), "{refused}");
        assert_eq!(expanded("X-mount.mkdir").unwrap().long_options, ["--make-mountpoint"]);
        assert_eq!(expanded("x-mount.mkdir=0755").unwrap().long_options, ["--make-mountpoint"]);
        let again = expanded("rw,nosuid,user_id=0,allow_other,remount,ro").unwrap();
        assert!(again.remount && again.kernel_options == ["nosuid", "ro"]);
        for bad in
            ["bogus", "quota=1G", "f", "foreground", "ready_pipe", "x", "ro=1", "coordinated=x", "=5", "size"]
        {
            crate::error::assert_refused(
                expanded(bad),
                if bad == "size" { "has no value" } else { "unknown option" },
            );
        }
    }
}
