//! The control file, from outside: one line out, one JSON object back on the same descriptor.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Map, Value};

use super::mountpoint;
use super::patience::{ANSWER_WAIT, Relay, Task, ask};
use crate::cli::{complain, print};
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;

/// An open control file.
pub(in crate::cli) struct ControlClient {
    relay: Relay,
    mountpoint: PathBuf,
}

/// A reply: the JSON object that the daemon sent.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::cli) struct Reply {
    object: Map<String, Value>,
}

/// What became of a command that has no reply.
fn unanswered(line: &str, e: &std::io::Error) -> String {
    match e.raw_os_error() {
        Some(libc::ENOTCONN | libc::ECONNABORTED) => {
            format!(
                "the daemon ended before it answered {line:?}, so the command may not have been carried out; mount again and check"
            )
        }
        _ => format!("the daemon refused {line:?}"),
    }
}

impl ControlClient {
    /// Opens the control file of the mount (or of the tenant's directory) at `mountpoint`.
    pub(in crate::cli) fn open(mountpoint: &Path, limit: Duration) -> Result<Self> {
        let mut relay = Relay::start(Task::Control, [mountpoint])?;
        match relay.hear(limit, mountpoint)? {
            Ok(_) => Ok(ControlClient { relay, mountpoint: mountpoint.to_owned() }),
            Err(e) => Err(no_mount(mountpoint, e)),
        }
    }

    /// Sends a command and reads its reply. A command that is refused has a reply too; an error is no reply at all.
    pub(in crate::cli) fn ask(&mut self, line: &str, limit: Duration) -> Result<Reply> {
        self.ask_while(line, limit, &mut || false)
    }

    /// Like [`ControlClient::ask`], but the limit begins again whenever `advances` returns true.
    pub(in crate::cli) fn ask_while(
        &mut self,
        line: &str,
        limit: Duration,
        advances: &mut dyn FnMut() -> bool,
    ) -> Result<Reply> {
        self.relay.say(line)?;
        match self.relay.hear_while(limit, &self.mountpoint, advances)? {
            Ok(reply) => Reply::parse(&reply),
            Err(e) if e.raw_os_error() == Some(0) => {
                let sentence =
                    format!("the daemon at {} gave no reply to {line:?}", self.mountpoint.display());
                Err(Error::new(Kind::NotFound, sentence))
            }
            Err(e) => Err(Error::os(unanswered(line, &e), e)),
        }
    }
}

#[cfg(any(test, feature = "fuzzing"))]
/// (fuzzing) Whether a line is a reply; whatever it says, it is shown.
pub(in crate::cli) fn parses(line: &str) -> bool {
    Reply::parse(line).is_ok_and(|reply| reply.check("do it").is_ok() || !reply.json_line().is_empty())
}

impl Reply {
    pub(in crate::cli) fn parse(line: &str) -> Result<Self> {
        match serde_json::from_str(line) {
            Ok(Value::Object(object)) => Ok(Reply { object }),
            _ => Err(Error::new(
                Kind::Corrupt,
                format!("the daemon's reply is not a JSON object: {:?}", line.trim_end()),
            )),
        }
    }

    /// The reply as the daemon sent it, one line.
    pub(in crate::cli) fn json_line(&self) -> String {
        format!("{}\n", self.object())
    }

    /// The same request, of which the daemon says no more.
    pub(in crate::cli) fn unanswered(&self, why: &Error) -> Self {
        let mut object = self.object.clone();
        let said =
            [("ok", Value::from(false)), ("error", why.errno_name().into()), ("code", why.code().into())];
        object.extend(said.map(|(name, value)| (name.to_owned(), value)));
        object.insert("message".to_owned(), why.to_string().into());
        Reply { object }
    }

    /// With some fields of an earlier reply, where it has none of its own.
    pub(in crate::cli) fn with<const N: usize>(mut self, earlier: &Self, names: [&str; N]) -> Self {
        for name in names {
            if let (None, Some(value)) = (self.get(name), earlier.get(name)) {
                self.object.insert(name.to_owned(), value.clone());
            }
        }
        self
    }

    /// All of it.
    pub(in crate::cli) fn object(&self) -> Value {
        Value::Object(self.object.clone())
    }

    /// A field, if the reply has it.
    pub(in crate::cli) fn get(&self, name: &str) -> Option<&Value> {
        self.object.get(name)
    }

    /// Says why, if it is a refusal, and as the daemon said it where that is asked for. The exit status then.
    pub(in crate::cli) fn refusal(&self, doing: &str, is_json: bool) -> Result<Option<ExitCode>> {
        let Err(e) = self.check(doing) else { return Ok(None) };
        if is_json {
            print(self.json_line())?;
        }
        complain(&e.to_string());
        Ok(Some(ExitCode::FAILURE))
    }

    /// The refusal as an error, if it is one.
    pub(in crate::cli) fn check(&self, doing: &str) -> Result<()> {
        if self.get("ok") == Some(&Value::Bool(true)) {
            return Ok(());
        }
        let text = |name| self.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        let why = text("message").or(text("code")).or(text("error")).unwrap_or("the daemon does not say why");
        // One that says more than an errno is looked up by who reads this.
        let code = text("code").filter(|code| text("error") != Some(code) && *code != why);
        let code = code.map_or(String::new(), |code| format!(" ({code})"));
        Err(Error::new(Kind::Invalid, format!("{doing}: {why}{code}")))
    }
}

/// The value of a mount option in a status; empty for a flag.
pub(in crate::cli) fn option_in_force<'a>(status: &'a Value, name: &str) -> Option<&'a str> {
    let words = status["options"].as_array()?.iter().filter_map(Value::as_str);
    let mut options = words.map(|word| word.split_once('=').unwrap_or((word, "")));
    options.rfind(|(found, _)| *found == name).map(|(_, value)| value)
}

/// The text of a virtual file of the mount.
pub(in crate::cli) fn read(mountpoint: &Path, file: Task) -> Result<String> {
    match ask(file, mountpoint, ANSWER_WAIT)? {
        Ok(text) => Ok(text.as_str().unwrap_or_default().to_owned()),
        Err(e) => Err(no_mount(mountpoint, e)),
    }
}

/// The error of a virtual file that could not be opened or read, with what to do.
fn no_mount(mountpoint: &Path, error: io::Error) -> Error {
    let at = mountpoint.display();
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENOTDIR) => {
            Error::new(Kind::NotFound, format!("{at}: {}", instead(mountpoint)))
        }
        Some(libc::ENOTCONN | libc::ECONNABORTED) => {
            let sentence =
                format!("{at}: the daemon of this mount is gone (mount it again: fencefs mount STORE {at})");
            Error::new(Kind::NotFound, sentence)
        }
        Some(libc::EROFS) => {
            let sentence = format!(
                "the mount at {at} is read-only and accepts no commands (mount -o remount,rw {at} changes \
                 that; fencefs status {at} still works)"
            );
            Error::os(sentence, error)
        }
        Some(libc::EACCES) => {
            let sentence = format!(
                "cannot reach the daemon at {at} (run this as the user who mounted it; without \
                 --allow-other even root has no access)"
            );
            Error::os(sentence, error)
        }
        Some(libc::EHOSTUNREACH) => {
            let sentence = format!(
                "the coordinator does not answer the daemon at {at} (`last error` of fencefs status {at} says more)"
            );
            Error::new(Kind::Unreachable, sentence)
        }
        _ => Error::os(format!("cannot reach the daemon at {at}"), error),
    }
}

/// What a path is that is no mount, and which one was meant.
fn instead(path: &Path) -> String {
    let found = mountpoint::resolve(path).ok().filter(|path| path.symlink_metadata().is_ok());
    let Some(path) = found else { return "there is no such directory".to_owned() };
    let mounts = mountinfo::read().unwrap_or_default();
    let ours = || mounts.iter().rev().filter(|m| m.is_fencefs());
    if let Some(mount) = ours().find(|m| m.source == path) {
        return format!(
            "this is a store, which is mounted at {0} (name {0} instead)",
            mount.mountpoint.display()
        );
    }
    if let Some(mount) = ours().find(|m| path.starts_with(&m.mountpoint)) {
        return format!(
            "this is within the mount {0} (name {0}, or the directory of a tenant in it)",
            mount.mountpoint.display()
        );
    }
    let at = path.display();
    if mountpoint::is_store(&path) {
        return format!("this is a store, which is not mounted (fencefs mount {at} MOUNTPOINT)");
    }
    format!("no fencefs is mounted there (mount it: fencefs mount STORE {at})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_objects() {
        let reply = Reply::parse("{\"ok\":true,\"quota_bytes\":5}\n").unwrap();
        assert!(reply.check("x").is_ok());
        assert_eq!(reply.get("quota_bytes"), Some(&Value::from(5)));
        for bad in ["", "[1]\n", "ok\n", "{"] {
            assert_eq!(Reply::parse(bad).unwrap_err().kind(), Kind::Corrupt);
        }
    }

    #[test]
    fn refusals_say_why() {
        let why = |line: &str| Reply::parse(line).unwrap().check("cannot set").unwrap_err().to_string();
        assert_eq!(why(r#"{"ok":false,"error":"EINVAL","code":"EINVAL","message":"no"}"#), "cannot set: no");
        assert_eq!(why(r#"{"ok":false,"error":"EINVAL","message":""}"#), "cannot set: EINVAL");
        let unproven =
            r#"{"ok":false,"error":"EOPNOTSUPP","code":"UNSUPPORTED_TENANT_LOCAL_CLEANUP","message":"no"}"#;
        assert_eq!(why(unproven), "cannot set: no (UNSUPPORTED_TENANT_LOCAL_CLEANUP)");
        assert!(why("{}").contains("does not say"));
    }

    #[test]
    fn a_directory_without_a_mount_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let asked = |path: &Path| no_mount(path, io::Error::from_raw_os_error(libc::ENOENT)).to_string();
        assert!(asked(dir.path()).contains("no fencefs is mounted there"));
        assert!(asked(&dir.path().join("none")).contains("no such directory"));
    }
}
