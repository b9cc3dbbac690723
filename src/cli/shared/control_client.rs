//! The client of the control file. It writes one line, and reads one JSON object back from the same descriptor.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::mountpoint;
use super::patience::{
    DAEMON_ANSWER_TIMEOUT, HelperProcessTask, MountCallHelperProcess, run_task_in_helper_process,
    run_task_while_store_progresses,
};
use crate::channels::protocol;
use crate::cli::{EarlyExit, print, print_to_stderr};
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;
use crate::printable::shell_word;

pub(in crate::cli) struct ControlClient {
    relay: MountCallHelperProcess,
    mountpoint: PathBuf,
    /// How long a reply may take.
    limit: Duration,
}

/// A reply of the control file. It dereferences to `T`, which has the members that a command reads.
#[derive(Debug, Clone)]
pub(in crate::cli) struct Reply<T> {
    /// The whole reply, including the members that this version does not know.
    object: Value,
    pub(in crate::cli) outcome: CommandOutcome,
    members: T,
}

/// Whether a command was carried out, and why not.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct CommandOutcome {
    ok: bool,
    pub(in crate::cli) error: String,
    code: String,
    pub(in crate::cli) message: String,
}

impl<T> std::ops::Deref for Reply<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.members
    }
}

impl ControlClient {
    /// Opens the control file of the mount or tenant's directory at `mountpoint`. The open and each reply may take `limit`.
    pub(in crate::cli) fn open(mountpoint: &Path, limit: Duration) -> Result<Self> {
        let relay = MountCallHelperProcess::start(HelperProcessTask::Control, [mountpoint])?;
        Self::open_through(relay, mountpoint, limit)
    }

    /// Like [`Self::open`], but progress in opening or closing the store does not restart the timeout.
    pub(in crate::cli) fn open_without_awaiting_store(mountpoint: &Path, limit: Duration) -> Result<Self> {
        let mut relay = MountCallHelperProcess::start(HelperProcessTask::Control, [mountpoint])?;
        relay.awaits_store = false;
        Self::open_through(relay, mountpoint, limit)
    }

    fn open_through(mut relay: MountCallHelperProcess, mountpoint: &Path, limit: Duration) -> Result<Self> {
        relay.receive::<()>(limit, mountpoint)?.map_err(|e| explain_file_error(mountpoint, e))?;
        Ok(ControlClient { relay, mountpoint: mountpoint.to_owned(), limit })
    }

    /// Sends a command and reads its reply. A refusal is returned as a reply too. An error means that no reply came.
    pub(in crate::cli) fn ask<T: DeserializeOwned>(&mut self, line: &str) -> Result<Reply<T>> {
        self.ask_while_progressing(line, self.limit, &mut || false)
    }

    /// Like [`ControlClient::ask`], but with another limit, which begins again whenever `advances` returns true.
    pub(in crate::cli) fn ask_while_progressing<T: DeserializeOwned>(
        &mut self,
        line: &str,
        limit: Duration,
        advances: &mut dyn FnMut() -> bool,
    ) -> Result<Reply<T>> {
        self.relay.send_line(line)?;
        match self.relay.receive_while_progressing(limit, &self.mountpoint, advances)? {
            Ok(reply) => Reply::parse(&reply).inspect(|reply| _ = warn_if_from_stand_in_store(&reply.object)),
            Err(e) if e.raw_os_error() == Some(0) => {
                let sentence =
                    format!("the daemon at {} gave no reply to {line:?}", self.mountpoint.display());
                Err(Error::new(Kind::NotFound, sentence))
            }
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => {
                let sentence = format!(
                    "the daemon ended before it answered {line:?}, so the command may not have been carried out; mount again and check"
                );
                Err(Error::os(sentence, e))
            }
            Err(e) => Err(Error::os(format!("the daemon refused {line:?}"), e)),
        }
    }
}

#[cfg(any(test, feature = "fuzzing"))]
/// (fuzzing) Returns whether `line` parses as a reply, and runs the code that would display it.
pub(in crate::cli) fn fuzz_parse(line: &str) -> bool {
    Reply::<super::removal::RemovalRequest>::parse(line)
        .is_ok_and(|reply| reply.require_not_refused("do it").is_ok() || !reply.json_line().is_empty())
}

impl<T: DeserializeOwned> Reply<T> {
    pub(in crate::cli) fn parse(line: &str) -> Result<Self> {
        match serde_json::from_str(line) {
            Ok(Value::Object(mut members)) => {
                // The line was this program's own, and is no part of its result.
                members.remove("command");
                Reply::from_object(members.into())
            }
            _ => Err(Error::new(
                Kind::Corrupt,
                format!("the daemon's reply is not a JSON object: {:?}", line.trim_end()),
            )),
        }
    }

    pub(in crate::cli) fn from_object(object: Value) -> Result<Self> {
        Ok(Reply { outcome: deserialize_reply(&object)?, members: deserialize_reply(&object)?, object })
    }

    /// The reply as one line.
    pub(in crate::cli) fn json_line(&self) -> String {
        format!("{}\n", self.object)
    }

    /// This reply as a JSON line, turned into the failure `why`, for a request whose daemon has stopped answering.
    pub(in crate::cli) fn into_no_answer_json(mut self, why: &Error) -> String {
        self.object["ok"] = false.into();
        self.object["error"] = why.errno_name().into();
        self.object["code"] = why.code().into();
        self.object["message"] = why.to_string().into();
        self.json_line()
    }

    /// Copies the members `names` from an earlier reply, unless this reply has them.
    pub(in crate::cli) fn with_missing_members_from<const N: usize>(
        mut self,
        earlier: &Self,
        names: [&str; N],
    ) -> Result<Self> {
        for name in names {
            if let (None, Some(value)) = (self.object.get(name), earlier.object.get(name)) {
                self.object[name] = value.clone();
            }
        }
        Reply::from_object(self.object)
    }

    /// Ends the command if the reply is a refusal. It says why, and with `is_json` also prints the reply.
    pub(in crate::cli) fn stop_if_refused(&self, doing: &str, is_json: bool) -> Result<(), EarlyExit> {
        let Err(e) = self.require_not_refused(doing) else { return Ok(()) };
        if is_json {
            print(self.json_line())?;
        }
        print_to_stderr(&e.to_string());
        Err(EarlyExit::Status(1))
    }

    /// Fails if the reply is a refusal. The error's message begins with `doing`.
    pub(in crate::cli) fn require_not_refused(&self, doing: &str) -> Result<()> {
        let CommandOutcome { ok: false, error, code, message } = &self.outcome else { return Ok(()) };
        let why = [message, code, error].into_iter().find(|text| !text.is_empty());
        let why = why.map_or("the daemon does not say why", String::as_str);
        // Append the error code only if it says more than the errno, so that the user can look it up.
        let code =
            if ["", error, why].contains(&code.as_str()) { String::new() } else { format!(" ({code})") };
        Err(Error::new(Kind::Invalid, format!("{doing}: {why}{code}")))
    }
}

/// Warns on stderr if a reply or a status comes from a stand-in store, and returns whether it does.
pub(in crate::cli) fn warn_if_from_stand_in_store(reply: &Value) -> bool {
    static TOLD: Once = Once::new();
    let Some(reason) = reply["stand_in"].as_str() else { return false };
    TOLD.call_once(|| {
        print_to_stderr(&format!("warning: a stand-in answers in place of the store: {reason}"))
    });
    if let Some(warning) = reply["warning"].as_str() {
        print_to_stderr(&format!("warning: {warning}"));
    }
    true
}

/// Asks the mount for its status, and warns if a stand-in store serves it. Returns whether one does.
pub(in crate::cli) fn query_and_warn_if_stand_in_store(mountpoint: &Path) -> bool {
    let status = read_virtual_file_fixed_timeout(mountpoint, HelperProcessTask::Status)
        .and_then(|text| parse_status(&text));
    status.is_ok_and(|status| warn_if_from_stand_in_store(&status))
}

/// Reads the members of `T` from what a daemon has sent.
pub(in crate::cli) fn deserialize_reply<T: DeserializeOwned>(sent: &Value) -> Result<T> {
    T::deserialize(sent)
        .map_err(|e| Error::new(Kind::Corrupt, format!("cannot read the daemon's answer: {e}")))
}

/// The status of the mount, as a [`Status`](crate::control::status::Status) or as the JSON that the daemon sent.
pub(in crate::cli) fn status<T: DeserializeOwned>(mountpoint: &Path) -> Result<T> {
    let status = parse_status(&read_virtual_file(mountpoint, HelperProcessTask::Status)?)?;
    check_version(&status)?;
    deserialize_reply(&status)
}

/// Fails if the mount's daemon is too old for this program. One that gives no status passes, since it may only be stuck.
pub(in crate::cli) fn refuse_older_daemon(mountpoint: &Path) -> Result<()> {
    let text = read_virtual_file_fixed_timeout(mountpoint, HelperProcessTask::Status);
    text.and_then(|text| parse_status(&text)).map_or(Ok(()), |status| check_version(&status))
}

fn check_version(status: &Value) -> Result<()> {
    protocol::check_daemon(status["version"].as_str().unwrap_or_default())
}

/// Parses the text of `.fencefs/status`, or a line of `.fencefs/fleet`.
pub(in crate::cli) fn parse_status<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text)
        .map_err(|e| Error::new(Kind::Corrupt, format!("the mount's .fencefs/status is not valid JSON: {e}")))
}

/// The text of a virtual file of the mount.
pub(in crate::cli) fn read_virtual_file(mountpoint: &Path, file: HelperProcessTask) -> Result<String> {
    run_task_while_store_progresses(file, mountpoint, DAEMON_ANSWER_TIMEOUT)?
        .map_err(|e| explain_file_error(mountpoint, e))
}

/// Like [`read_virtual_file`], but gives up at the time limit even if the daemon is making progress in opening the store.
pub(in crate::cli) fn read_virtual_file_fixed_timeout(
    mountpoint: &Path,
    file: HelperProcessTask,
) -> Result<String> {
    run_task_in_helper_process(file, mountpoint, DAEMON_ANSWER_TIMEOUT)?
        .map_err(|e| explain_file_error(mountpoint, e))
}

/// Explains why a virtual file of the mount could not be opened or read, and what to do about it.
fn explain_file_error(mountpoint: &Path, error: io::Error) -> Error {
    let at = mountpoint.display();
    let word = shell_word(mountpoint);
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENOTDIR) => {
            Error::new(Kind::NotFound, format!("{at}: {}", describe_non_mount(mountpoint)))
        }
        Some(libc::ENOTCONN | libc::ECONNABORTED) => {
            let sentence = format!(
                "{at}: the daemon of this mount is gone (mount it again: fencefs mount STORE {word})"
            );
            Error::new(Kind::NotFound, sentence)
        }
        Some(libc::EROFS) => {
            let sentence = format!(
                "the mount at {at} is read-only and accepts no commands (fencefs status {word} still works; \
                 mount it again for writing, or run mount -o remount,rw {word} if fencefs is installed \
                 from a package)"
            );
            Error::os(sentence, error)
        }
        Some(libc::EACCES) => {
            let sentence = format!(
                "cannot reach the daemon at {at} (run this as the user who mounted it, since without \
                 --allow-other even root has no access; a tenant takes commands only from those who may write to it)"
            );
            Error::os(sentence, error)
        }
        Some(libc::EBUSY) => Error::os(
            format!("this user has too many files of {at}/.fencefs open (close some of them)"),
            error,
        ),
        Some(libc::EHOSTUNREACH) => {
            let sentence = format!(
                "the coordinator does not answer the daemon at {at} (`last error` of fencefs status {word} says more)"
            );
            Error::new(Kind::Unreachable, sentence)
        }
        _ => Error::os(format!("cannot reach the daemon at {at}"), error),
    }
}

/// Says what `path` is instead of a fencefs mount, such as a store, and which path the user may have meant.
fn describe_non_mount(path: &Path) -> String {
    let found = mountpoint::resolve(path).ok().filter(|path| path.symlink_metadata().is_ok());
    let Some(path) = found else { return "there is no such directory".to_owned() };
    let mounts = mountinfo::read().unwrap_or_default();
    let ours = || mounts.iter().rev().filter(|m| m.is_fencefs());
    if let Some(mount) = ours().find(|m| m.source == path) {
        let at = mount.mountpoint.display();
        return format!("this is a store, which is mounted at {at} (name {at} instead)");
    }
    if let Some(mount) = ours().find(|m| path.starts_with(&m.mountpoint)) {
        let at = mount.mountpoint.display();
        return format!("this is within the mount {at} (name {at}, or the directory of a tenant in it)");
    }
    let at = shell_word(&path);
    if mountpoint::is_store(&path) {
        return format!("this is a store, which is not mounted (fencefs mount {at} MOUNTPOINT)");
    }
    format!(
        "no fencefs is mounted there (mount it: fencefs mount STORE {at}), or a mount is still opening its store"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_objects() {
        let reply = Reply::<Value>::parse("{\"ok\":true,\"quota_bytes\":5}\n").unwrap();
        assert!(reply.require_not_refused("x").is_ok());
        assert_eq!(reply["quota_bytes"], 5);
        for bad in ["", "[1]\n", "ok\n", "{"] {
            assert_eq!(Reply::<Value>::parse(bad).unwrap_err().kind(), Kind::Corrupt);
        }
    }

    #[test]
    fn refusals_say_why() {
        let why = |line: &str| {
            Reply::<Value>::parse(line).unwrap().require_not_refused("cannot set").unwrap_err().to_string()
        };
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
        let asked =
            |path: &Path| explain_file_error(path, io::Error::from_raw_os_error(libc::ENOENT)).to_string();
        assert!(asked(dir.path()).contains("no fencefs is mounted there"));
        assert!(asked(&dir.path().join("none")).contains("no such directory"));
    }
}
