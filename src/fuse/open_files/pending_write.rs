//! A file that is being written: its resources, and the facts about it that `writes::rules` asks for.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::value_file::ValueFile;
use crate::error::{Error, Result};
use crate::fuse::caller::{Caller, CallerProcessCache};
use crate::fuse::writes::rules::{
    self, RelationToWriter, StagedFileOpenFacts, StagedFileVisibility, StagedOpenPredicate,
};
use crate::fuse::writes::state::{
    FirstOpenIntent, LastCloseProgress, ReleaseFacts, SizeAndMtimeSample, TruncationTarget, WriteAction,
    WriteEvent, WriteState,
};
use crate::fuse::writes::table::WriteTable;
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::os::process::{self, ExitWatch, Process};
use crate::os::{self, Attr, Timespec, calling_thread};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::open_writes::StagedState;
use crate::store::{NodeId, Staged, StreamingChecksum};
use crate::sync::Mutex;

/// The longest expected time from a file's last FLUSH to its RELEASE. The closing process may wait that long for a CPU.
const FLUSH_TO_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// The same for a thread that is still seen to wait for a CPU.
const RUNNABLE_CLOSER_TIMEOUT: Duration = Duration::from_secs(2);

/// An opener's close that has prepared the publication and was answered with success.
#[derive(Clone, Copy)]
struct AnsweredClose {
    at: Instant,
    /// When the answer was sent. The daemon's thread may lose its processor before that.
    sent_at: Option<Instant>,
    thread: u32,
    /// Another request of the thread has shown that its close(2) has returned.
    has_returned: bool,
}

pub(crate) type PendingWriteTable = WriteTable<PendingWrite>;

/// A value being written, shared by every handle that writes it. Its `WriteState` is kept in the `PendingWriteTable`.
pub(crate) struct PendingWrite {
    table: Arc<PendingWriteTable>,
    processes: Arc<CallerProcessCache>,
    /// Locked throughout a sync or a publication. The fields below stay usable meanwhile.
    pub(crate) staged: Mutex<Staged>,
    /// Tracks whether the value is still complete, or has lost data through an error.
    pub(crate) integrity: Arc<StagedState>,
    pub(crate) file: ValueFile,
    /// The node that the value has once it is published.
    pub(crate) node: NodeId,
    /// The tenant and the epoch in which the write began.
    pub(crate) tenant_epoch: Arc<TenantEpoch>,
    /// A time just after the staged file was created.
    pub(crate) begun: Timespec,
    pub(crate) checksum: Option<Arc<StreamingChecksum>>,
    flushed_at: Mutex<Instant>,
    answered: Mutex<Option<AnsweredClose>>,
    /// Whether this write has stopped counting as a writer of its temporary file (`publisher/lost_parts.rs`).
    has_left_put: AtomicBool,
    /// Watches for the opener's exit if it may be writing through an io_uring or a map, where no FLUSH reports its death.
    opener_exit: OnceLock<Option<ExitWatch>>,
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.table.remove(self.node);
    }
}

impl From<&Attr> for SizeAndMtimeSample {
    fn from(attr: &Attr) -> SizeAndMtimeSample {
        let mtime_nanos = i128::from(attr.mtime.sec) * 1_000_000_000 + i128::from(attr.mtime.nsec);
        SizeAndMtimeSample { size_bytes: attr.size_bytes, mtime_nanos }
    }
}

impl PendingWriteTable {
    /// Wraps a staged value in a [`PendingWrite`], and adds it to the table with its first `state`.
    pub(crate) fn begin(
        self: &Arc<Self>,
        staged: Staged,
        state: WriteState,
        of: &Arc<CallerProcessCache>,
    ) -> Arc<PendingWrite> {
        if state.is_read_write {
            staged.note_open_for_reading();
        }
        let writing = Arc::new(PendingWrite {
            table: Arc::clone(self),
            processes: Arc::clone(of),
            integrity: Arc::clone(staged.state()),
            file: ValueFile::staged(Arc::clone(staged.file())),
            node: staged.node(),
            tenant_epoch: Arc::clone(staged.tenant_epoch()),
            begun: Timespec::now(),
            checksum: staged.passing().cloned(),
            staged: Mutex::new(staged),
            flushed_at: Mutex::new(Instant::now()),
            answered: Mutex::new(None),
            has_left_put: AtomicBool::new(false),
            opener_exit: OnceLock::new(),
        });
        self.insert(writing.node, state, &writing);
        writing
    }

    /// The staged writes under a name, or in all of `dir`, that no removal has cancelled. A name's writes act as one file.
    pub(crate) fn staged_under_name<'a>(
        &self,
        dir: NodeId,
        name: impl Into<Option<&'a [u8]>>,
    ) -> Vec<Arc<PendingWrite>> {
        self.staged_writes_at(dir, name.into())
            .into_iter()
            .filter(|writing| writing.check_not_cancelled_by_removal().is_ok())
            .collect()
    }

    /// The writes of [`PendingWriteTable::staged_under_name`] that create a new key rather than overwrite one.
    pub(crate) fn writes_creating_new_key<'a>(
        &self,
        dir: NodeId,
        name: impl Into<Option<&'a [u8]>>,
    ) -> Vec<Arc<PendingWrite>> {
        self.staged_under_name(dir, name).into_iter().filter(|writing| writing.is_for_new_key()).collect()
    }

    /// Picks the overwrite among `writes` that the caller's open joins, preferring one that the same thread began.
    pub(crate) fn pick_overwrite_to_join(
        who: Caller,
        flags: OpenFileFlags,
        writes: &[Arc<PendingWrite>],
    ) -> Option<&Arc<PendingWrite>> {
        let joins = |writing: &&Arc<PendingWrite>| {
            writing.evaluate_open_rule(rules::open_joins_staged_overwrite, who, flags)
        };
        let whole =
            writes.iter().filter(|writing| !writing.is_for_new_key() && !writing.integrity.has_failed());
        whole.filter(joins).max_by_key(|writing| writing.state(|write| write.thread == who.tid))
    }
}

impl PendingWrite {
    /// Reads the state. `read` must not block, or use the table.
    pub(crate) fn state<T>(&self, read: impl FnOnce(&WriteState) -> T) -> T {
        self.table.with_state(self.node, read)
    }

    /// Applies an event to the write's state, and returns what the caller must do.
    pub(crate) fn apply_event(&self, event: WriteEvent) -> WriteAction {
        if matches!(event, WriteEvent::Flushed(_)) {
            *self.flushed_at.lock() = Instant::now();
        }
        self.table.apply_event(self.node, event)
    }

    /// The name under which the value will be published.
    pub(crate) fn target_name(&self) -> EntryName {
        self.state(|write| write.name.clone())
    }

    /// Whether the value is neither published nor discarded.
    pub(crate) fn is_staged(&self) -> bool {
        self.state(WriteState::is_staged)
    }

    /// Whether the write was begun for a new key, and not as an overwrite.
    pub(crate) fn is_for_new_key(&self) -> bool {
        self.state(|write| write.inode.overwritten_node().is_none())
    }

    /// Returns `true` only the first time. That caller must remove this write from the list of unfinished puts.
    pub(crate) fn try_mark_put_as_no_longer_tracked(&self) -> bool {
        !self.has_left_put.swap(true, Ordering::Relaxed)
    }

    /// Fails once a removal has cancelled the write.
    pub(crate) fn check_not_cancelled_by_removal(&self) -> Result<()> {
        self.tenant_epoch.fence.admits(self.tenant_epoch.epoch)
    }

    /// Changes the value, unless it is published. This waits for a publication that is under way.
    pub(crate) fn change_unless_published<T>(&self, change: impl FnOnce(&mut Staged) -> T) -> Option<T> {
        Some(self.staged.lock()).filter(|staged| !staged.is_published()).map(|mut staged| change(&mut staged))
    }

    /// Waits until every WRITE that the daemon has acknowledged is in the file, or the value has failed.
    pub(crate) fn wait_for_acknowledged_writes(&self) {
        self.file.file_after_write_blocking();
    }

    /// The attributes of the value's file, or zeros if they cannot be read.
    pub(crate) fn attr(&self) -> Attr {
        os::stat(&**self.file.file_after_write_blocking()).unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.is_no_longer_than(0)
    }

    pub(crate) fn is_no_longer_than(&self, bytes: u64) -> bool {
        !self.file.has_write_in_flight()
            && os::stat(&**self.file.file_without_waiting()).is_ok_and(|a| a.size_bytes <= bytes)
    }

    pub(crate) fn is_opener(&self, who: Caller) -> bool {
        let process = self.processes.verified_process(who);
        self.state(|write| write.is_opener(process))
    }

    pub(crate) fn descends_from_opener(&self, who: Caller) -> bool {
        let ancestors = self.processes.ancestors(who);
        self.state(|write| write.openers.iter().any(|opener| ancestors.contains(&opener.pid)))
    }

    pub(crate) fn callers_relation_to_openers(&self, who: Caller) -> RelationToWriter {
        let process = self.processes.verified_process(who);
        let known = self.state(|write| rules::relation_to_writer_ignoring_ancestors(write, process));
        known.unwrap_or_else(|| {
            if self.descends_from_opener(who) {
                RelationToWriter::Descendant
            } else {
                RelationToWriter::Stranger
            }
        })
    }

    pub(crate) fn visibility(&self, who: Caller) -> StagedFileVisibility {
        let relation = self.callers_relation_to_openers(who);
        let [with_data, when_empty] =
            self.state(|write| [false, true].map(|is_empty| rules::visibility(write, relation, is_empty)));
        let seen = if with_data != when_empty && self.is_empty() { when_empty } else { with_data };
        // If the caller also created this name, its staged value shares this inode, so its lookup must find the inode.
        let is_own = |other: &WriteState| {
            other.uses_old_values_inode() && other.is_staged() && other.thread == who.tid
        };
        let shares_inode =
            || self.table.overwrites_of(self.node, is_own).iter().any(|own| own.is_opener(who));
        if seen == StagedFileVisibility::Hidden && shares_inode() {
            StagedFileVisibility::NameOnly
        } else {
            seen
        }
    }

    /// Lets the caller read the file if an opener started it with the file's name. May block on the caller's threads.
    pub(crate) fn admit_reader_named_in_command_line(&self, who: Caller) {
        if self.state(|write| write.intent == FirstOpenIntent::Exclusive)
            && process::was_given(who.tid, &self.target_name().name)
            && self.descends_from_opener(who)
        {
            self.apply_event(WriteEvent::GivenTo(self.processes.verified_process(who)));
        }
    }

    /// Notes if the caller is unlinking an engine's cache pool that is hidden from it. No UNLINK follows a failed lookup.
    pub(crate) fn note_if_caller_unlinks_presized_file(&self, who: Caller) {
        // If the caller's system call is unknown, assume an unlink, so that an engine that replaces the file can start.
        if self.state(rules::is_presized_read_write_file)
            && calling_thread::is_unlinking(who.tid) != Some(false)
        {
            self.apply_event(WriteEvent::UnlinkAttempted);
        }
    }

    /// Whether any opener is running rather than exiting; `None` if /proc has none of them.
    pub(crate) fn is_any_opener_running(&self) -> Option<bool> {
        let openers = self.state(|write| write.openers.clone());
        openers.iter().filter_map(|opener| process::is_running(opener.pid)).max()
    }

    /// Whether a last close that will publish or discard the value may be on its way.
    pub(crate) fn may_be_closing(&self) -> bool {
        self.state(|write| {
            write.is_closed_awaiting_rename()
                || write.is_staged() && write.last_close != LastCloseProgress::NotInSight
        })
    }

    /// Whether the last close is publishing or discarding the value right now.
    pub(crate) fn is_closing(&self) -> bool {
        self.state(|write| write.is_staged() && write.last_close == LastCloseProgress::Running)
    }

    /// Marks the first `flushes` FLUSH requests as not final, if no RELEASE came within [`FLUSH_TO_RELEASE_TIMEOUT`].
    pub(crate) fn mark_still_open_if_no_release(&self, flushes: u32) {
        if self.flushed_at.lock().elapsed() > FLUSH_TO_RELEASE_TIMEOUT {
            self.apply_event(WriteEvent::StillOpen { flushes });
        }
    }

    /// Runs `succeed`, which answers the close of `thread` that has prepared the publication.
    pub(crate) fn answer_close(&self, thread: u32, succeed: impl FnOnce()) {
        *self.answered.lock() =
            Some(AnsweredClose { at: Instant::now(), sent_at: None, thread, has_returned: false });
        self.apply_event(WriteEvent::CloseAnswered);
        succeed();
        if let Some(close) = self.answered.lock().as_mut() {
            close.sent_at = Some(Instant::now());
        }
    }

    /// Notes that a further close is being served, whose answer replaces that of the last.
    pub(crate) fn forget_answered_close(&self) {
        *self.answered.lock() = None;
    }

    /// When an opener's latest close succeeded.
    pub(crate) fn closed_at(&self) -> Option<Instant> {
        self.answered.lock().map(|close| close.at)
    }

    /// When a value got its last content, for the order of a key's values. It is meant for the last RELEASE.
    pub(crate) fn finished_at(&self) -> Instant {
        let closed_at = self.closed_at().filter(|_| self.state(WriteState::is_closed_by_opener));
        closed_at.unwrap_or_else(|| *self.flushed_at.lock())
    }

    pub(crate) fn was_closed_by(&self, thread: u32) -> bool {
        self.answered.lock().is_some_and(|close| close.thread == thread)
    }

    /// Notes a request of `thread`. If that thread has closed the file, its close(2) has returned.
    pub(crate) fn note_request_of(&self, thread: u32) {
        if let Some(close) = self.answered.lock().as_mut() {
            close.has_returned |= close.thread == thread;
        }
    }

    /// Whether the opener's close(2) may not have returned yet, so that the kernel can still send the RELEASE for it.
    pub(crate) fn may_be_inside_close(&self) -> bool {
        let Some(AnsweredClose { sent_at, thread, has_returned: false, .. }) = *self.answered.lock() else {
            return false;
        };
        let waited = sent_at.map_or(Duration::ZERO, |at| at.elapsed());
        self.state(WriteState::expects_release)
            && (waited < FLUSH_TO_RELEASE_TIMEOUT
                || waited < RUNNABLE_CLOSER_TIMEOUT && process::is_runnable(thread))
    }

    pub(crate) fn watch_opener_exit(&self, opener: Process) {
        self.opener_exit.get_or_init(|| ExitWatch::of(opener));
    }

    /// Reports a handle's RELEASE to the write's state. `attr` has the file's attributes if the value is still staged.
    pub(crate) fn release(&self, attr: Option<&Attr>, is_inode_in_use: bool) -> WriteAction {
        let was_killed = |exit: &Option<ExitWatch>| exit.as_ref().is_some_and(ExitWatch::was_killed);
        let is_opener_killed = attr.and(self.opener_exit.get()).map(was_killed);
        let content = attr.map(SizeAndMtimeSample::from).unwrap_or_default();
        self.apply_event(WriteEvent::Released(ReleaseFacts { content, is_opener_killed, is_inode_in_use }))
    }

    /// Releases a handle whose open was never answered to the kernel.
    pub(crate) fn undo_open(&self) -> WriteAction {
        self.apply_event(WriteEvent::Released(ReleaseFacts {
            is_opener_killed: Some(false),
            ..ReleaseFacts::default()
        }))
    }

    /// Evaluates `rule` for the caller's open.
    pub(crate) fn evaluate_open_rule(
        &self,
        rule: StagedOpenPredicate,
        who: Caller,
        flags: OpenFileFlags,
    ) -> bool {
        let process = self.processes.verified_process(who);
        self.state(|write| rule(write, StagedFileOpenFacts { flags, process, thread: who.tid }))
    }

    /// Adds a handle for one more open of this value. If the last close has begun, this fails and the open starts over.
    pub(crate) fn add_joining_handle(&self, who: Caller, flags: OpenFileFlags) -> Result<()> {
        if flags.truncates() {
            // A publication holds this lock, and its readers must not see the value emptied.
            let staged = self.staged.lock();
            if !staged.is_staged() || self.is_closing() {
                return Err(Error::retryable_after_lost_race());
            }
            self.truncate(0)?;
        }
        let action = self.apply_event(WriteEvent::Joined(self.processes.verified_process(who), flags));
        if action == WriteAction::Refuse { Err(Error::retryable_after_lost_race()) } else { Ok(()) }
    }

    /// Hashes bytes that are about to be written.
    pub(crate) fn hash_write(&self, offset: u64, bytes: &[u8]) {
        self.checksum.iter().for_each(|checksum| checksum.passed(offset, bytes));
    }

    /// Notes a change of the file other than a successful write. The checksum must then be computed by reading the file.
    pub(crate) fn invalidate_checksum(&self) {
        self.checksum.iter().for_each(|checksum| checksum.changed());
    }

    pub(crate) fn truncate(&self, size_bytes: u64) -> Result<()> {
        let file = self.file.file_after_write_blocking();
        self.checksum.iter().for_each(|checksum| checksum.cut(size_bytes));
        self.integrity.note_deallocation(size_bytes);
        self.apply_event(WriteEvent::Truncated(TruncationTarget::OfAnyValue));
        self.apply_event(WriteEvent::Sized(size_bytes));
        os::truncate(&**file, size_bytes)
    }
}
