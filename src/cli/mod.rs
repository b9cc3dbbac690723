//! Commands for people: the clap tree, a file or folder for each command, and `shared` for what several of them use.
//!
//! This is the only layer that prints. Results go to stdout, and errors to stderr as one line `fencefs: what: why`. The
//! exit status is 0 for success, 1 for a failure, 2 for an invalid command line (clap prints why), and 3 if the daemon did
//! not answer. `fsck` exits with 4 if it has repaired all errors.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::control::reply;
use crate::error::{Error, Kind, Result};
use crate::printable::{self, escape_and_join_lines};
use mount::options::kept::OptionsInForce;
use mount::options::{fstab, preset, spelled};
use shared::outlet;
use shared::{argv, unit_file};

mod bench;
mod bump;
mod doctor;
mod events;
mod evict;
mod forget;
mod fsck;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod guard;
mod import;
mod list;
mod mount;
mod path;
mod pin;
mod prefetch;
mod quota;
mod relay;
mod reload;
mod remove_all;
mod requests;
mod retry;
mod shared;
mod status;
mod umount;

/// A filesystem for the KV caches of LLM engines: atomic values, eviction within a quota, and confirmed removals.
#[derive(Debug, Parser)]
#[command(
    name = "fencefs",
    version,
    disable_version_flag = true,
    max_term_width = 100,
    arg_required_else_help = true,
    after_help = "A mount also takes commands through its control file, MOUNTPOINT/.fencefs/control. This line \
                  clears the tenant a, and succeeds only once the removal is complete:\n\n  \
                  echo \"remove-all tenant=a wait=60s\" > MOUNTPOINT/.fencefs/control\n\n\
                  Read the file for the reply. The line \"help\" lists the commands."
)]
struct Cli {
    /// Print version
    #[arg(short = 'V', long, action = clap::ArgAction::Version)]
    version: Option<bool>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Mount(Box<mount::args::MountArgs>),
    #[command(alias = "unmount")]
    Umount(umount::UmountArgs),
    Reload(reload::ReloadArgs),
    List(list::ListArgs),
    Status(status::StatusArgs),
    Doctor(doctor::DoctorArgs),
    RemoveAll(remove_all::RemoveAllArgs),
    Requests(requests::RequestsArgs),
    Events(events::EventsArgs),
    Retry(retry::RetryArgs),
    Quota(quota::QuotaArgs),
    Evict(evict::EvictArgs),
    Prefetch(prefetch::PrefetchArgs),
    Bench(bench::BenchArgs),
    Pin(pin::PinArgs),
    Unpin(pin::UnpinArgs),
    Path(path::PathArgs),
    Fsck(fsck::FsckArgs),
    Import(import::ImportArgs),
    Forget(forget::ForgetArgs),
    Bump(bump::BumpLedgerGenerationArgs),
    #[command(hide = true)]
    Guard(guard::AbortOnDaemonDeathArgs),
    #[command(hide = true)]
    CheckDrive(mount::drive_check::Drive),
    #[command(hide = true)]
    Relay(relay::RelayArgs),
    #[command(hide = true)]
    BenchLoad(bench::script::LoadArgs),
}

/// The clap tree of all commands, from which the manual pages and shell completions are generated.
pub fn tree() -> clap::Command {
    Cli::command()
}

/// Parses the command line and runs it.
pub fn main() -> ExitCode {
    crate::os::inheritance::reset_signals();
    let status = run_and_print_error();
    outlet::flush_before_exit(if status == ExitCode::SUCCESS {
        outlet::EXIT_FLUSH_TIMEOUT
    } else {
        outlet::FAILURE_EXIT_FLUSH_TIMEOUT
    });
    status
}

fn run_and_print_error() -> ExitCode {
    match dispatch(std::env::args_os().collect()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(EarlyExit::Status(status)) => ExitCode::from(status),
        Err(EarlyExit::Usage(e)) => {
            let status = u8::try_from(e.exit_code()).unwrap_or(2);
            // A failure to print the help, as to a closed pipe, does not change the exit status.
            drop(e.print());
            ExitCode::from(status)
        }
        // The reader of stdout has closed it, as `| head` does. That needs no error message.
        Err(EarlyExit::Failed(e)) if e.kind() == Kind::Io(libc::EPIPE) => ExitCode::FAILURE,
        Err(EarlyExit::Failed(e)) => {
            print_to_stderr(&e.to_string());
            ExitCode::from(e.exit_status())
        }
    }
}

fn dispatch(argv: Vec<OsString>) -> Result<(), EarlyExit> {
    if argv.first().is_some_and(|program| Path::new(program).ends_with("umount.fuse.fencefs")) {
        return umount::run_as_umount_helper(&argv[1..]);
    }
    let Some(argv) = argv::put_subcommand_first(argv) else { return Ok(()) };
    let mistakes = unit_file::check_file_if_started_by_unit(&argv);
    for unit_file::ConfigMistake { is_fatal, message, cure } in &mistakes {
        print_to_stderr(&format!("{}{message} ({cure})", if *is_fatal { "" } else { "warning: " }));
    }
    if mistakes.iter().any(|mistake| mistake.is_fatal) {
        return Err(EarlyExit::Status(2));
    }
    run(parse(argv).map_err(EarlyExit::Usage)?)
}

/// Why a command ends early. Each variant decides the exit status and what is still to be printed.
enum EarlyExit {
    Usage(clap::Error),
    Failed(Error),
    /// The command has printed all that it has to say, and ends with this status.
    Status(u8),
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> EarlyExit {
        EarlyExit::Failed(error)
    }
}

/// A parsed command line. For `mount`, it also has the arguments with which the daemon is started.
struct ParsedCommandLine {
    command: Command,
    daemon_argv: Vec<OsString>,
    /// The words that were given, with those of `-o` as long options.
    given: Vec<OsString>,
    /// Whether the command has the option `--json`, and was given it.
    is_json: bool,
}

fn parse(argv: Vec<OsString>) -> Result<ParsedCommandLine, clap::Error> {
    parse_over(argv, None)
}

/// Parses a command line. For `mount`, explicit options override those of `-o`, which override those `in_force`, which
/// override the preset and the defaults.
fn parse_over(
    mut argv: Vec<OsString>,
    in_force: Option<&OptionsInForce>,
) -> Result<ParsedCommandLine, clap::Error> {
    let mut root = Cli::command();
    let typed = argv.clone();
    let mut matches = match root.try_get_matches_from_mut(&argv) {
        Err(e) if argv.get(1).is_some_and(|command| command == "mount") => {
            return Err(fstab::improve_unknown_option_error(&mut root, e));
        }
        Err(e) if e.kind() == ErrorKind::InvalidSubcommand => {
            return Err(improve_unknown_command_error(&mut root, e));
        }
        matches => matches?,
    };
    let mut kernel_options = Vec::new();
    let mut remount = None;
    let mut given = Vec::new();
    if let Some(("mount", mount)) = matches.subcommand() {
        let kept = in_force.map(|it| it.kernel_options.clone()).unwrap_or_default();
        let mut expanded = fstab::expand(&mut root, [kept.clone(), fstab::option_lists(mount)].concat())?;
        if let Some(in_force) = in_force.filter(|_| expanded.remount) {
            // A remount sets the kernel's options itself, and mount(8) repeats those that the kernel lists.
            expanded.kernel_options = kept;
            let is_repeated = |word: &OsString| word == "--allow-other" && in_force.allows_others();
            expanded.long_options.retain(|word| word != "--read-only" && !is_repeated(word));
        }
        kernel_options = expanded.kernel_options;
        remount = expanded.remount.then_some(typed);
        argv.splice(2..2, expanded.long_options);
        given.clone_from(&argv);
        argv.splice(2..2, in_force.map(|it| it.long_options_except(&given)).unwrap_or_default());
        matches = root.try_get_matches_from_mut(&argv)?;
    }
    if let Some(("mount", mount)) = matches.subcommand() {
        let is_spelled_out = in_force.is_some() || mount.get_flag("ready_pipe");
        argv.splice(2..2, preset::options(mount, is_spelled_out));
        matches = root.try_get_matches_from_mut(&argv)?;
    }
    let daemon_argv = match matches.subcommand() {
        Some(("mount", mount)) => spelled::daemon_argv(&root, mount, &kernel_options),
        _ => Vec::new(),
    };
    let mut command = Cli::from_arg_matches(&matches)?.command;
    if let Command::Mount(args) = &mut command {
        args.set_kernel_options(kernel_options, remount);
        args.refuse_conflicting_options().map_err(|e| fstab::usage_error(&mut root, &e.to_string()))?;
    }
    if let Command::Import(args) = &command {
        let import = root.find_subcommand_mut("import").expect("import is a command of the tree");
        args.refuse_conflicting_options().map_err(|e| import.error(ErrorKind::ValueValidation, e))?;
    }
    let is_json =
        matches.subcommand().is_some_and(|(_, it)| matches!(it.try_get_one::<bool>("json"), Ok(Some(true))));
    Ok(ParsedCommandLine { command, daemon_argv, given, is_json })
}

/// Improves clap's error for an unknown command: gives advice for common guesses, and suggests no hidden command.
fn improve_unknown_command_error(root: &mut clap::Command, mut error: clap::Error) -> clap::Error {
    let typed = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    let advice = match typed.as_str() {
        "upgrade" | "update" | "restart" => Some(
            "to hand the mount to a new daemon, run `fencefs reload MOUNTPOINT`, or `systemctl reload fencefs@NAME`",
        ),
        "purge" | "clear" => {
            Some("to delete a tenant's keys, run `fencefs remove-all MOUNTPOINT --tenant NAME`")
        }
        "flush" => Some(
            "`sync MOUNTPOINT` writes values to the disk, and `fencefs remove-all MOUNTPOINT --tenant NAME` deletes a tenant's keys",
        ),
        "top" => Some("for a live view, run `fencefs status MOUNTPOINT --watch`"),
        _ => None,
    };
    if let Some(advice) = advice {
        return root.error(ErrorKind::InvalidSubcommand, format!("there is no command {typed}: {advice}"));
    }
    if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand) {
        similar.retain(|name| !root.find_subcommand(name).is_some_and(clap::Command::is_hide_set));
        if !similar.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        }
    }
    error
}

/// Parses the command line of a running `fencefs mount`. Returns its arguments, and those of its daemon.
fn parse_mount(argv: Vec<OsString>) -> Result<(Box<mount::args::MountArgs>, Vec<OsString>)> {
    match parse(argv::put_subcommand_first(argv).unwrap_or_default()) {
        Ok(ParsedCommandLine { command: Command::Mount(args), daemon_argv, .. }) => Ok((args, daemon_argv)),
        _ => Err(Error::new(
            Kind::Unsupported,
            "this version does not understand the options of the running mount",
        )),
    }
}

/// What [`parse_mount`] returns, and the words that were given.
type ParsedReload = (Box<mount::args::MountArgs>, Vec<OsString>, Vec<OsString>);

/// Parses a command line of `mount` as a reload that keeps the other options in force.
fn parse_reload(mut argv: Vec<OsString>, in_force: &OptionsInForce) -> Result<ParsedReload, EarlyExit> {
    argv.insert(2, "--reload".into());
    let parsed = parse_over(argv, Some(in_force)).map_err(EarlyExit::Usage)?;
    let Command::Mount(mut args) = parsed.command else { return Err(EarlyExit::Status(2)) };
    args.keeps_options_of = in_force.supervised_daemon;
    Ok((args, parsed.daemon_argv, parsed.given))
}

/// Runs a command. With `--json`, a failure is also printed on stdout, in the form of the control file's error replies.
fn run(parsed: ParsedCommandLine) -> Result<(), EarlyExit> {
    let is_json = parsed.is_json;
    match run_subcommand(parsed) {
        Err(EarlyExit::Failed(e)) if is_json && e.kind() != Kind::Io(libc::EPIPE) => {
            // Ignore a failure to print, so that stderr still reports the original error.
            drop(print(reply::failure(&e)));
            Err(e.into())
        }
        outcome => outcome,
    }
}

fn run_subcommand(parsed: ParsedCommandLine) -> Result<(), EarlyExit> {
    match parsed.command {
        Command::Mount(args) => mount::run(&args, &parsed.daemon_argv)?,
        Command::Umount(args) => umount::run(&args)?,
        Command::Reload(args) => reload::run(&args)?,
        Command::List(args) => list::run(&args)?,
        Command::Status(args) => status::run(&args)?,
        Command::Doctor(args) => doctor::run(&args)?,
        Command::RemoveAll(args) => remove_all::run(&args)?,
        Command::Requests(args) => requests::run(&args)?,
        Command::Events(args) => events::run(&args)?,
        Command::Retry(args) => retry::run(&args)?,
        Command::Quota(args) => quota::run(&args)?,
        Command::Evict(args) => evict::run(&args)?,
        Command::Prefetch(args) => prefetch::run(&args)?,
        Command::Bench(args) => bench::run(&args)?,
        Command::BenchLoad(args) => bench::script::run(&args)?,
        Command::Pin(args) if args.list => pin::list(&args.files)?,
        Command::Pin(args) => pin::pin(&args.files, args.seconds)?,
        Command::Unpin(args) => pin::unpin(&args.files)?,
        Command::Path(args) => path::run(&args)?,
        Command::Fsck(args) => fsck::run(&args)?,
        Command::Import(args) => import::run(&args)?,
        Command::Forget(args) => forget::run(&args)?,
        Command::Bump(args) => bump::run(&args)?,
        Command::Guard(args) => guard::run(&args)?,
        Command::CheckDrive(drive) => drive.print_fault()?,
        Command::Relay(args) => relay::run(&args)?,
    }
    Ok(())
}

/// Returns a function for `map_err` that turns an OS error into the error "cannot VERB PATH".
fn os_error_mapper<E: Into<std::io::Error>>(verb: &str, path: &Path) -> impl Fn(E) -> Error + Copy {
    move |e| Error::os(format!("cannot {verb} {}", path.display()), e)
}

/// Writes lines to stdout, with control characters escaped. A closed stdout gives an error, not a panic.
fn print(text: impl AsRef<str>) -> Result<()> {
    print_unescaped(&printable::lines(text.as_ref()))
}

/// Writes text to stdout unchanged, so that a terminal obeys its escape sequences.
fn print_unescaped(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .map_err(|e| Error::os("cannot write the result", e))
}

/// Writes the line `fencefs: MESSAGE` to stderr. A failure to write it is ignored.
fn print_to_stderr(message: &str) {
    let line = format!("fencefs: {}\n", escape_and_join_lines(message));
    match outlet::stderr_log_writer() {
        Some(outlet) => outlet.send(line.as_bytes()),
        None => drop(std::io::stderr().write_all(line.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    fn parsed(line: &[&str]) -> Result<ParsedCommandLine, clap::Error> {
        parse(std::iter::once("fencefs").chain(line.iter().copied()).map(OsString::from).collect())
    }

    fn mount_args(line: &[&str]) -> mount::args::MountArgs {
        match parsed(line).unwrap().command {
            Command::Mount(args) => *args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_tree_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn each_file_or_folder_is_a_command() {
        let tree = Cli::command();
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/cli")).unwrap() {
            let name = entry.unwrap().path().file_stem().unwrap().to_str().unwrap().replace('_', "-");
            let is_known =
                tree.find_subcommand(&name).is_some() || ["mod", "shared", "fuzz"].contains(&&*name);
            assert!(
                is_known,
                "src/cli: {name} is no command, so move it into its command's folder or into shared/"
            );
        }
    }

    #[test]
    fn what_means_nothing_exits_with_2() {
        for line in [
            &["mount"][..],
            &["mount", "/s"],
            &["mount", "/s", "/m", "--bogus"],
            &["mount", "/s", "/m", "--size", "lots"],
            &["mount", "/s", "/m", "--size", "0"],
            &["mount", "/s", "/m", "--evict", "mru"],
            &["mount", "/s", "/m", "--tenant", ".a"],
            &["mount", "/s", "/m", "--uid", "4294967295"],
            &["mount", "/s", "/m", "--high-watermark", "80", "--low-watermark", "90"],
            &["mount", "/s", "/m", "--checksum", "maybe"],
            &["mount", "/s", "/m", "--map-tenant", "a=b"],
            &["mount", "/s", "/m", "--legacy-fsdir", "records"],
            &["mount", "/s", "/m", "--attach-legacy", "/l", "--map-tenant", "a"],
            &["mount", "/s", "/m", "--attach-legacy", "/l", "--map-tenant", "a=b", "--map-tenant", "a=c"],
            &["mount", "/s", "/m", "--coordinator", "remote"],
            &["mount", "/s", "/m", "--coordinator", "etcd://h:2379"],
            &["mount", "/s", "/m", "--coordinator", "etcd://h:2379/p?user=u&password=p"],
            &["mount", "/s", "/m", "--coordinator", "etcd://h:2379/p?cert=c"],
            &["mount", "/s", "/m", "--metrics-listen", "9100"],
            &["mount", "/s", "/m", "--metrics-listen", "example:9100"],
            &["mount", "/s", "/m", "-o", "bogus"],
            &["mount", "/s", "/m", "-o", "size"],
            &["mount", "/s", "/m", "-o", "size=10G,ready-pipe"],
            &["mount", "/s", "/m", "-o", "help"],
            &["mount", "/s", "/m", "-o", "options=ro"],
            &["mount", "/s", "/m", "-o", "allow_other=1"],
            &["mount", "\u{feff}/s", "/m"],
            &["-v", "umount", "/m"],
            &["umount"],
            &["quota", "/m", "lots"],
            &["evict", "/m"],
            &["evict", "/m", "101"],
            &["mount", "/s", "/m", "--size", "0%"],
            &["mount", "/s", "/m", "--min-free", "100%"],
            &["mount", "/s", "/m", "--take-over", "--no-supervise"],
            &["mount", "/s", "/m", "--supervise", "--watchdog", "0"],
            &["remove-all", "/m", "--global", "--tenant", "a"],
            &["remove-all", "/m", "--global", "--logical"],
            &["remove-all", "/m", "--tenant", "../a"],
            &["remove-all", "/m", "--tenant", "a", "--timeout", "5"],
            &["retry"],
            &["retry", "/m", "--generation", "0"],
            &["forget", "/m"],
            &["forget", "/m", "--storage", "it"],
            &["bump"],
            &["bump", "--coordinator", "etcd://h:2379"],
            &["path", "/s", "key"],
            &["fsck"],
            &["fsck", "/s", "--fix"],
            &["import", "/s"],
            &["import", "--from", "/d"],
            &["import", "/s", "--from", "/d", "--map-tenant", "a"],
            &["import", "/s", "--from", "/d", "--map-tenant", "a=.b"],
            &["import", "/s", "--from", "/d", "--map-tenant", "a=b", "--map-tenant", "a=c"],
            &["import", "/s", "--from", "/d", "--high-watermark", "80", "--low-watermark", "90"],
            &["pin"],
            &["nonsense"],
        ] {
            assert_eq!(parsed(line).err().map(|e| e.exit_code()), Some(2), "{line:?}");
        }
    }

    #[test]
    fn conflicting_values_show_the_usage_of_their_own_command() {
        for command in [&["mount", "/s", "/m"][..], &["import", "/s", "--from", "/d"]] {
            let line = [command, &["--high-watermark", "80", "--low-watermark", "90"]].concat();
            let error = parsed(&line).err().unwrap().to_string();
            assert!(error.contains(&format!("Usage: fencefs {}", command[0])), "{error}");
        }
    }

    #[test]
    fn what_people_type_for_a_command_is_taken() {
        assert!(matches!(parsed(&["unmount", "/m"]).unwrap().command, Command::Umount(_)));
        let version = parsed(&["-V"]).err().unwrap();
        assert_eq!((version.kind(), version.exit_code()), (clap::error::ErrorKind::DisplayVersion, 0));
        for line in [&["mount", "/s", "/m", "--read-only"][..], &["mount", "/s", "/m", "-o", "read_only"]] {
            assert_eq!(mount_args(line).mount_settings(false).kernel_options, ["ro"]);
        }
    }

    #[test]
    fn options_of_other_programs_are_answered_with_ours() {
        for (option, advice) in [
            ("--quota", "--size"),
            ("--cache-size=1G", "--size"),
            ("--ttl", "fencefs quota"),
            ("--daemon", "by default"),
        ] {
            let error = parsed(&["mount", "/s", "/m", option, "1G"]).err().unwrap();
            assert!(error.exit_code() == 2 && error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn an_unknown_command_gets_advice_and_no_internal_command() {
        let answer = |command| parsed(&[command, "/m"]).err().unwrap();
        for (command, advice) in [
            ("upgrade", "systemctl reload"),
            ("purge", "remove-all"),
            ("clear", "remove-all"),
            ("flush", "sync"),
            ("top", "--watch"),
        ] {
            let error = answer(command);
            assert!(error.exit_code() == 2 && error.to_string().contains(advice), "{error}");
        }
        assert!(!answer("replay").to_string().contains("'relay'"));
        assert!(answer("staus").to_string().contains("'status'"));
    }

    #[test]
    fn a_sloppy_mount_skips_only_unknown_options() {
        let args = mount_args(&["mount", "/s", "/m", "-o", "bogus,size=1G", "-o", "sloppy"]);
        assert_eq!(args.store_settings().unwrap().quota.size_bytes, Some(1 << 30));
        assert_refused(
            parsed(&["mount", "/s", "/m", "-o", "size=lots,sloppy"]),
            "does not begin with a number",
        );
    }

    #[test]
    fn fstab_options_are_the_long_options() {
        let args = mount_args(&[
            "mount",
            "/s",
            "/m",
            "-o",
            "rw,nofail,_netdev,x-systemd.automount,comment=x,size=10G,evict=lru,tenant=a,coordinator=local",
            "-o",
            "file-mode=0640,dir_mode=0750,allow_other,fence_wait=2s,nosuid,ro,noatime,user",
        ]);
        let store = args.store_settings().unwrap();
        let mount = args.mount_settings(false);
        assert_eq!(store.quota.size_bytes, Some(10 << 30));
        assert_eq!(mount.fence_wait.as_secs(), 2);
        assert_eq!(mount.tenant.unwrap().as_str(), "a");
        assert_eq!((mount.file_mode, mount.dir_mode), (Some(0o640), Some(0o750)));
        assert!(mount.allow_other);
        assert_eq!(mount.kernel_options, ["nosuid", "ro", "noatime"]);
    }

    #[test]
    fn a_legacy_directory_reaches_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let list = format!("attach_legacy={},map_tenant=team:1=a,legacy_fsdir=records", path.display());
        let daemon = parsed(&["mount", "-o", &list, "/s", "/m", "--map-tenant", "b=c"]).unwrap().daemon_argv;
        let argv = std::iter::once(OsString::from("fencefs")).chain(daemon).collect();
        let Command::Mount(args) = parse(argv).unwrap().command else { panic!("not a mount") };
        let attach = args.attach_legacy_settings(Path::new("/m")).unwrap().unwrap();
        assert_eq!((&attach.dir, attach.fsdir.to_str()), (&path, Some("records")));
        assert_eq!(attach.tenants, ["b=c", "team:1=a"]);
        assert_refused(args.attach_legacy_settings(&path), "inside one another");
        assert_refused(args.attach_legacy_settings(&path.join("records/m")), "inside one another");
        assert_eq!(mount_args(&["mount", "/s", "/m"]).attach_legacy_settings(&path).unwrap(), None);
    }

    #[test]
    fn the_command_line_overrides_fstab_options() {
        let args =
            mount_args(&["mount", "-o", "size=1G,allow_other", "/s", "/m", "--size=2G", "--no-allow-other"]);
        assert_eq!(args.store_settings().unwrap().quota.size_bytes, Some(2 << 30));
        assert!(!args.mount_settings(true).allow_other);
        let default = mount_args(&["mount", "/s", "/m"]);
        assert!(default.mount_settings(true).allow_other);
        assert!(!default.mount_settings(false).allow_other);
    }

    #[test]
    fn the_daemon_gets_the_same_settings() {
        let line = ["mount", "-o", "size=1G,ro,allow-other", "--max-keys", "5", "--", "-s", "m"];
        let daemon = parsed(&line).unwrap().daemon_argv;
        assert_eq!(daemon[..5], ["mount", "./-s", "m", "--foreground", "--ready-pipe"]);
        let mut argv = vec![OsString::from("fencefs")];
        argv.extend(daemon);
        let Command::Mount(args) = parse(argv).unwrap().command else { panic!("not a mount") };
        assert!(args.foreground && args.ready_pipe);
        let store = args.store_settings().unwrap();
        assert_eq!((store.quota.size_bytes, store.quota.max_keys), (Some(1 << 30), Some(5)));
        assert_eq!(args.mount_settings(false).kernel_options, ["ro"]);
        assert!(args.mount_settings(false).allow_other);
    }

    #[test]
    fn messages_are_one_line() {
        assert_eq!(escape_and_join_lines("/mnt\r: missing"), "/mnt\\u000d: missing");
        assert_eq!(escape_and_join_lines("a:\n  b\r\n\nc\x1b\n"), "a:; b; c\\u001b");
    }
}
