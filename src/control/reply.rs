//! Replies of the control file: one JSON object a line.
//!
//! `ok` always comes first, so that a shell script can tell the two kinds of reply by how the line begins.
//!
//! # Replies of the control file (docs/reference/formats.md)
//!
//! The reply to a command is one line of JSON. A success looks like `{"ok":true,...}`, and a failure like
//! `{"ok":false,"error":"EINVAL","code":"EINVAL","message":"...","line":3}`. The member `line` tells which
//! command failed: it counts the lines that were written to this open file, starting at 1. The member `command`
//! repeats the line that the reply answers, if that line could be read. The commands of `fencefs` leave it out.
//!
//! A successful reply has these further members:
//!
//! - `help`: `commands` lists the commands.
//! - `quota`: `tenant`, `quota_bytes`, `reserve_bytes`, `ttl_seconds` and `evict` give the settings, and each
//!   is null where it does not apply. `used_bytes` and `keys` give the current use.
//! - `evict`: `evicted` is the number of keys that were evicted. `used_bytes`, `quota_bytes` and `keys`
//!   describe the store afterwards. `reached` tells whether the target was reached. If it was not, `note`
//!   says what could not be evicted.
//! - `prefetch`: `state` is explained below. `keys` counts the values that were read completely, and `errors`
//!   counts those that could not be read. `bytes` is the amount read, and `limit_bytes` is the most that will
//!   be read.
//! - `check`: `keys` is the number of keys. `faults` has a sentence for each mismatch in the daemon's
//!   accounting, and is empty if there is none.
//! - `query`: The reply has the members of the removal request. In addition, `deleted_records` counts the
//!   stored files that this removal has deleted on this host so far. Only an administrator at the mount's root gets that
//!   member for a global removal.
//! - `retry`: The reply has the members of the removal request. If the command named no `generation`, the
//!   reply has `retried` instead, which is the number of requests that were retried.
//! - `requests`: `requests` lists the removal requests, with the oldest first.
//! - `poll`: `storage` is the ID of the store. `pending` lists the removals that this store has not
//!   acknowledged, as `[{scope, tenant, generation, mode}]`. If the ID is that of the mounted store, the list
//!   also has acknowledged removals that still block writes.
//!
//! While a [stand-in](../operators.md#the-stand-in) serves, each successful reply has `stand_in`, which gives the reason.
//! The reply also has `warning` if the return of the old drive can undo the command.
//!
//! A reply to `quota` for the whole store also has `quota_percent` and `disk_bytes`. A reply to `quota` for a
//! tenant also has `declared` if the tenant's limits differ from those in the tenants file. `declared` is an
//! object with the file's values for the limits that differ.
//!
//! The `state` of a prefetch is one of these:
//!
//! - `idle`: no prefetch has been started yet.
//! - `running`: the daemon is still reading.
//! - `complete`: the daemon has gone through all the values.
//! - `byte_limit`, `time_limit`: the prefetch ended at its limit of bytes or of time.
//! - `stopped`: somebody stopped the prefetch.
//!
//! # Refused commands (docs/reference/formats.md)
//!
//! A name after the errno is the reply's `code`.
//!
//! - `remove-all` fails with ENOENT, `UNKNOWN_TENANT`: The tenant does not exist, in a fleet on any host.
//! - `remove-all` fails with EOPNOTSUPP, `UNSUPPORTED_TENANT_LOCAL_CLEANUP`: The tenant's directory in the
//!   store has a file that fencefs cannot prove to be the tenant's.
//! - A command that needs the store fails with ENODEV while the mount serves without its drive. These are
//!   `remove-all`, `query`, `poll`, `ack`, `forget`, a `retry` of one request, and a new quota for the whole store.
//!   `epoch` fails too if the store has not served this mount yet.
//! - `query` fails with ENOENT: No such request is on record.
//! - `poll` fails with ENOENT: No store with this ID has ever registered.
//! - `poll` fails with ESTALE: The store with this ID has been retired by `forget`.
//! - `ack` fails with ESTALE, `STALE_GENERATION`: The store has already acknowledged a later request, which
//!   is one with a higher generation number.
//! - `ack` fails with EINVAL: The scope is not that of the request.
//! - `ack` fails with EINVAL: The ID is that of the mounted store, which has not carried out the removal yet.
//! - `ack` fails with EINVAL: The ID is that of another store, which has not acknowledged the removal itself.
//!   Only that store knows what it has deleted.
//! - `ack` fails with ENOENT: No request ever had this generation number.
//! - `forget` fails with EINVAL: The ID is that of the mounted store itself.
//! - `forget` fails with EBUSY: The daemon of the store with this ID is still running, and the command lacks
//!   `force=yes`.
//! - `prefetch` fails with ENOENT: The path does not exist.
//! - `prefetch` fails with EBUSY: Another prefetch is running.
//!
//! # The replies to a removal (docs/reference/formats.md)
//!
//! The command `remove-all` gets two replies.
//!
//! 1. The first reply comes when the daemon has accepted the request. It has the members of the request, and
//!    the member `repeated`. `repeated` is true if an earlier request had the same `id`. In that case nothing
//!    new is removed, and the member `note` says when the earlier request was made.
//! 2. The second reply comes when the daemon's attempt to carry out the removal ends.
//!    - If this host has finished its part, the reply has `"ok":true`, the members of the request, and
//!      `deleted_records`, which counts the deleted files.
//!    - If the attempt failed, the reply has `"ok":false`, `"error":"EIO"`, `"state":"failed"`, `generation`,
//!      `scope` and `tenant`, and gives the reason in `message`. The daemon will try again, but it sends no
//!      third reply. Use the command `query` to learn the outcome.
//!
//! Only the open file that took the command waits for the second reply. A later `cat` shows the replies that
//! exist by then.
//!
//! With `wait`, both replies arrive when the write returns. The second one then tells how the wait ended, and
//! has the members of a reply to `query`.

use serde_json::{Map, Value};

use crate::error::Error;
use crate::printable;

/// The reply to a command that succeeded: `{"ok":true,...}` with `fields`, and a newline. A field `ok` is left out.
pub fn ok(fields: &Map<String, Value>) -> String {
    format_reply_line(true, fields.iter().map(|(name, value)| (name.as_str(), value)))
}

/// The reply to a command that failed: `{"ok":false,...}` with the error, and a newline.
pub fn failure(error: &Error) -> String {
    failure_of(error, &Map::new())
}

/// Like [`failure`], with further `fields` that say what failed.
pub fn failure_of(error: &Error, fields: &Map<String, Value>) -> String {
    let why = [
        ("error", Value::from(error.errno_name())),
        ("code", Value::from(error.code())),
        ("message", Value::from(error.to_string())),
    ];
    let what = fields.iter().map(|(name, value)| (name.as_str(), value));
    format_reply_line(false, why.iter().map(|(name, value)| (*name, value)).chain(what))
}

/// Adds the member `command` to a reply.
pub(crate) fn with_command(reply: &str, command: &str) -> String {
    let members = reply.strip_suffix("}\n").unwrap_or(reply);
    format!("{members},\"command\":{}}}\n", printable::line(&Value::from(command).to_string()))
}

/// Builds one reply. JSON escapes every control character, so the only newline is the last byte.
fn format_reply_line<'a>(ok: bool, fields: impl Iterator<Item = (&'a str, &'a Value)>) -> String {
    let mut line = format!("{{\"ok\":{ok}");
    for (name, value) in fields.filter(|(name, _)| *name != "ok") {
        line.push_str(&format!(",{}:{value}", Value::from(name)));
    }
    line.push_str("}\n");
    // The reply may be shown on a terminal, so escape what is not printable.
    printable::lines(&line).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    fn fields(value: Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn a_success_begins_with_ok_and_is_one_line() {
        assert_eq!(ok(&Map::new()), "{\"ok\":true}\n");
        let map = fields(serde_json::json!({"generation": 7, "a": "x\ny\"", "tenant": null, "ok": false}));
        let reply = ok(&map);
        assert!(reply.starts_with("{\"ok\":true,"), "{reply}");
        assert_eq!(reply.matches('\n').count(), 1);
        assert!(reply.ends_with("}\n"));
        let back: Value = serde_json::from_str(&reply).unwrap();
        assert_eq!(back, serde_json::json!({"ok": true, "generation": 7, "a": "x\ny\"", "tenant": null}));
    }

    #[test]
    fn a_name_cannot_break_out() {
        let reply = ok(&fields(serde_json::json!({"a\":1,\"b\n": 2})));
        assert_eq!(reply, "{\"ok\":true,\"a\\\":1,\\\"b\\n\":2}\n");
    }

    #[test]
    fn a_failure_names_its_errno() {
        let error = Error::new(Kind::Invalid, "unknown word \"x\"");
        assert_eq!(
            failure(&error),
            "{\"ok\":false,\"error\":\"EINVAL\",\"code\":\"EINVAL\",\"message\":\"unknown word \\\"x\\\"\"}\n"
        );
    }

    #[test]
    fn a_code_can_say_more() {
        let reply = failure(&Error::new(Kind::UnknownTenant, "no tenant t"));
        assert_eq!(
            reply,
            "{\"ok\":false,\"error\":\"ENOENT\",\"code\":\"UNKNOWN_TENANT\",\"message\":\"no tenant t\"}\n"
        );
        let code = |kind| Error::new(kind, "").code();
        assert_eq!(code(Kind::StaleGeneration), "STALE_GENERATION");
        assert_eq!(code(Kind::UnprovenOwnership), "UNSUPPORTED_TENANT_LOCAL_CLEANUP");
    }
}
