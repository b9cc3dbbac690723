//! Parses the settings that choose the coordinator, which keeps the ledger of removal requests.
//!
//! The URL has the form `etcd://HOST:PORT[,HOST:PORT...]/PREFIX[?NAME=VALUE&...]`. A file can give the same settings, one
//! per line, and also a password, which must not be on a command line that every user of the machine can read.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use super::text::{QUOTES, saved_text};
use crate::error::{Error, Result, invalid};

/// Where the ledger of removal requests is kept.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Coordinator {
    /// The store's own ledger.
    #[default]
    Local,
    /// An etcd cluster that the hosts of a fleet share.
    Etcd(EtcdSettings),
}

/// How to reach etcd, and where in it the ledger is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EtcdSettings {
    /// `HOST:PORT`, at least one.
    pub endpoints: Vec<String>,
    /// The prefix of the ledger's keys, without a slash at either end.
    pub prefix: String,
    /// `None` if the connection does not use TLS.
    pub tls: Option<EtcdTls>,
    /// `None` if etcd has no authentication.
    pub user: Option<EtcdUser>,
    /// Rereads these settings, since passwords and certificates change. `None` if their file cannot be read twice.
    pub again: Option<Again>,
}

/// A function that reads the coordinator's settings again.
#[derive(Clone)]
pub struct Again(Arc<dyn Fn() -> Result<Coordinator> + Send + Sync>);

impl Again {
    /// Wraps the function that reads the settings.
    pub fn new(read: impl Fn() -> Result<Coordinator> + Send + Sync + 'static) -> Again {
        Again(Arc::new(read))
    }

    /// Reads the current settings.
    pub fn read(&self) -> Result<Coordinator> {
        (self.0)()
    }
}

impl fmt::Debug for Again {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Again")
    }
}

impl PartialEq for Again {
    /// Always true, so that two settings are equal whatever their source.
    fn eq(&self, _other: &Again) -> bool {
        true
    }
}

impl Eq for Again {}

/// The PEM files for a TLS connection to etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdTls {
    /// The certificates of the authorities that may have signed etcd's certificate.
    pub ca: PathBuf,
    /// The client's certificate and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// A user of etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdUser {
    /// The user's name.
    pub name: String,
    /// The user's password.
    pub password: Secret,
}

/// A string that `Debug` does not print, such as a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The timeouts, intervals and batch sizes of the calls to etcd.
pub mod limits {
    use std::time::Duration;

    /// How long a connection to an endpoint of etcd may take.
    pub const ETCD_CONNECT_WAIT: Duration = Duration::from_secs(1);
    /// How long one call to one endpoint may take.
    pub const ETCD_ATTEMPT_WAIT: Duration = Duration::from_secs(3);
    /// How long a call is retried on all endpoints. After so long without any answer, a call tries each endpoint only once.
    pub const ETCD_PATIENCE: Duration = Duration::from_secs(6);
    /// The pause after the first failed round over all etcd endpoints. It doubles with each further round.
    pub const ETCD_FIRST_PAUSE: Duration = Duration::from_millis(20);
    /// The longest pause between two rounds of retries over all etcd endpoints.
    pub const ETCD_LAST_PAUSE: Duration = Duration::from_millis(500);
    /// How long a change of the ledger is retried while it loses races with other hosts.
    pub const ETCD_CONTENTION_WAIT: Duration = Duration::from_secs(20);
    /// How often a daemon polls for pending removals, in a small fleet.
    pub const ETCD_POLL: Duration = Duration::from_secs(2);
    /// The most polls per second of all daemons together. In a large fleet, each daemon polls less often to keep to it.
    pub const ETCD_POLLS_A_SECOND: u32 = 200;
    /// The largest fleet whose daemons watch etcd for new requests, in addition to polling.
    pub const ETCD_WATCHERS: usize = 1_000;
    /// How long one watch stream lasts before the daemon opens a new one.
    pub const ETCD_WATCH: Duration = Duration::from_secs(60);
    /// The most lease renewals per second of all daemons together.
    pub const ETCD_RENEWALS_A_SECOND: u32 = 100;
    /// How often a daemon writes its heartbeat to etcd, in a small fleet.
    pub const ETCD_NOTE: Duration = Duration::from_secs(60);
    /// The most heartbeats per second of all daemons together.
    pub const ETCD_NOTES_A_SECOND: u32 = 20;
    /// How many generations `fencefs bump` skips. It is more than a restored ledger can have lost.
    pub const BUMP_GENERATIONS: u64 = 1_000_000_000;
    /// The largest response that is accepted from etcd.
    pub const ETCD_ANSWER_BYTES: u64 = 256 << 20;
    /// The number of keys of one kind in each page of a paged read.
    pub const ETCD_PART: usize = if cfg!(test) { 100 } else { 500 };
    /// The most ranges in one read. etcd allows 128 operations in a transaction, and one reads the ledger's ID.
    pub const ETCD_QUESTIONS: usize = 127;
    /// The most stores whose acknowledgements are read in one batch, and the most keys in one batch of writes.
    pub const ETCD_MARKS_AT_ONCE: usize = 120;
    /// How many stores' acknowledgements a daemon reads in the first batch, when it checks whether a removal is complete.
    pub const ETCD_FIRST_MARKS: usize = 2;
    /// The longest that `fencefs forget` waits to see whether a store's daemon still renews its etcd lease.
    pub const ETCD_ABSENCE_SECONDS: i64 = 20;
    /// The length of a daemon's etcd lease in a small fleet. A dead daemon is shown as present until its lease expires.
    pub const ETCD_LEASE: Duration = Duration::from_secs(30);
}

/// The coordinator's settings as collected from the command line and a file, before they are checked together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CoordinatorWords {
    url: Option<(Vec<String>, String)>,
    local: bool,
    /// Whether a file has been added.
    has_file: bool,
    options: Vec<(String, Secret)>,
}

/// The names of the options. `password` is allowed only in a file, and `config` only in a URL.
const OPTION_NAMES: [&str; 6] = ["ca", "cert", "key", "user", "password", "config"];

impl FromStr for CoordinatorWords {
    type Err = Error;

    /// Parses the coordinator that is given on the command line.
    fn from_str(text: &str) -> Result<Self> {
        let mut words = CoordinatorWords::default();
        words.parse_url(text)?;
        if words.value("password").is_some() {
            return Err(invalid(
                "other users can read a password on the command line: put it in a file and use \
                 --coordinator-file FILE",
            ));
        }
        Ok(words)
    }
}

impl CoordinatorWords {
    /// The file with further settings that the URL names with `config=`.
    pub fn file(&self) -> Option<PathBuf> {
        self.value("config").map(PathBuf::from)
    }

    /// Adds a file's `NAME=VALUE` lines. Values may be quoted, and `#` begins a comment. Earlier settings win.
    pub fn add_file(&mut self, saved: impl AsRef<[u8]>) -> Result<()> {
        self.has_file = true;
        for (line, number) in saved_text(saved.as_ref()).lines().map(str::trim).zip(1..) {
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            self.add_line(line).map_err(|e| e.context(format!("line {number}")))?;
        }
        Ok(())
    }

    fn add_line(&mut self, line: &str) -> Result<()> {
        // An invalid line may contain a secret, so the error does not quote it.
        let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric());
        let named = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let Some((name, value)) = named.filter(|(name, _)| is_name(name.trim())) else {
            return Err(invalid("it is not NAME=VALUE (a comment begins with #)"));
        };
        let name = name.trim().to_ascii_lowercase();
        if value.contains(char::REPLACEMENT_CHARACTER) {
            return Err(invalid(format!("the value of {name} is not UTF-8: save the file as UTF-8")));
        }
        match (name.as_str(), extract_option_value(&name, value.trim())?) {
            ("config", _) => Err(invalid("config= cannot be used in a coordinator file")),
            ("coordinator", _) if self.url.is_some() || self.local => Ok(()),
            ("coordinator", value) => self.parse_url(value),
            (name, value) => self.set_option(name, value),
        }
    }

    /// Whether the settings include a password, so that their file must not be readable by other users.
    pub fn has_secret(&self) -> bool {
        self.value("password").is_some()
    }

    /// Checks that the collected settings fit together, and returns the coordinator that they describe.
    pub fn coordinator(&self) -> Result<Coordinator> {
        let Some((endpoints, prefix)) = self.url.clone() else {
            if self.options.is_empty() && (self.local || !self.has_file) {
                return Ok(Coordinator::Local);
            }
            let what =
                if self.options.is_empty() { "the file names" } else { "there are coordinator options but" };
            return Err(invalid(format!(
                "{what} no coordinator: add coordinator=etcd://HOST:PORT/PREFIX (or coordinator=local)"
            )));
        };
        let path = |name: &str| self.value(name).map(PathBuf::from);
        let identity = match (path("cert"), path("key")) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err(invalid("cert= and key= must be given together")),
        };
        let tls = match (path("ca"), identity) {
            (Some(ca), identity) => Some(EtcdTls { ca, identity }),
            (None, None) => None,
            (None, Some(_)) => {
                return Err(invalid("cert= and key= need ca=, the certificate authority that verifies etcd"));
            }
        };
        let user = match (self.value("user"), self.value("password")) {
            (Some(name), Some(password)) => {
                Some(EtcdUser { name: name.to_owned(), password: Secret(password.to_owned()) })
            }
            (None, None) => None,
            (Some(_), None) => {
                return Err(invalid("user= needs password=, in a file: --coordinator-file FILE"));
            }
            (None, Some(_)) => return Err(invalid("password= needs user=")),
        };
        Ok(Coordinator::Etcd(EtcdSettings { endpoints, prefix, tls, user, again: None }))
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().find(|(known, _)| known == name).map(|(_, value)| value.expose())
    }

    fn set_option(&mut self, name: &str, value: &str) -> Result<()> {
        if !OPTION_NAMES.contains(&name) {
            return Err(invalid(format!("{name:?} is not one of coordinator, {}", OPTION_NAMES.join(", "))));
        }
        if value.is_empty() {
            return Err(invalid(format!("{name}= has no value")));
        }
        if self.value(name).is_none() {
            self.options.push((name.to_owned(), Secret(value.to_owned())));
        }
        Ok(())
    }

    fn parse_url(&mut self, text: &str) -> Result<()> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("local") {
            self.local = true;
            return Ok(());
        }
        let form = "local, or etcd://HOST:PORT[,HOST:PORT...]/PREFIX";
        // The error does not quote the text, which may contain a secret.
        let scheme = text.get(.."etcd://".len()).filter(|scheme| scheme.eq_ignore_ascii_case("etcd://"));
        let Some(rest) = scheme.map(|scheme| &text[scheme.len()..]) else {
            return Err(invalid(format!("a coordinator is {form}")));
        };
        let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
        // People who are used to URLs may write `user:password@host`.
        if place.contains('@') {
            return Err(invalid(
                "a coordinator's URL cannot contain a user: put user= and password= in a file and use \
                 --coordinator-file FILE",
            ));
        }
        let (hosts, prefix) = place.split_once('/').unwrap_or((place, ""));
        let endpoints: Vec<String> = hosts.split(',').map(|host| host.trim().to_owned()).collect();
        if let Some(bad) = endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return Err(invalid(format!("{bad:?} is not HOST:PORT: a coordinator is {form}")));
        }
        let prefix = prefix.trim_end_matches('/');
        if !prefix.split('/').all(is_plain_name) {
            return Err(invalid(format!(
                "the prefix {prefix:?} must consist of A-Z a-z 0-9 . _ - with slashes between: a \
                 coordinator is {form}"
            )));
        }
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            self.set_option(name, value)?;
        }
        self.url = Some((endpoints, prefix.to_owned()));
        Ok(())
    }
}

/// Extracts a line's value: the text inside its quotes, or the text before a comment. A password without quotes is the
/// whole rest of the line, since it may contain any character.
fn extract_option_value<'a>(name: &str, text: &'a str) -> Result<&'a str> {
    let is_password = name == "password";
    let is_comment = |rest: &str| rest.trim_start().is_empty() || rest.trim_start().starts_with('#');
    let quoted = QUOTES.iter().find_map(|(begin, end)| Some((*end, text.strip_prefix(*begin)?)));
    // Curly quotes may be part of a password, so only ASCII quotes are stripped from one.
    if let Some((quote, rest)) = quoted.filter(|(quote, _)| !is_password || quote.is_ascii()) {
        match rest.split_once(quote) {
            Some((value, rest)) if is_comment(rest) => return Ok(value),
            _ if is_password => {}
            _ => return Err(invalid(format!("the value of {name} has no closing quote, or text after it"))),
        }
    }
    let mut marks = text.match_indices('#').map(|(at, _)| at);
    let comment = marks.find(|at| !is_password && (*at == 0 || text[..*at].ends_with([' ', '\t'])));
    Ok(comment.map_or(text, |at| text[..at].trim_end()))
}

/// Whether a text can be the name of a host, or a part of a prefix.
fn is_plain_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
}

/// Whether the text has the form `HOST:PORT` or `[IPv6]:PORT`. The host is not looked up.
fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_port = port.parse::<u16>().is_ok_and(|port| port > 0) && port.bytes().all(|b| b.is_ascii_digit());
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    is_port && bare.map_or_else(|| is_plain_name(host), |ip| ip.parse::<std::net::Ipv6Addr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;
    use crate::error::assert_refused;

    fn words(text: &str) -> Result<CoordinatorWords> {
        text.parse()
    }

    fn etcd(words: &CoordinatorWords) -> EtcdSettings {
        match words.coordinator().unwrap() {
            Coordinator::Etcd(settings) => settings,
            Coordinator::Local => panic!("local"),
        }
    }

    #[test]
    fn a_coordinator_is_local_or_a_url() {
        assert_eq!(words("local").unwrap().coordinator().unwrap(), Coordinator::Local);
        let settings = etcd(&words("etcd://a:2379,b.c:1,[::1]:65535/fleet/x/").unwrap());
        assert_eq!(settings.endpoints, ["a:2379", "b.c:1", "[::1]:65535"]);
        assert_eq!((settings.prefix.as_str(), settings.tls, settings.user), ("fleet/x", None, None));
        for bad in [
            "",
            "remote",
            "etcd://",
            "etcd://a:1",
            "etcd://a:1/",
            "etcd:///p",
            "etcd://a/p",
            "etcd://a:0/p",
            "etcd://a:1,/p",
            "etcd://a:65536/p",
            "etcd://a:+1/p",
            "etcd://a:1/p q",
            "etcd://a:1//p",
            "http://a:1/p",
            "etcd://u@a:1/p",
            "etcd://[x]:1/p",
            "etcd://a:1/p?x=1",
            "etcd://a:1/p?ca",
            "etcd://a:1/p?ca=",
            "etcd://a:1/p?password=x",
        ] {
            assert_eq!(words(bad).unwrap_err().kind(), Kind::Invalid, "{bad}");
        }
    }

    #[test]
    fn a_password_in_a_url_is_not_said_again() {
        for url in ["etcd://me:hunter2@a:1/p", "etcd://a:1,me:hunter2@b:1/p", "etcd://me:hunter2/x@a:1/p"] {
            let refused = words(url).unwrap_err().to_string();
            assert!(refused.contains("--coordinator-file") && !refused.contains("hunter2"), "{refused}");
        }
    }

    #[test]
    fn tls_is_named_in_the_url_or_a_file() {
        let tls =
            etcd(&words("etcd://a:1/p?ca=/c/ca.pem&cert=/c/me.pem&key=/c/me.key").unwrap()).tls.unwrap();
        assert_eq!(
            (tls.ca, tls.identity),
            ("/c/ca.pem".into(), Some(("/c/me.pem".into(), "/c/me.key".into())))
        );
        for bad in ["etcd://a:1/p?cert=x&key=y", "etcd://a:1/p?ca=x&cert=y", "etcd://a:1/p?ca=x&key=y"] {
            assert_eq!(words(bad).unwrap().coordinator().unwrap_err().kind(), Kind::Invalid, "{bad}");
        }
    }

    #[test]
    fn a_file_says_the_rest_and_the_command_line_counts() {
        let mut said = words("etcd://a:1/p?ca=/mine&config=/etc/f").unwrap();
        assert_eq!(said.file(), Some("/etc/f".into()));
        said.add_file("# whose\n\ncoordinator = etcd://b:1/q\nca=/theirs\nuser=u\n password = a=b # c \n")
            .unwrap();
        assert!(said.has_secret());
        let settings = etcd(&said);
        assert_eq!((settings.endpoints, settings.prefix.as_str()), (vec!["a:1".to_owned()], "p"));
        assert_eq!(settings.tls.unwrap().ca, PathBuf::from("/mine"));
        let user = settings.user.unwrap();
        assert_eq!((user.name.as_str(), user.password.expose()), ("u", "a=b # c"));
        assert!(!format!("{user:?} {said:?}").contains("a=b"));

        let mut alone = CoordinatorWords::default();
        alone.add_file("coordinator=etcd://b:1/q").unwrap();
        assert_eq!(etcd(&alone).endpoints, ["b:1"]);
    }

    #[test]
    fn a_file_is_read_as_it_was_meant() {
        let read = |text: &str| {
            let mut words = CoordinatorWords::default();
            words.add_file(text).unwrap();
            etcd(&words)
        };
        for line in [
            "\u{feff}coordinator=etcd://a:1/p",
            "coordinator=\"etcd://a:1/p\"",
            "coordinator='etcd://a:1/p' # ours, not 'theirs'",
            "coordinator=etcd://a:1/p\t# ours",
            "COORDINATOR=etcd://a:1/p",
            "export Coordinator = ETCD://a:1/p",
            "; ours\rcoordinator=\u{201c}etcd://a:1/p\u{201d}",
        ] {
            let settings = read(&format!("{line}\r\nca=/c#1\r\n"));
            assert_eq!((&settings.endpoints[..], settings.prefix.as_str()), (&["a:1".to_owned()][..], "p"));
            assert_eq!(settings.tls.unwrap().ca, PathBuf::from("/c#1"), "{line}");
        }
        for (password, meant) in [("'a # b' # c", "a # b"), ("\"a", "\"a"), ("'a'b", "'a'b"), ("#a", "#a")] {
            let settings = read(&format!("coordinator=etcd://a:1/p\nuser=u\npassword={password}"));
            assert_eq!(settings.user.unwrap().password.expose(), meant);
        }
        assert_refused(CoordinatorWords::default().add_file("ca='/c"), "no closing quote");
        let line = "coordinator=etcd://a:1/p\r\nuser=\u{e9}\npassword=\u{4e2d}\n";
        let units = |bytes: fn(u16) -> [u8; 2], mark: &str| -> Vec<u8> {
            format!("{mark}{line}").encode_utf16().flat_map(bytes).collect()
        };
        for mark in ["", "\u{feff}"] {
            for saved in [units(u16::to_le_bytes, mark), units(u16::to_be_bytes, mark)] {
                let mut words = CoordinatorWords::default();
                words.add_file(saved).unwrap();
                let user = etcd(&words).user.unwrap();
                assert_eq!((user.name.as_str(), user.password.expose()), ("\u{e9}", "\u{4e2d}"));
            }
        }
        // A file in Latin-1 is accepted if its non-ASCII bytes are only in comments.
        let mut words = CoordinatorWords::default();
        words.add_file(b"# \xfcber\ncoordinator=local").unwrap();
        assert_eq!(words.coordinator().unwrap(), Coordinator::Local);
        let refused = words.add_file(b"user=u\npassword=\xfcber").unwrap_err().to_string();
        assert!(
            refused.contains("line 2") && refused.contains("UTF-8") && !refused.contains("ber:"),
            "{refused}"
        );
        for empty in ["", "\u{feff}", "# nothing\n\n"] {
            let mut words = CoordinatorWords::default();
            words.add_file(empty).unwrap();
            let refused = words.coordinator().unwrap_err().to_string();
            assert!(refused.contains("the file names no coordinator"), "{refused}");
            words.add_file("coordinator=local").unwrap();
            assert_eq!(words.coordinator().unwrap(), Coordinator::Local);
        }
    }

    #[test]
    fn a_file_that_is_wrong_says_where() {
        for (bad, line) in [("ca=x\nbogus=1", 2), ("ca", 1), ("\n\nconfig=x", 3), ("coordinator=etcd://x", 1)]
        {
            let e = CoordinatorWords::default().add_file(bad).unwrap_err();
            assert!(e.to_string().contains(&format!("line {line}")), "{e}");
        }
        let mut said = words("etcd://a:1/p").unwrap();
        said.add_file("user=u").unwrap();
        assert_refused(said.coordinator(), "needs password=");
        let mut said = CoordinatorWords::default();
        said.add_file("ca=x").unwrap();
        assert!(said.coordinator().unwrap_err().to_string().contains("no coordinator"));
    }
}
