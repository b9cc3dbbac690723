//! Where a daemon logs: to `--log-file`, else to stderr in the foreground and to syslog in the background.

mod limit;
mod syslog;

use std::fs::{File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Instant;

use log::{Level, LevelFilter};
use parking_lot::Mutex;

use super::args::MountArgs;
use crate::cli::shared::outlet;
use crate::cli::{os_error_mapper, print_to_stderr};
use crate::error::{Error, Kind, Result};
use crate::printable;
use limit::LogRateLimiter;
use syslog::Syslog;

static SYSLOG: OnceLock<Syslog> = OnceLock::new();

/// Opens the file of `--log-file`, if there is one.
pub(super) fn open_file(args: &MountArgs) -> Result<Option<File>> {
    let Some(path) = &args.log_file else { return Ok(None) };
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map(Some)
        .map_err(os_error_mapper("open log file", path))
}

/// Starts the logging of a daemon or supervisor. Returns its log file, if it has one.
pub(super) fn start(args: &MountArgs) -> Result<Option<File>> {
    let file = open_file(args)?;
    if file.is_none() && args.ready_pipe && !args.keep_stderr {
        also_log_to_syslog(&args.mountpoint)?;
    }
    install(args.log_level, file.as_ref())?;
    Ok(file)
}

/// Sends log lines and panics to syslog too. Until the mount is live, stderr still reaches the command that started it.
pub(in crate::cli) fn also_log_to_syslog(mountpoint: &Path) -> Result<()> {
    let Some(path) = syslog::socket_path() else { return Ok(()) };
    let syslog =
        Syslog::new(path, std::path::absolute(mountpoint).unwrap_or_else(|_| mountpoint.to_owned()))?;
    SYSLOG.get_or_init(|| syslog);
    let to_stderr = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        to_syslog(Level::Error, &panic.to_string());
        to_stderr(panic);
    }));
    Ok(())
}

/// Makes a panic of any thread end the daemon, so that its supervisor replaces it. A daemon that went on without the
/// thread would look healthy while it no longer evicts or answers.
pub(super) fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Rust's default panic hook would block on a full stderr pipe, so use it only if the pipe has room.
        if outlet::stderr_log_writer().is_none_or(outlet::NonBlockingLogWriter::is_writable_now) {
            report(panic);
        } else {
            log::error!("{panic}");
        }
        if !crate::sync::is_inside_catch_panic() {
            let thread = std::thread::current();
            log::error!(
                "the daemon ends because its thread {} has failed; please report this bug",
                thread.name().unwrap_or("?")
            );
            outlet::flush_before_exit(outlet::FAILURE_EXIT_FLUSH_TIMEOUT);
            std::process::abort();
        }
    }));
}

pub(super) fn uses_syslog() -> bool {
    SYSLOG.get().is_some()
}

/// Sends a message to syslog, if this process logs there.
pub(super) fn to_syslog(level: Level, message: &str) {
    if let Some(syslog) = SYSLOG.get() {
        syslog.send(level, message);
    }
}

/// Installs the logger, which writes to `file` or else to stderr.
pub(in crate::cli) fn install(level: LevelFilter, file: Option<&File>) -> Result<()> {
    let mut builder = env_logger::Builder::new();
    builder.filter_level(level);
    // Write each log entry as one line, so that a key's name cannot forge another entry.
    let is_journal = file.is_none() && stderr_is_journal();
    let limit = Mutex::new(LogRateLimiter::default());
    builder.format(move |out, record| {
        let at = out.timestamp();
        let mut said = record.args().to_string();
        if let Some(statement) = record.file_static().zip(record.line())
            && record.level() <= Level::Warn
            && level < LevelFilter::Debug
        {
            match limit.lock().admit_line(statement, Instant::now()) {
                None => return Ok(()),
                Some(0) => {}
                Some(left_out) => said += &format!(" ({left_out} similar lines were left out)"),
            }
        }
        to_syslog(record.level(), &said);
        if is_journal {
            write!(out, "<{}>", syslog::severity(record.level()))?;
        }
        writeln!(out, "[{at} {:<5} {}] {}", record.level(), record.target(), printable::line(&said))
    });
    if level < LevelFilter::Debug {
        // The crate `fuser` warns of ordinary events, such as a mount that is gone or a client that was killed.
        builder.filter_module("fuser", LevelFilter::Off);
    }
    let file = file.map(File::try_clone).transpose();
    let file = file.map_err(|e| Error::os("cannot duplicate the log file's descriptor", e))?;
    builder.target(env_logger::Target::Pipe(Box::new(outlet::open_log_writer(file))));
    builder.try_init().map_err(|e| Error::new(Kind::Invalid, format!("cannot start logging: {e}")))
}

/// Whether stderr leads to systemd's journal, which reads a line's level from a `<N>` prefix (sd-daemon(3)).
fn stderr_is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").ok().zip(rustix::fs::fstat(std::io::stderr()).ok());
    stream.is_some_and(|(stream, stderr)| stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// Tells a person at a terminal that the daemon just started in the background has nowhere to log.
pub(super) fn warn_if_no_log_destination(args: &MountArgs) {
    if args.log_file.is_none()
        && std::io::stderr().is_terminal()
        && let Some(path) = syslog::socket_path().filter(|path| !path.exists())
    {
        print_to_stderr(&format!(
            "mounted; there is no syslog at {}, so no log is kept (--log-file FILE keeps one)",
            path.display()
        ));
    }
}
