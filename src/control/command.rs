//! Parses the lines of the control file into commands.
//!
//! Anything that is not exactly a command is refused, with a message that names the wrong word. A parser that guessed could
//! turn a typing error into a removal. Parsing has no side effects, and does not use the store.

use std::time::Duration;

use super::prefetch::{DEFAULT_SHARE_PERCENT, DEFAULT_TIME, PrefetchBounds};
use crate::config::{
    BytesOrDiskPercent, TenantEviction, describe_non_ascii_space, parse_disk_amount, parse_duration,
    parse_percent, parse_size, parse_ttl,
};
use crate::error::{Error, Result, invalid};
use crate::key::Tenant;
use crate::ledger::RequestName;
use crate::scope::{Generation, Mode, Scope};

/// Longest line, in bytes, its newline not counted.
pub const MAX_LINE_BYTES: usize = 4096;
/// The most characters of a wrong word that an error message quotes.
const MAX_QUOTED_WORD_CHARS: usize = 64;

/// Every [`Command`], with the words that it takes.
pub const COMMANDS: [(&str, &str); 15] = [
    ("help", ""),
    ("status", ""),
    ("tenants", ""),
    (
        "quota",
        "[tenant=NAME] [bytes=SIZE|PERCENT%|none] [reserve=SIZE|none] [ttl=DURATION|none] [evict=auto|never]",
    ),
    ("evict", "to=PERCENT"),
    ("prefetch", "[action=start|show|stop] [path=PATH] [bytes=SIZE] [time=DURATION] [share=PERCENT]"),
    ("check", ""),
    ("epoch", "tenant=NAME"),
    ("remove-all", "scope=global|tenant=NAME [mode=physical|logical] [id=TEXT] [wait=DURATION]"),
    ("query", "generation=N|id=TEXT"),
    ("retry", "[generation=N]"),
    ("requests", ""),
    ("poll", "storage=ID"),
    ("ack", "storage=ID generation=N scope=global|tenant [tenant=NAME]"),
    ("forget", "storage=ID [force=yes]"),
];

/// Every command of the control file, with the words that it takes.
pub(crate) fn all_commands() -> impl Iterator<Item = (&'static str, &'static str)> {
    COMMANDS.into_iter().chain([("events", "action=end")])
}

/// What a line of the control file asks for. A new command goes here: programs may match [`Command`] exhaustively.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ControlLine {
    Command(Command),
    /// Ends the event feed, so that each of its readers gets end of file.
    EndEvents,
    /// Sets the store's quota to this percentage of its filesystem.
    QuotaShare(u8),
    /// Asks for a removal, and waits at most `limit` until it is complete.
    AwaitedRemoval {
        scope: Scope,
        mode: Mode,
        id: Option<String>,
        limit: Duration,
    },
}

/// One command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Lists the commands.
    Help,
    /// Returns the status object.
    Status,
    /// Lists the tenants.
    Tenants,
    /// Recomputes the store's accounting, and reports each mismatch.
    Check,
    /// Lists the removal requests.
    Requests,
    /// Sets or shows a quota.
    Quota {
        /// The tenant whose limits are meant, or `None` for the whole store.
        tenant: Option<Tenant>,
        /// The new quota; `None` leaves the one in force.
        bytes: Option<QuotaValue>,
        /// The space that other tenants cannot evict from this one; `None` leaves the reserve in force.
        reserve: Option<QuotaValue>,
        /// The tenant's new time to live; `None` leaves the one in force.
        ttl: Option<TtlValue>,
        /// Whether the tenant evicts from now on; `None` leaves that as it is.
        evict: Option<TenantEviction>,
    },
    /// Evicts down to a percentage of the quota.
    Evict {
        /// The target usage, from 0 to 100 percent of the quota.
        to_percent: u8,
    },
    /// Reads values into the page cache.
    Prefetch(PrefetchAction),
    /// Returns a tenant's current epoch, to which a new write would belong.
    Epoch {
        /// The tenant.
        tenant: Tenant,
    },
    /// Asks for a removal.
    RemoveAll {
        /// The tenant to clear, or all tenants.
        scope: Scope,
        /// Whether the files are deleted before the acknowledgement (physical) or later. A global removal is physical.
        mode: Mode,
        /// The caller's idempotency key: repeating the command with the same id makes no new request.
        id: Option<String>,
    },
    /// The state of one removal request.
    Query {
        /// The request's generation or id.
        request: RequestName,
    },
    /// Attempts failed removals again, at once.
    Retry {
        /// The generation of the removal to retry, or `None` for all failed removals.
        generation: Option<u64>,
    },
    /// Lists the removals that a store has not acknowledged.
    Poll {
        /// The store's ID.
        storage: String,
    },
    /// Acknowledges that a store has applied a removal.
    Ack {
        /// The store's ID.
        storage: String,
        /// The removal's generation.
        generation: u64,
        /// The removal's scope.
        scope: Scope,
    },
    /// Retires a store for good, so that removals no longer wait for it.
    Forget {
        /// The store's ID.
        storage: String,
        /// Whether to retire the store even if its daemon is running.
        forced: bool,
    },
}

/// What a `prefetch` line asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrefetchAction {
    /// Starts a prefetch.
    Start {
        /// The names that lead from the directory that holds `.fencefs` to a key or directory.
        path: Vec<Vec<u8>>,
        /// The limits on the bytes read, the time, and the share of that time spent reading.
        bounds: PrefetchBounds,
    },
    /// Shows the progress of the latest prefetch.
    Show,
    /// Stops the running prefetch.
    Stop,
}

/// A quota or a reserve to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaValue {
    /// This many bytes.
    Bytes(u64),
    /// No quota or reserve: the word `none`.
    None,
}

impl QuotaValue {
    /// The number of bytes, or `None` for the word `none`.
    pub fn bytes(self) -> Option<u64> {
        match self {
            QuotaValue::Bytes(n) => Some(n),
            QuotaValue::None => None,
        }
    }
}

/// A time to live to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TtlValue {
    /// This many seconds.
    Seconds(u64),
    /// Keys never expire: the word `none`.
    None,
}

impl TtlValue {
    /// The number of seconds, or `None` if keys never expire.
    pub fn seconds(self) -> Option<u64> {
        match self {
            TtlValue::Seconds(n) => Some(n),
            TtlValue::None => None,
        }
    }
}

/// Returns how many bytes at the start of `written` are whole lines. The rest is the beginning of an unfinished line. If
/// that rest can never become a valid line, this returns the full length, so that [`numbered_lines`] refuses it all.
pub fn whole_lines(written: &[u8]) -> usize {
    let end = written.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
    let begun = match std::str::from_utf8(&written[end..]) {
        Ok(text) => Some(text),
        // A character may be cut by the end of a write.
        Err(e) if e.error_len().is_none() => std::str::from_utf8(&written[end..][..e.valid_up_to()]).ok(),
        Err(_) => None,
    };
    if begun.is_some_and(|line| check_line(line).is_ok()) { end } else { written.len() }
}

/// [`numbered_lines`] without the numbers.
#[cfg(any(test, feature = "fuzzing"))]
pub fn split_lines(written: &[u8]) -> Result<Vec<&str>> {
    let lines = numbered_lines(written).map_err(|(_, e)| e)?;
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// Splits a text into its command lines. The last newline may be missing. Comments (`#` first) and blank lines are skipped,
/// so a program may send a newline in a separate write. A text with an invalid byte or an overlong line is refused as a
/// whole, before any of its commands runs.
/// Each line, and a refusal, comes with its number. The first is 1.
pub(crate) fn numbered_lines(written: &[u8]) -> Result<Vec<(usize, &str)>, (usize, Error)> {
    let text = std::str::from_utf8(written).map_err(|e| {
        let at = e.valid_up_to();
        let advice = if written.contains(&0) { " (it looks like UTF-16: write UTF-8)" } else { "" };
        let why = format!("commands must be UTF-8 text, and byte {at} of this write is not UTF-8{advice}");
        (count_newlines(&written[..at]) + 1, invalid(why))
    })?;
    let mut lines = Vec::new();
    for (number, line) in (1..).zip(text.split('\n')) {
        let Some(first) = words_of(line).next() else { continue };
        // Comment lines are checked too, since the rest of an overlong comment must not run as a command.
        check_line(line).map_err(|e| (number, e))?;
        if !first.starts_with('#') {
            lines.push((number, line));
        }
    }
    Ok(lines)
}

/// Whether a text ends in a line that has the word `wait` and no newline. Its write must fail: the line would
/// only run at the close, and a shell would take the success of the write for the acknowledgement.
pub(crate) fn ends_in_unterminated_wait_command(written: &[u8]) -> bool {
    let last = String::from_utf8_lossy(written.rsplit(|b| *b == b'\n').next().unwrap_or_default());
    // A no-break space also separates words here, so that the write, and not the later close, reports the error.
    let mut words = strip_bom_and_cr(&last).split_whitespace();
    words.next().is_some_and(|first| !first.starts_with('#')) && words.any(|word| word.starts_with("wait="))
}

pub(crate) fn count_newlines(text: &[u8]) -> usize {
    text.split(|b| *b == b'\n').count() - 1
}

/// Parses a line of the control file. `own` is the tenant whose control file it is.
pub(crate) fn parse_line(line: &str, own: Option<&Tenant>) -> Result<ControlLine> {
    check_line(line)?;
    parse_words(line, own).map_err(|e| match describe_non_ascii_space(line) {
        Some(space) => e.context(format!("the line has {space}, which does not separate words")),
        None => e,
    })
}

fn parse_words(line: &str, own: Option<&Tenant>) -> Result<ControlLine> {
    let mut parts = words_of(line);
    let Some(name) = parts.next() else { return Err(invalid("an empty line is not a command")) };
    let words = NameValueArgs::new(name, parts)?;
    let command = match name {
        "help" => words.allow_only(&[]).map(|_| Command::Help),
        "status" => words.allow_only(&[]).map(|_| Command::Status),
        "tenants" => words.allow_only(&[]).map(|_| Command::Tenants),
        "requests" => words.allow_only(&[]).map(|_| Command::Requests),
        "check" => words.allow_only(&[]).map(|_| Command::Check),
        "events" => match words.allow_only(&["action"])?.required("action")? {
            "end" => return Ok(ControlLine::EndEvents),
            other => Err(invalid(format!(
                "action={} is invalid: events takes only action=end",
                quote_and_shorten(other)
            ))),
        },
        "quota" => {
            let words = words.allow_only(&["tenant", "bytes", "reserve", "ttl", "evict"])?;
            if let Some(Ok(BytesOrDiskPercent::Percent(percent))) = words.get("bytes").map(parse_disk_amount)
            {
                let is_of_store =
                    ["tenant", "reserve", "ttl", "evict"].iter().all(|w| words.get(w).is_none());
                return if is_of_store {
                    Ok(ControlLine::QuotaShare(percent))
                } else {
                    Err(tenant_percentage_error())
                };
            }
            let value = |name| words.get(name).map(parse_quota_value).transpose();
            let bytes = value("bytes")?;
            let reserve = value("reserve")?;
            let ttl = words.get("ttl").map(parse_ttl_value).transpose()?;
            let tenant = words.get("tenant").map(parse_tenant).transpose()?;
            let evict = words.get("evict").map(str::parse).transpose()?;
            Ok(Command::Quota { tenant, bytes, reserve, ttl, evict })
        }
        "evict" => Ok(Command::Evict {
            to_percent: parse_percent_argument(words.allow_only(&["to"])?.required("to")?)?,
        }),
        "prefetch" => parse_prefetch(words.allow_only(&["action", "path", "bytes", "time", "share"])?)
            .map(Command::Prefetch),
        "epoch" => Ok(Command::Epoch {
            tenant: parse_tenant(words.allow_only(&["tenant"])?.with_own_tenant(own).required("tenant")?)?,
        }),
        "remove-all" => {
            return parse_remove_all(
                &words.allow_only(&["scope", "tenant", "mode", "id", "wait"])?.with_own_tenant(own),
            );
        }
        "query" => parse_query(&words.allow_only(&["generation", "id"])?),
        "retry" => {
            let words = words.allow_only(&["generation"])?;
            Ok(Command::Retry { generation: words.get("generation").map(parse_generation).transpose()? })
        }
        "poll" => {
            Ok(Command::Poll { storage: words.allow_only(&["storage"])?.required("storage")?.to_owned() })
        }
        "forget" => {
            let words = words.allow_only(&["storage", "force"])?;
            let forced = match words.get("force") {
                None | Some("no") => false,
                Some("yes") => true,
                Some(other) => {
                    return Err(invalid(format!("force={} is neither yes nor no", quote_and_shorten(other))));
                }
            };
            Ok(Command::Forget { storage: words.required("storage")?.to_owned(), forced })
        }
        "ack" => parse_ack(&words.allow_only(&["storage", "generation", "scope", "tenant"])?),
        other => {
            let known = all_commands().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
            Err(invalid(format!(
                "unknown command {}: the commands are {known} (all lower case; help shows their arguments)",
                quote_and_shorten(other)
            )))
        }
    };
    command.map(ControlLine::Command)
}

fn parse_prefetch(words: NameValueArgs<'_>) -> Result<PrefetchAction> {
    match words.get("action") {
        None | Some("start") => {}
        Some("show") => return words.allow_only(&["action"]).map(|_| PrefetchAction::Show),
        Some("stop") => return words.allow_only(&["action"]).map(|_| PrefetchAction::Stop),
        Some(other) => {
            return Err(invalid(format!("action={} is not start, show or stop", quote_and_shorten(other))));
        }
    }
    let decode = |name: &str| {
        let why = || {
            format!(
                "path: {} is not percent-encoded (every byte but A-Z a-z 0-9 - . _ ~ as %XX)",
                quote_and_shorten(name)
            )
        };
        crate::percent::decode(name.as_bytes()).ok_or_else(|| invalid(why()))
    };
    let names = words.get("path").unwrap_or_default().split('/').filter(|name| !name.is_empty());
    let bounds = PrefetchBounds {
        bytes: words.get("bytes").map(parse_size).transpose()?,
        time: words.get("time").map_or(Ok(DEFAULT_TIME), parse_duration)?,
        share_percent: words.get("share").map_or(Ok(DEFAULT_SHARE_PERCENT), parse_percent)?,
    };
    Ok(PrefetchAction::Start { path: names.map(decode).collect::<Result<_>>()?, bounds })
}

fn parse_remove_all(words: &NameValueArgs<'_>) -> Result<ControlLine> {
    let scope = parse_scope(words, words.get("tenant").map(|_| "tenant"))?;
    let mode = match (words.get("mode"), &scope) {
        (None, _) => Mode::Physical,
        (Some(_), Scope::Global) => {
            return Err(invalid("remove-all: mode needs tenant=NAME; a global removal is always physical"));
        }
        (Some("physical"), Scope::Tenant(_)) => Mode::Physical,
        (Some("logical"), Scope::Tenant(_)) => Mode::Logical,
        (Some(other), Scope::Tenant(_)) => {
            return Err(invalid(format!(
                "mode={} is neither physical nor logical",
                quote_and_shorten(other)
            )));
        }
    };
    let id = words.get("id").map(str::to_owned);
    Ok(match words.get("wait").map(parse_duration).transpose()? {
        Some(limit) => ControlLine::AwaitedRemoval { scope, mode, id, limit },
        None => ControlLine::Command(Command::RemoveAll { scope, mode, id }),
    })
}

fn parse_query(words: &NameValueArgs<'_>) -> Result<Command> {
    let request = match (words.get("generation"), words.get("id")) {
        (Some(number), None) => RequestName::Generation(Generation(parse_generation(number)?)),
        (None, Some(id)) => RequestName::Id(id.to_owned()),
        (None, None) => {
            return Err(invalid("query: the word generation or id is missing (generation=N, or id=TEXT)"));
        }
        (Some(_), Some(_)) => return Err(invalid("query takes generation or id, not both")),
    };
    Ok(Command::Query { request })
}

fn parse_ack(words: &NameValueArgs<'_>) -> Result<Command> {
    Ok(Command::Ack {
        storage: words.required("storage")?.to_owned(),
        generation: parse_generation(words.required("generation")?)?,
        scope: parse_scope(words, None)?,
    })
}

/// Parses the words `scope` and `tenant`. `implied` is the value to assume if `scope` is missing.
fn parse_scope(words: &NameValueArgs<'_>, implied: Option<&'static str>) -> Result<Scope> {
    let Some(word) = words.get("scope").or(implied) else {
        let sentence = format!(
            "{}: the word scope is missing (tenant=NAME, or scope=global at the root of the mount)",
            words.command
        );
        return Err(invalid(sentence));
    };
    match (word, words.get("tenant")) {
        ("global", None) => Ok(Scope::Global),
        ("global", Some(_)) => Err(invalid("scope=global takes no tenant: give one or the other")),
        ("tenant", Some(name)) => parse_tenant(name).map(Scope::Tenant),
        ("tenant", None) => Err(invalid("scope=tenant: the word tenant is missing")),
        (other, _) => {
            Err(invalid(format!("scope={} is neither global nor tenant", quote_and_shorten(other))))
        }
    }
}

fn parse_tenant(name: &str) -> Result<Tenant> {
    Tenant::new(name.as_bytes())
}

fn parse_generation(text: &str) -> Result<u64> {
    parse_digits(text)
        .ok_or_else(|| invalid(format!("generation={} is not a whole number", quote_and_shorten(text))))
}

fn parse_percent_argument(text: &str) -> Result<u8> {
    parse_digits(text.strip_suffix('%').unwrap_or(text))
        .and_then(|n| u8::try_from(n).ok())
        .filter(|percent| *percent <= 100)
        .ok_or_else(|| invalid(format!("to={} is not a percentage from 0 to 100", quote_and_shorten(text))))
}

fn parse_quota_value(text: &str) -> Result<QuotaValue> {
    match text {
        none if none.eq_ignore_ascii_case("none") => Ok(QuotaValue::None),
        size => match parse_disk_amount(size)? {
            BytesOrDiskPercent::Bytes(bytes) => Ok(QuotaValue::Bytes(bytes)),
            BytesOrDiskPercent::Percent(_) => Err(tenant_percentage_error()),
        },
    }
}

fn tenant_percentage_error() -> Error {
    invalid("a percentage applies only to the quota of the whole store; give a tenant a size such as 100G")
}

pub(crate) fn parse_ttl_value(text: &str) -> Result<TtlValue> {
    match text {
        none if none.eq_ignore_ascii_case("none") => Ok(TtlValue::None),
        time => parse_ttl(time).map(TtlValue::Seconds),
    }
}

/// Parses a number that has only digits. `str::parse` alone would also accept a plus sign.
fn parse_digits(text: &str) -> Option<u64> {
    if !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// The `name=value` words that follow a command's name. INVARIANT: no name occurs twice, and no value is empty.
struct NameValueArgs<'a> {
    command: &'a str,
    words: Vec<(&'a str, &'a str)>,
}

impl<'a> NameValueArgs<'a> {
    fn new(command: &'a str, parts: impl Iterator<Item = &'a str>) -> Result<Self> {
        let mut words: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let Some((name, value)) = part.split_once('=') else {
                return Err(invalid(format!(
                    "{}: the word {} is not name=value",
                    quote_and_shorten(command),
                    quote_and_shorten(part)
                )));
            };
            if words.iter().any(|(known, _)| *known == name) {
                return Err(invalid(format!(
                    "{}: the word {} is repeated",
                    quote_and_shorten(command),
                    quote_and_shorten(name)
                )));
            }
            if value.is_empty() {
                return Err(invalid(format!(
                    "{}: the word {} has no value",
                    quote_and_shorten(command),
                    quote_and_shorten(name)
                )));
            }
            words.push((name, value));
        }
        Ok(NameValueArgs { command, words })
    }

    /// Fails if there is a word whose name is not in `names`.
    fn allow_only(self, names: &[&str]) -> Result<Self> {
        let Some((name, _)) = self.words.iter().find(|(name, _)| !names.contains(name)) else {
            return Ok(self);
        };
        let known = if names.is_empty() { "it takes none".to_owned() } else { names.join(", ") };
        Err(invalid(format!("{}: unknown word {} ({known})", self.command, quote_and_shorten(name))))
    }

    /// Adds `tenant=` for the tenant whose control file got the command, unless a tenant or the global scope is given.
    fn with_own_tenant(mut self, own: Option<&'a Tenant>) -> Self {
        if self.get("tenant").is_none() && self.get("scope") != Some("global") {
            self.words.extend(own.map(|tenant| ("tenant", tenant.as_str())));
        }
        self
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.words.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    fn required(&self, name: &str) -> Result<&'a str> {
        self.get(name).ok_or_else(|| invalid(format!("{}: the word {name} is missing", self.command)))
    }
}

/// Splits a line at spaces and tabs. Other white space does not separate words.
fn words_of(line: &str) -> impl Iterator<Item = &str> {
    strip_bom_and_cr(line).split([' ', '\t']).filter(|word| !word.is_empty())
}

/// Strips a leading byte order mark and a trailing carriage return, which some programs add to a line.
fn strip_bom_and_cr(line: &str) -> &str {
    let line = line.strip_prefix('\u{feff}').unwrap_or(line);
    line.strip_suffix('\r').unwrap_or(line)
}

fn check_line(line: &str) -> Result<()> {
    if line.len() > MAX_LINE_BYTES {
        let sentence = format!("a line of {} bytes is longer than {MAX_LINE_BYTES}", line.len());
        return Err(invalid(sentence));
    }
    match strip_bom_and_cr(line).chars().find(|c| c.is_control() && *c != '\t') {
        Some(c) => Err(invalid(format!("a command must not contain control characters such as {c:?}"))),
        None => Ok(()),
    }
}

fn quote_and_shorten(word: &str) -> String {
    match word.char_indices().nth(MAX_QUOTED_WORD_CHARS) {
        Some((end, _)) => format!("{:?}...", &word[..end]),
        None => format!("{word:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;
    use crate::error::assert_refused;

    fn parse(line: &str) -> Result<Command> {
        let ControlLine::Command(command) = parse_line(line, None)? else {
            panic!("{line} is no plain command")
        };
        Ok(command)
    }

    fn tenant_named(name: &str) -> Tenant {
        Tenant::new(name.as_bytes()).unwrap()
    }

    fn tenant_scope(name: &str) -> Scope {
        Scope::Tenant(tenant_named(name))
    }

    #[track_caller]
    fn refused(line: &str, says: &str) {
        let error = parse(line).unwrap_err();
        assert_eq!(error.kind(), Kind::Invalid, "{line:?}");
        assert!(error.to_string().contains(says), "{line:?} answers {error}, without {says:?}");
    }

    #[test]
    fn plain_commands() {
        assert_eq!(parse("status").unwrap(), Command::Status);
        assert_eq!(parse(" \ttenants\t ").unwrap(), Command::Tenants);
        assert_eq!(parse("\u{feff}status\r").unwrap(), Command::Status);
        assert_eq!(parse("requests").unwrap(), Command::Requests);
        assert_eq!(parse("epoch tenant=a").unwrap(), Command::Epoch { tenant: tenant_named("a") });
        assert_eq!(parse("poll storage=s-1").unwrap(), Command::Poll { storage: "s-1".into() });
        for (line, forced) in [
            ("forget storage=s-1", false),
            ("forget storage=s-1 force=yes", true),
            ("forget force=no storage=s-1", false),
        ] {
            assert_eq!(parse(line).unwrap(), Command::Forget { storage: "s-1".into(), forced });
        }
        assert_refused(parse("forget storage=s-1 force=1"), "neither yes nor no");
        assert_eq!(parse("retry").unwrap(), Command::Retry { generation: None });
        assert_eq!(parse("retry generation=7").unwrap(), Command::Retry { generation: Some(7) });
    }

    #[test]
    fn help_knows_every_command_and_no_other() {
        for (name, words) in all_commands() {
            let refused = parse(&format!("{name} x=1")).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("{name}: unknown word")), "{refused}");
            let (_, known) = refused.trim_end_matches(')').split_once(" (").unwrap();
            for word in known.split(", ").filter(|known| *known != "it takes none") {
                assert!(words.contains(&format!("{word}=")), "{name}: help lacks {word}");
            }
            assert!(parse("nonsense").unwrap_err().to_string().contains(name));
        }
    }

    #[test]
    fn quotas() {
        let both = |tenant: Option<&str>, bytes, reserve| Command::Quota {
            tenant: tenant.map(tenant_named),
            bytes,
            reserve,
            ttl: None,
            evict: None,
        };
        let quota = |tenant, bytes| both(tenant, bytes, None);
        let bytes = |n| Some(QuotaValue::Bytes(n));
        assert_eq!(parse("quota").unwrap(), quota(None, None));
        assert_eq!(parse("quota bytes=4096B").unwrap(), quota(None, bytes(4096)));
        assert_eq!(parse("quota bytes=100GiB").unwrap(), quota(None, bytes(107_374_182_400)));
        assert_eq!(parse("quota bytes=100G").unwrap(), quota(None, bytes(107_374_182_400)));
        assert_eq!(parse("quota bytes=100GB").unwrap(), quota(None, bytes(100_000_000_000)));
        assert_eq!(parse("quota bytes=None tenant=a").unwrap(), quota(Some("a"), Some(QuotaValue::None)));
        assert_eq!(parse("quota tenant=a").unwrap(), quota(Some("a"), None));
        assert_eq!(parse("quota tenant=a reserve=1K").unwrap(), both(Some("a"), None, bytes(1024)));
        let all = parse("quota tenant=a reserve=none bytes=2K").unwrap();
        assert_eq!(all, both(Some("a"), bytes(2048), Some(QuotaValue::None)));
        let ttl = |ttl| Command::Quota {
            tenant: Some(tenant_named("a")),
            bytes: None,
            reserve: None,
            ttl,
            evict: None,
        };
        assert_eq!(parse("quota tenant=a ttl=2m").unwrap(), ttl(Some(TtlValue::Seconds(120))));
        assert_eq!(parse("quota tenant=a ttl=none").unwrap(), ttl(Some(TtlValue::None)));
        refused("quota tenant=a ttl=90", "no unit");
        refused("quota tenant=a ttl=1500ms", "whole seconds");
        refused("quota tenant=a reserve=", "no value");
        for bad in ["5X", "-1", "+1", "G", "all", "99999999999T", "18446744073709551616"] {
            assert_eq!(parse(&format!("quota bytes={bad}")).unwrap_err().kind(), Kind::Invalid, "{bad}");
        }
    }

    #[test]
    fn percentages() {
        for (text, to_percent) in [("0", 0), ("95", 95), ("100", 100), ("50%", 50)] {
            assert_eq!(parse(&format!("evict to={text}")).unwrap(), Command::Evict { to_percent });
        }
        for bad in ["101", "-1", "+5", "300", "9.5", "%", "x"] {
            refused(&format!("evict to={bad}"), bad);
        }
    }

    #[test]
    fn removals() {
        let remove =
            |scope, mode, id: Option<&str>| Command::RemoveAll { scope, mode, id: id.map(str::to_owned) };
        let physical = Mode::Physical;
        assert_eq!(parse("remove-all scope=global").unwrap(), remove(Scope::Global, physical, None));
        assert_eq!(
            parse("remove-all id=a=b/\u{e9} scope=global").unwrap(),
            remove(Scope::Global, physical, Some("a=b/\u{e9}"))
        );
        let a = tenant_scope("a");
        assert_eq!(parse("remove-all tenant=a").unwrap(), remove(a.clone(), physical, None));
        assert_eq!(parse("remove-all tenant=a scope=tenant").unwrap(), remove(a.clone(), physical, None));
        assert_eq!(parse("remove-all tenant=a mode=physical").unwrap(), remove(a.clone(), physical, None));
        assert_eq!(
            parse("remove-all  tenant=a mode=logical id=x").unwrap(),
            remove(a, Mode::Logical, Some("x"))
        );
    }

    /// `remove-all` destroys data, so every line that is not spelled exactly must be refused.
    #[test]
    fn removals_never_guess() {
        refused("remove-all", "scope is missing");
        refused("remove-all\u{a0}tenant=a", "no-break space");
        refused("remove-all id=x", "scope is missing");
        refused("remove-all scope=global tenant=a", "no tenant");
        refused("remove-all scope=tenant", "tenant is missing");
        refused("remove-all scope=Global", "\"Global\"");
        refused("remove-all scope=global mode=logical", "mode");
        refused("remove-all tenant=a mode=soft", "\"soft\"");
        refused("remove-all tenant=../a", "../a");
        refused("remove-all tenant=", "\"tenant\" has no value");
        refused("remove-all global", "\"global\" is not name=value");
        refused("remove-all tenant=a tenant=b", "\"tenant\" is repeated");
        refused("remove-all tenant=a tennant=b", "unknown word \"tennant\"");
        refused("remove-all tenant=a Mode=logical", "unknown word \"Mode\"");
    }

    #[test]
    fn queries_name_one_request() {
        let query = |request| Command::Query { request };
        assert_eq!(parse("query generation=3").unwrap(), query(RequestName::Generation(Generation(3))));
        assert_eq!(parse("query id=job-3").unwrap(), query(RequestName::Id("job-3".into())));
        refused("query", "generation or id");
        refused("query id=x generation=3", "not both");
        for bad in ["", "-3", "+3", "0x3", "3.0", "18446744073709551616"] {
            refused(&format!("query generation={bad}"), "generation");
        }
    }

    #[test]
    fn acknowledgements() {
        let ack = |scope| Command::Ack { storage: "s".into(), generation: 9, scope };
        assert_eq!(parse("ack storage=s generation=9 scope=global").unwrap(), ack(Scope::Global));
        assert_eq!(
            parse("ack scope=tenant tenant=a storage=s generation=9").unwrap(),
            ack(tenant_scope("a"))
        );
        refused("ack generation=9 scope=global", "storage is missing");
        refused("ack storage=s scope=global", "generation is missing");
        refused("ack storage=s generation=9", "scope is missing");
        refused("ack storage=s generation=9 tenant=a", "scope is missing");
        refused("ack storage=s generation=9 scope=tenant", "tenant is missing");
        refused("ack storage=s generation=9 scope=global tenant=a", "no tenant");
    }

    #[test]
    fn what_is_no_command_is_named() {
        refused("", "empty line");
        refused("reboot", "unknown command \"reboot\"");
        refused("STATUS", "unknown command \"STATUS\"");
        refused("status verbose=1", "unknown word \"verbose\"");
        refused("status =1", "unknown word \"\"");
        refused("evict", "to is missing");
        refused("epoch", "tenant is missing");
        refused("poll", "storage is missing");
        refused(&"x".repeat(1000), &format!("{:?}...", "x".repeat(64)));
        refused(&"\u{e9}".repeat(1000), "unknown command");
        refused("status\0", "control characters");
        refused("sta\rtus", "control characters");
        refused("status\u{9b}", "control characters");
    }

    #[test]
    fn the_longest_line() {
        let line = |bytes: usize| format!("poll storage={}", "s".repeat(bytes - "poll storage=".len()));
        assert!(parse(&line(4096)).is_ok());
        refused(&line(4097), "4097 bytes");
        assert_eq!(split_lines(format!("status\n{}\n", line(4096)).as_bytes()).unwrap().len(), 2);
        assert_eq!(split_lines(line(4097).as_bytes()).unwrap_err().kind(), Kind::Invalid);
    }

    #[test]
    fn a_line_is_whole_with_its_newline() {
        let long = "x".repeat(4097);
        let text = "status\nid=\u{e9}".as_bytes();
        for (written, whole) in [
            (&b""[..], 0),
            (b"status\n", 7),
            (b"remove-all tenant=a", 0),
            (b"status\nremove-all tenant=a", 7),
            (text, 7),
            (&text[..text.len() - 1], 7),
            // An invalid line counts as complete even without its newline, so that the entire write is refused at once.
            (b"status\nsta\0", 11),
            (b"status\n\xff\xfe", 9),
            (long.as_bytes(), 4097),
        ] {
            assert_eq!(whole_lines(written), whole, "{written:?}");
        }
    }

    #[test]
    fn comments_are_skipped_and_counted() {
        let text = "\u{feff}# limits\n\nstatus\n \t#remove-all scope=global\r\nquery id=#1\n#";
        assert_eq!(numbered_lines(text.as_bytes()).unwrap(), [(3, "status"), (5, "query id=#1")]);
        for bad in [&b"# a\n\n\xff\n"[..], b"status\n\n# a\rstatus\n"] {
            assert_eq!(numbered_lines(bad).unwrap_err().0, 3);
        }
    }

    #[test]
    fn one_write_is_whole_lines() {
        assert_eq!(split_lines(b"status").unwrap(), ["status"]);
        assert_eq!(split_lines(b"status\n").unwrap(), ["status"]);
        assert_eq!(split_lines(b"status\r\n\r\n").unwrap(), ["status\r"]);
        assert_eq!(
            split_lines(b"\n\nstatus\n \t\npoll storage=x\n\n").unwrap(),
            ["status", "poll storage=x"]
        );
        for none in [&b""[..], b"\n", b" \n\t"] {
            assert_eq!(split_lines(none).unwrap().len(), 0, "{none:?}");
        }
        for bad in [&b"status\0"[..], b"\0", b"status\n\x01\n", b"sta\rtus\n", b"\xff\xfe"] {
            assert_eq!(split_lines(bad).unwrap_err().kind(), Kind::Invalid, "{bad:?}");
        }
        let torn = &"status \u{e9}".as_bytes()[..8];
        assert!(split_lines(torn).unwrap_err().to_string().contains("byte 7"));
    }
}
