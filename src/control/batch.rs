//! The commands of one write to a control file, and the replies to them.

use serde_json::{Map, Value};

use super::command::{
    Command, ControlLine, count_newlines, ends_in_unterminated_wait_command, numbered_lines, parse_line,
};
use super::execute::execute_line;
use super::permission::{MountRestrictions, Requester};
use super::removals::Removals;
use super::reply;
use super::report::{self, MountFacts};
use super::wait::RemovalWait;
use crate::error::{Error, Kind, Result, invalid};
use crate::ledger::{Request, RequestState};
use crate::scope::Generation;

/// The most bytes of unread replies that one open control file keeps. Further replies are dropped.
pub(crate) const MAX_UNREAD_REPLY_BYTES: usize = 128 << 10;

/// Whole lines that were written to a control file.
pub(crate) struct ControlCommandBatch {
    text: Vec<u8>,
    /// How many lines were written to the open file before this batch. An error's line number includes them.
    lines_before: usize,
    /// The number within `text` of the last line that was begun.
    line: usize,
    /// The words of the line that is being carried out.
    command: Option<String>,
    restrictions: MountRestrictions,
    replies: UnreadReplies,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct UnreadReplies {
    pub(crate) text: Vec<u8>,
    /// The removals that were accepted. Each gets a second reply when the attempt to carry it out ends.
    pub(crate) removals: Vec<AwaitedRemoval>,
}

#[derive(Debug, Clone)]
pub(crate) struct AwaitedRemoval {
    pub(crate) generation: Generation,
    pub(crate) command: String,
}

impl UnreadReplies {
    /// Appends `line`, the second reply of a removal, once for each command that awaits it. Returns whether any did.
    pub(crate) fn append_removal_outcome(&mut self, generation: Generation, line: &str) -> bool {
        let before = self.removals.len();
        for awaited in self.removals.extract_if(.., |awaited| awaited.generation == generation) {
            self.text.extend_from_slice(reply::with_command(line, &awaited.command).as_bytes());
        }
        self.removals.len() < before
    }
}

impl ControlCommandBatch {
    pub(crate) fn new(
        text: Vec<u8>,
        lines_before: usize,
        restrictions: MountRestrictions,
    ) -> ControlCommandBatch {
        ControlCommandBatch {
            text,
            lines_before,
            line: 0,
            command: None,
            restrictions,
            replies: UnreadReplies::default(),
        }
    }

    /// Carries the remaining commands out, up to the first that fails or has to wait, and adds a reply for
    /// each. After a wait, call [`ControlCommandBatch::add_reply_after_wait`] and then this again.
    pub(crate) fn run_until_failure_or_wait(
        &mut self,
        removals: &Removals,
        facts: impl Fn(&Requester) -> MountFacts,
        asker: Result<Requester>,
    ) -> Result<Option<RemovalWait>> {
        let text = self.text.clone();
        let mut lines =
            numbered_lines(&text).map_err(|(number, e)| self.add_failure_reply(number, e, Map::new()))?;
        if ends_in_unterminated_wait_command(&text) {
            let why = "a line with wait must have its newline in the same write; no line of this write was carried out";
            return Err(self.add_failure_reply(count_newlines(&text) + 1, invalid(why), Map::new()));
        }
        lines.retain(|(number, _)| *number > self.line);
        if self.line > 0 && lines.is_empty() {
            // The last line waited for a removal. Succeed even if this control file's tenant was deleted meanwhile.
            return Ok(None);
        }
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        self.command = lines.first().map(|(_, line)| words(line));
        let asker = asker.map_err(|e| self.add_failure_reply(self.line + 1, e, Map::new()))?;
        for (number, line) in lines {
            (self.line, self.command) = (number, Some(words(line)));
            let ran = self.run_line(removals, facts(&asker), &asker, line);
            if let Some(wait) = ran.map_err(|e| self.add_failure_reply(number, e, Map::new()))? {
                return Ok(Some(wait));
            }
        }
        Ok(None)
    }

    /// Adds the second reply to a `remove-all` line that has waited for its removal, and returns the wait's outcome.
    pub(crate) fn add_reply_after_wait(&mut self, wait: &RemovalWait, outcome: Result<()>) -> Result<()> {
        outcome.map_err(|e| self.add_failure_reply(self.line, e, wait.latest_reply_fields()))?;
        self.add_reply(reply::ok(&wait.latest_reply_fields()));
        Ok(())
    }

    pub(crate) fn into_replies(self) -> UnreadReplies {
        self.replies
    }

    fn add_reply(&mut self, reply: String) {
        let named = self.command.as_deref().map(|command| reply::with_command(&reply, command));
        self.replies.text.extend_from_slice(named.unwrap_or(reply).as_bytes());
    }

    /// Adds the reply of a line that has failed, and returns its error.
    fn add_failure_reply(&mut self, number: usize, error: Error, mut fields: Map<String, Value>) -> Error {
        fields.insert("line".to_owned(), Value::from(self.lines_before + number));
        self.add_reply(reply::failure_of(&error, &fields));
        error
    }

    fn run_line(
        &mut self,
        removals: &Removals,
        facts: MountFacts,
        asker: &Requester,
        line: &str,
    ) -> Result<Option<RemovalWait>> {
        // The limit is checked before each command, so the reply to a single command may be of any length.
        if self.replies.text.len() > MAX_UNREAD_REPLY_BYTES {
            return Err(invalid(
                "too many commands in one write: the replies are too long; this command and those after it were not carried out",
            ));
        }
        let command = parse_line(line, asker.audience.own_tenant())?;
        self.restrictions.require_allowed(&command)?;
        let (fields, wait) = execute_line(removals, facts, asker, &command)?;
        self.add_reply(reply::ok(&fields));
        if let ControlLine::Command(Command::RemoveAll { .. }) = command {
            let generation = fields.get("generation").and_then(Value::as_u64).map(Generation);
            let awaited = generation.zip(self.command.clone());
            self.replies
                .removals
                .extend(awaited.map(|(generation, command)| AwaitedRemoval { generation, command }));
        }
        Ok(wait)
    }
}

/// The second reply to `remove-all`, which tells how an attempt ended. If an incomplete request has a `last_error`, the
/// reply reports that failure, even if the next attempt has begun.
pub(crate) fn removal_outcome_reply(request: &Request, done: Map<String, Value>) -> String {
    if request.state != RequestState::Failed
        && (request.state == RequestState::Complete || request.last_error.is_none())
    {
        let mut fields = report::request(request);
        fields.extend(done);
        return reply::ok(&fields);
    }
    let why = request.last_error.clone().unwrap_or_else(|| "the attempt failed".to_owned());
    let fields = report::request(&Request { state: RequestState::Failed, ..request.clone() });
    let told = ["generation", "scope", "tenant", "state", "last_error"];
    let mut what: Map<String, Value> =
        fields.into_iter().filter(|(name, _)| told.contains(&name.as_str())).collect();
    what.extend(done);
    reply::failure_of(&Error::new(Kind::Io(libc::EIO), why), &what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scope::{Mode, Scope};

    #[test]
    fn a_failed_attempt_says_why_and_of_what() {
        let mut request = Request {
            generation: Generation(7),
            scope: Scope::Global,
            mode: Mode::Physical,
            id: None,
            targets: Vec::new(),
            acked: Vec::new(),
            retired: Vec::new(),
            state: RequestState::Failed,
            last_error: Some("cannot unlink x".into()),
            failed_ms: Some(7),
            failed_attempts: 1,
            submitted_ms: 5,
            completed_ms: None,
        };
        let done = || Map::from_iter([("deleted_records".to_owned(), Value::from(3))]);
        let line = removal_outcome_reply(&request, done());
        assert!(line.starts_with("{\"ok\":false,\"error\":\"EIO\","), "{line}");
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["message"], "cannot unlink x");
        assert_eq!(
            (&value["generation"], &value["scope"], &value["state"]),
            (&7.into(), &"global".into(), &"failed".into())
        );
        assert!(value["tenant"].is_null());
        assert_eq!(value["last_error"], "cannot unlink x");
        for next in [RequestState::Pending, RequestState::Removing, RequestState::Applied] {
            request.state = next;
            assert_eq!(removal_outcome_reply(&request, done()), line, "the next attempt has begun");
        }
        (request.state, request.last_error) = (RequestState::Complete, None);
        assert!(removal_outcome_reply(&request, done()).starts_with("{\"ok\":true,"));
    }
}
