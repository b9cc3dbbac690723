//! Runs the lines that were written to a control file, and holds a write back while it waits for a removal.
//!
//! A waiting write has no thread. It is parked, and checked by a thread that never blocks, so a ledger that
//! hangs delays neither its time limit nor a signal.
//!
//! # Waiting for a removal (docs/reference/control-file.md)
//!
//! - A [line with `wait`](../control-file.md#waiting-for-a-removal) needs its newline in the same write,
//!   or it fails with EINVAL.
//! - The wait holds up the later lines of that write, and programs that share the open file or a bind mount of
//!   only the control file.
//! - The time limit and signals take effect only once the request is accepted.
//!   If the daemon is outside the host's PID namespace, not even SIGKILL ends the wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileHandle;

use super::VirtualFiles;
use super::streams::{ControlFileUser, PendingCommandText};
use crate::control::batch::ControlCommandBatch;
use crate::control::permission::{MountRestrictions, Requester};
use crate::control::wait::RemovalWait;
use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::os::calling_thread;

/// The longest pause between two checks of a write that waits for a removal. It is short enough to notice a hand-over.
const MAX_REMOVAL_POLL_PAUSE: Duration = Duration::from_millis(100);

type CommandsDoneCallback = Box<dyn FnOnce(&Arc<VirtualFiles>, Result<()>) + Send>;

/// Command lines that are being run, and the open file that gets their replies.
struct RunningCommandBatch {
    batch: ControlCommandBatch,
    who: Caller,
    file: VirtualIno,
    fh: FileHandle,
    finish: CommandsDoneCallback,
}

impl VirtualFiles {
    /// Runs command lines, adds their replies to the open file, and calls `finish`. Do not call this on the event loop.
    pub(super) fn run_command_lines(
        self: &Arc<Self>,
        file: VirtualIno,
        fh: FileHandle,
        lines: PendingCommandText,
        finish: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) {
        let lines_before = self.streams.advance_line_count(fh.0, &lines.text);
        // The kernel has accepted the write, so the file is open for writing.
        let restrictions = MountRestrictions { is_confined: lines.is_confined, is_read_only: false };
        let batch = ControlCommandBatch::new(lines.text, lines_before, restrictions);
        self.continue_command_batch(RunningCommandBatch {
            batch,
            who: lines.who,
            file,
            fh,
            finish: Box::new(finish),
        });
    }

    fn continue_command_batch(self: &Arc<Self>, mut running: RunningCommandBatch) {
        let facts = |asker: &Requester| self.mount_facts(&asker.audience);
        match running.batch.run_until_failure_or_wait(
            &self.removals,
            facts,
            self.control_requester(running.who, running.file),
        ) {
            Ok(Some(wait)) => self.poll_removal_wait(running, Arc::new(wait)),
            done => self.finish_command_batch(running, done.map(drop)),
        }
    }

    fn finish_command_batch(self: &Arc<Self>, running: RunningCommandBatch, done: Result<()>) {
        let replies = running.batch.into_replies();
        let awaited: Vec<_> = replies.removals.iter().map(|it| it.generation).collect();
        self.streams.add_replies(
            running.fh.0,
            ControlFileUser { uid: running.who.uid, file: running.file.user_visible_inode_number() },
            replies,
        );
        for generation in awaited {
            self.report_removal_if_ended(generation);
        }
        (running.finish)(self, done);
    }

    /// Checks on a command that waits for a removal. Continues its batch if the wait is over, or else checks later.
    fn poll_removal_wait(self: &Arc<Self>, mut running: RunningCommandBatch, wait: Arc<RemovalWait>) {
        if let Some(outcome) =
            wait.outcome().or_else(|| self.end_wait_if_signalled_or_handing_over(running.who, &wait))
        {
            let files = Arc::clone(self);
            return self.shared.workers.run(move || {
                match running.batch.add_reply_after_wait(&wait, outcome) {
                    Ok(()) => files.continue_command_batch(running),
                    Err(e) => files.finish_command_batch(running, Err(e)),
                }
            });
        }
        if wait.claim_due_ledger_query() {
            let wait = Arc::downgrade(&wait);
            let removals = Arc::clone(&self.removals);
            self.streams
                .questions
                .run(move || drop(wait.upgrade().inspect(|wait| wait.query_ledger(&removals))));
        }
        let due = Instant::now() + wait.pause_before_next_query().min(MAX_REMOVAL_POLL_PAUSE);
        let mut parked = Some((Arc::clone(self), running, wait));
        let check = move |_| {
            if let Some((files, running, wait)) = parked.take() {
                files.poll_removal_wait(running, wait);
            }
            true
        };
        self.streams.waits.park(self.streams.waits.change_notification_count(), due, Box::new(check));
    }

    /// The error that ends a wait early, because of a signal or a hand-over. `None` if the wait may go on.
    fn end_wait_if_signalled_or_handing_over(&self, who: Caller, wait: &RemovalWait) -> Option<Result<()>> {
        if calling_thread::is_asked_to_stop(who.tid) {
            // After EINTR, shells and runtimes repeat the write, which would request another removal.
            return Some(Err(wait.incomplete_removal_error(libc::ECANCELED, "a signal ended the wait")));
        }
        // A hand-over delays every open on the mount for as long as a control file stays open.
        self.shared.gate.is_closed().then(|| {
            Err(wait.incomplete_removal_error(libc::ESTALE, "a new daemon is taking over the mount"))
        })
    }
}
