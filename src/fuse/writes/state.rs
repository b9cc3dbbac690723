//! The state of one written file. Only [`WriteState::apply_event`] changes it. ARCHITECTURE.md has the diagram.
//!
//! The kernel closes the descriptors of a killed process like any others, so the requests do not show that
//! the value is incomplete. But the closing thread still exists during its FLUSH, and its exit code in
//! `/proc` names the signal or the status. If the daemon finds a failure there, it does not publish the value.
//!
//! A FLUSH does not say whether another descriptor remains. So the opener's FLUSH only prepares the publication, and
//! reports its errors, and the last RELEASE publishes.
//!
//! The failure of a process that has only inherited the descriptor does not count if the opener closes the file afterwards,
//! or has closed it with the same content. Nor does it count if the process exited with an error or was stopped as a helper,
//! and another holder of the descriptor closes it afterwards.
//!
//! # The close (docs/reference/writing.md)
//!
//! - An execve(2) counts as the close of a descriptor that has the flag close-on-exec.
//! - A write with O_SYNC counts as a sync.
//! - A refused fallocate or ftruncate discards the value only if the program then closes the file while it is empty.
//! - A process that only inherited the descriptor can also get ENOSPC or EDQUOT from its close.
//! - Before Linux 6.15, the daemon can miss that a writer was [killed](../semantics.md#failed-writers) if only an io_uring
//!   or a memory map holds its file.

use super::{EntryName, OpenFileFlags};
use crate::os::process::{Failure, Process};
use crate::store::NodeId;

/// The state of a written file, from the open that stages it to its last RELEASE.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct WriteState {
    /// The name under which the value will be published.
    pub(crate) name: EntryName,
    pub(crate) inode: WrittenInode,
    /// Set if the file was opened with O_TMPFILE.
    pub(crate) origin: Option<TmpfileOrigin>,
    pub(crate) intent: FirstOpenIntent,
    pub(crate) is_read_write: bool,
    /// The first open had O_TRUNC.
    pub(crate) is_truncating: bool,
    /// The id of the thread that began the write.
    pub(crate) thread: u32,
    pub(crate) phase: WritePhase,
    pub(crate) last_close: LastCloseProgress,
    /// The writer is expected to rename the file. The kernel caches its entry, and its publication may be deferred.
    pub(crate) is_temporary: bool,
    /// The greatest length that the writer has set with ftruncate or fallocate.
    pub(super) sized_bytes: u64,
    /// A process from which the file is hidden has tried to unlink its name.
    pub(super) is_unlink_attempted: bool,
    /// An on-access virus scanner has opened the file, or is expected to.
    pub(super) is_scanned: bool,
    /// The file was synced while it stayed staged, so its publication must sync too.
    pub(crate) is_synced: bool,
    /// The number of FLUSH requests that did not publish the value.
    pub(crate) flushes: u32,
    pub(crate) openers: Vec<Process>,
    /// Processes that inherited a descriptor and wrote through the daemon.
    pub(crate) inheriting_writers: Vec<Process>,
    /// Processes that were started by a process that opened the file, with the file's name on their command line.
    pub(crate) readers: Vec<Process>,
    /// The kernel may have dirty pages of the file, from a memory map.
    pub(crate) is_mapped: bool,
    pub(crate) truncation: TruncationTarget,
    /// Another value was staged on the same inode during this write.
    is_crowded: bool,
    /// The other values of this key that the opener has had open at the same time. They may be parts of one file.
    pub(crate) rivals: Vec<NodeId>,
    handles: u32,
    /// The content at the last FLUSH.
    flushed: Option<SizeAndMtimeSample>,
    /// The content that an opener's close has called whole. The last RELEASE keeps it only if it is still the content.
    closed: Option<SizeAndMtimeSample>,
    /// No RELEASE has followed the opener's latest close, so a duplicate or a fork holds the file.
    is_held: bool,
    /// The same has happened after any of its closes.
    was_held: bool,
    /// A value that was closed later has been published since the opener's close.
    is_overtaken: bool,
    sharing: SharingWithOtherProcess,
    /// Set when a process that had the file open has failed, until a normal close cancels that.
    kill: Option<FailedHolder>,
    /// Another process has unlinked the key. If the value stays empty, it does not bring the key back.
    is_key_unlinked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WritePhase {
    /// Staged for an open that the kernel has yet to retry.
    Reserved,
    /// Opened with O_TMPFILE. Only a link publishes the file.
    Unnamed,
    /// A link(2) is publishing the O_TMPFILE file, and counts as one of its handles meanwhile.
    Linking,
    Staged,
    /// A closed temporary file, which stays staged for its rename.
    Deferred,
    Published,
    Discarded,
}

/// The directory and the user of an open with O_TMPFILE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct TmpfileOrigin {
    pub(crate) dir: NodeId,
    pub(crate) uid: u32,
}

/// The kernel inode that the file is written through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WrittenInode {
    /// A new inode for a new key. If the key is created in the `by-key` directory, the kernel has no entry at its path.
    Created { by_key: bool },
    /// A new inode for an overwrite of `old`.
    Own { old: NodeId },
    /// The overwrite uses the inode of the old value, so that the inode's file locks stay valid.
    Shared { old: NodeId },
}

impl WrittenInode {
    pub(crate) fn overwritten_node(self) -> Option<NodeId> {
        match self {
            WrittenInode::Created { .. } => None,
            WrittenInode::Own { old } | WrittenInode::Shared { old } => Some(old),
        }
    }
}

/// Which value the writer's truncation applies to. If the file is closed empty, it replaces only that value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TruncationTarget {
    /// The key was absent or empty at the open.
    OfNothing,
    Of(NodeId),
    /// The writer has truncated the file again since the open.
    OfAnyValue,
}

/// What the flags of the first open say about the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum FirstOpenIntent {
    Plain,
    /// O_EXCL, which suggests a temporary file or a lock file. With O_TMPFILE, the file cannot be linked.
    Exclusive,
    /// The daemon has made the file, to keep the inode of a lock from an earlier daemon. Nobody writes it.
    Lock,
}

/// How far the last close has come. The last RELEASE arrives after close(2) returns, so any FLUSH may have been the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LastCloseProgress {
    NotInSight,
    Possible,
    Running,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum SharingWithOtherProcess {
    Alone,
    /// Another process that opened the file with O_TRUNC has closed it while it was empty, as `: > key` does.
    Touched,
    /// Another process opened the file without O_TRUNC.
    Joined,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct FailedHolder {
    content: SizeAndMtimeSample,
    role: FailedRole,
}

/// What a failed process was to the file. A later variant is harder to make up for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum FailedRole {
    /// A command of a script that has exited with an error, or was stopped. Any normal close makes up for it.
    Helper,
    /// Another process that inherited the descriptor. The close of a process that has written makes up for it.
    Heir,
    /// Only another opener's close makes up for it.
    Opener,
}

/// The file's size and mtime at one moment. They reveal passthrough writes, which the daemon does not see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct SizeAndMtimeSample {
    pub(crate) size_bytes: u64,
    pub(crate) mtime_nanos: i128,
}

/// What the state machine needs to know about a FLUSH.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FlushFacts {
    pub(crate) process: Process,
    pub(crate) failure: Option<Failure>,
    /// The process has failed, and has executed nothing since its fork.
    pub(crate) is_fork: bool,
    pub(crate) content: SizeAndMtimeSample,
    /// A write, sync or allocation has failed, which the close must report.
    pub(crate) has_failed_call: bool,
}

/// What the state machine needs to know about a RELEASE.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReleaseFacts {
    pub(crate) content: SizeAndMtimeSample,
    /// Whether a signal has ended the opener; `None` unless it was watched since no descriptor may hold the file.
    pub(crate) is_opener_killed: Option<bool>,
    /// Another handle is open on the same inode, and may hold a file lock on it.
    pub(crate) is_inode_in_use: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum WriteEvent {
    /// The file was opened with O_TMPFILE.
    Unnamed(TmpfileOrigin),
    /// A link is about to publish the file under this name.
    LinkBegun(EntryName),
    /// The link has succeeded or failed.
    LinkEnded,
    /// The kernel has retried the open for which the file was staged in advance.
    Claimed,
    /// The file's name and flags mark it as a temporary file.
    Temporary,
    /// The file only keeps the inode of a lock from an earlier daemon.
    KeptForLock,
    /// A process has opened the file for writing, and shares its staged value.
    Joined(Process, OpenFileFlags),
    /// The opener writes this other value of the key at the same time.
    Rivalled(NodeId),
    /// Another writer has closed its own empty value on this file's inode. That value is dropped in favour of this one.
    Touched,
    Truncated(TruncationTarget),
    /// The writer has set the file's length to this many bytes, with ftruncate or fallocate.
    Sized(u64),
    /// A process from which the file is hidden has tried to unlink its name.
    UnlinkAttempted,
    /// An on-access virus scanner has opened the file, or is expected to.
    Scanned,
    /// More than one staged value is written through the file's inode.
    Crowded,
    /// The kernel has read pages of the file's inode, possibly for the writer's memory map.
    Mapped,
    Wrote(Process),
    GivenTo(Process),
    /// A process that is neither an opener nor started by one has unlinked the key.
    KeyUnlinked,
    Synced,
    Renamed(EntryName),
    Flushed(FlushFacts),
    /// The closed file is temporary, and its publication waits for its rename.
    Deferred,
    /// The FLUSH that prepared the publication is being answered with success.
    CloseAnswered,
    /// No RELEASE has followed that answer in time.
    Held,
    /// A value that was closed later is being published under the same name.
    Overtaken,
    /// No RELEASE followed the first `flushes` FLUSH requests.
    StillOpen {
        flushes: u32,
    },
    Released(ReleaseFacts),
    /// The store has published the value.
    Committed,
    /// The store has dropped the value.
    Dropped,
    /// The work of the last RELEASE is done.
    Closed,
}

/// What the caller of [`WriteState::apply_event`] must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WriteAction {
    Nothing,
    /// Fail the open or the link, because a concurrent close or link of the same file came first.
    Refuse,
    /// Do every step of the publication that can fail, so that the close reports it.
    Prepare,
    Publish,
    /// Publish the value although another handle still writes it.
    PublishOpen,
    Discard,
    /// Keep the handle until the deferred value is published or discarded.
    Keep,
    /// Only clean up after the value's last handle, since the value is already published or discarded.
    Finish,
}

/// The most rivals that a write remembers. It may stay open while its process puts the key any number of times.
const MAX_RIVALS: usize = 64;

fn add_once(processes: &mut Vec<Process>, process: Process) {
    if !process.is_among(processes) {
        processes.push(process);
    }
}

impl WriteState {
    /// A file with one handle, opened by `thread` of `opener`.
    pub(crate) fn new(
        name: EntryName,
        inode: WrittenInode,
        opener: Process,
        thread: u32,
        flags: OpenFileFlags,
    ) -> WriteState {
        let intent =
            if flags.has(libc::O_EXCL) { FirstOpenIntent::Exclusive } else { FirstOpenIntent::Plain };
        WriteState {
            name,
            inode,
            origin: None,
            intent,
            is_read_write: flags.is_read_write(),
            is_truncating: flags.truncates(),
            thread,
            phase: if matches!(inode, WrittenInode::Own { .. }) {
                WritePhase::Reserved
            } else {
                WritePhase::Staged
            },
            last_close: LastCloseProgress::NotInSight,
            is_temporary: false,
            sized_bytes: 0,
            is_unlink_attempted: false,
            is_scanned: false,
            is_synced: false,
            flushes: 0,
            openers: vec![opener],
            inheriting_writers: Vec::new(),
            readers: Vec::new(),
            is_mapped: false,
            truncation: inode.overwritten_node().map_or(TruncationTarget::OfNothing, TruncationTarget::Of),
            is_crowded: false,
            rivals: Vec::new(),
            handles: 1,
            flushed: None,
            closed: None,
            is_held: false,
            was_held: false,
            is_overtaken: false,
            sharing: SharingWithOtherProcess::Alone,
            kill: None,
            is_key_unlinked: false,
        }
    }

    /// Whether the value is neither published nor discarded.
    pub(crate) fn is_staged(&self) -> bool {
        self.is_unnamed() || self.is_staged_under_name()
    }

    /// Whether the file is closed and waits for its rename.
    pub(crate) fn is_closed_awaiting_rename(&self) -> bool {
        self.phase == WritePhase::Deferred
    }

    /// Whether the publication may wait for a rename: the file is temporary, has one handle and needs no sync.
    pub(crate) fn may_await_rename(&self) -> bool {
        let is_alone =
            self.handles == 1 && self.sharing == SharingWithOtherProcess::Alone && !self.is_crowded;
        self.is_temporary && self.phase == WritePhase::Staged && is_alone && !self.is_synced
    }

    /// Whether the value is staged for a name, so that a close or a sync can publish it.
    pub(crate) fn is_staged_under_name(&self) -> bool {
        matches!(self.phase, WritePhase::Reserved | WritePhase::Staged | WritePhase::Deferred)
    }

    /// Whether the file is from O_TMPFILE, and no link has published it yet.
    pub(crate) fn is_unnamed(&self) -> bool {
        matches!(self.phase, WritePhase::Unnamed | WritePhase::Linking)
    }

    /// Whether the value is written through the old value's inode.
    pub(crate) fn uses_old_values_inode(&self) -> bool {
        matches!(self.inode, WrittenInode::Shared { .. })
    }

    /// Whether a handle can still write the value.
    pub(crate) fn is_open(&self) -> bool {
        self.handles > 0
    }

    /// Whether the value has no writer, and stays staged only while its inode is open. Either a killed writer left it empty
    /// and another process may have locked it, or it is unnamed and may be linked through a reader's descriptor.
    pub(crate) fn is_staged_without_writer(&self) -> bool {
        self.is_staged() && !self.is_open() && self.last_close == LastCloseProgress::NotInSight
    }

    /// Whether mapped writes may be lost: values on one inode share a page cache, so resizing or mapping one harms another.
    pub(crate) fn may_have_lost_mapped_writes(&self) -> bool {
        self.is_staged() && self.is_mapped && self.is_crowded
    }

    /// Whether `process` has opened the file. Never true in a foreign PID namespace, whose processes cannot be told apart.
    pub(crate) fn is_opener(&self, process: Process) -> bool {
        process != Process::UNKNOWN && process.is_among(&self.openers)
    }

    /// Whether `thread` began the write. Never true in a foreign PID namespace.
    pub(crate) fn is_written_by_thread(&self, thread: u32) -> bool {
        thread != 0 && thread == self.thread
    }

    /// Whether an opener has closed the file with data. After the last RELEASE: whether that is still its content.
    pub(crate) fn is_closed_by_opener(&self) -> bool {
        self.closed.is_some()
    }

    /// Whether the value is closed but still staged, and the key's current value must be a miss meanwhile.
    pub(crate) fn hides_old_value(&self) -> bool {
        self.was_held && !self.is_overtaken && self.is_staged()
    }

    /// Whether everybody finds the name of a held value, to rename or unlink it. A writer's child may outlive the writer.
    pub(crate) fn shows_name_while_held(&self) -> bool {
        self.hides_old_value() && self.kill.is_none()
    }

    /// Whether a later put has made the closed value needless. It is meant for the last RELEASE.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.is_overtaken && self.is_closed_by_opener()
    }

    /// Whether an opener's close has prepared the publication, and the value still has the room that it reserved.
    pub(crate) fn is_prepared(&self) -> bool {
        self.is_closed_by_opener() && !self.is_held && self.is_staged()
    }

    /// Whether the RELEASE that publishes the closed value is expected at any moment.
    pub(crate) fn expects_release(&self) -> bool {
        self.is_prepared() && self.is_open()
    }

    /// Whether a last RELEASE would publish the closed value with this content, and nothing shows that it is held.
    pub(crate) fn is_published_by_release(&self, content: SizeAndMtimeSample) -> bool {
        self.is_prepared() && self.closed == Some(content) && self.kill.is_none()
    }

    pub(crate) fn apply_event(&mut self, event: WriteEvent) -> WriteAction {
        match event {
            WriteEvent::Unnamed(origin) => (self.phase, self.origin) = (WritePhase::Unnamed, Some(origin)),
            WriteEvent::LinkBegun(name) => return self.begin_link(name),
            WriteEvent::LinkEnded => return self.finish_tmpfile_link(),
            WriteEvent::Flushed(_) if self.is_unnamed() => {}
            WriteEvent::Claimed if self.phase == WritePhase::Reserved => self.phase = WritePhase::Staged,
            WriteEvent::Joined(..) if !self.is_open() && !self.is_staged_without_writer() => {
                return WriteAction::Refuse;
            }
            WriteEvent::Joined(process, flags) => {
                self.handles += 1;
                if !process.is_among(&self.openers) {
                    self.openers.push(process);
                    if !flags.truncates() {
                        self.sharing = SharingWithOtherProcess::Joined;
                    }
                }
            }
            WriteEvent::Rivalled(node) if self.rivals.len() < MAX_RIVALS => self.rivals.push(node),
            WriteEvent::Touched if self.is_staged_without_writer() => {
                self.last_close = LastCloseProgress::Running;
                return WriteAction::Publish;
            }
            WriteEvent::Touched => self.sharing = self.sharing.max(SharingWithOtherProcess::Touched),
            WriteEvent::Truncated(truncation) => self.truncation = truncation,
            WriteEvent::Sized(bytes) => self.sized_bytes = self.sized_bytes.max(bytes),
            WriteEvent::Temporary => self.is_temporary = true,
            WriteEvent::KeptForLock => self.intent = FirstOpenIntent::Lock,
            WriteEvent::Crowded => self.is_crowded = true,
            WriteEvent::Mapped => self.is_mapped = true,
            WriteEvent::Wrote(process) if process != Process::UNKNOWN && !self.is_opener(process) => {
                add_once(&mut self.inheriting_writers, process);
            }
            WriteEvent::UnlinkAttempted => self.is_unlink_attempted = true,
            WriteEvent::Scanned => self.is_scanned = true,
            WriteEvent::GivenTo(process) => add_once(&mut self.readers, process),
            WriteEvent::KeyUnlinked => self.is_key_unlinked = true,
            WriteEvent::Synced => self.is_synced = true,
            WriteEvent::Renamed(name) => self.name = name,
            WriteEvent::Deferred if !self.may_await_rename() => return WriteAction::Refuse,
            WriteEvent::Deferred => self.phase = WritePhase::Deferred,
            WriteEvent::CloseAnswered if self.is_staged() && self.is_open() => {
                self.last_close = LastCloseProgress::Possible;
            }
            WriteEvent::Held => {
                self.is_held = true;
                self.was_held = true;
                self.end_deferral_if_open();
            }
            WriteEvent::Overtaken => self.is_overtaken = true,
            WriteEvent::Flushed(flush) if self.is_staged() => return self.flush(flush),
            WriteEvent::StillOpen { flushes } if flushes == self.flushes && self.is_open() => {
                self.last_close = LastCloseProgress::NotInSight;
            }
            WriteEvent::Released(release) => return self.release(release),
            WriteEvent::Committed => self.phase = WritePhase::Published,
            WriteEvent::Dropped if self.is_staged() => self.phase = WritePhase::Discarded,
            WriteEvent::Closed => self.last_close = LastCloseProgress::Done,
            WriteEvent::Claimed
            | WriteEvent::Rivalled(_)
            | WriteEvent::CloseAnswered
            | WriteEvent::Wrote(_)
            | WriteEvent::Flushed(_)
            | WriteEvent::StillOpen { .. }
            | WriteEvent::Dropped => {}
        }
        WriteAction::Nothing
    }

    fn begin_link(&mut self, name: EntryName) -> WriteAction {
        let is_reachable = self.is_open() || self.is_staged_without_writer();
        if self.phase != WritePhase::Unnamed || self.intent == FirstOpenIntent::Exclusive || !is_reachable {
            return WriteAction::Refuse;
        }
        (self.phase, self.name) = (WritePhase::Linking, name);
        self.handles += 1;
        WriteAction::Nothing
    }

    fn finish_tmpfile_link(&mut self) -> WriteAction {
        self.handles = self.handles.saturating_sub(1);
        if self.phase == WritePhase::Linking {
            (self.phase, self.name) = (WritePhase::Unnamed, EntryName::tmpfile_placeholder());
        } else if !self.is_open() {
            self.last_close = LastCloseProgress::Running;
            return WriteAction::Finish;
        }
        WriteAction::Nothing
    }

    /// Ends the wait for a rename, because the close that began it was not the last.
    fn end_deferral_if_open(&mut self) {
        if self.is_closed_awaiting_rename() && self.is_open() {
            self.phase = WritePhase::Staged;
        }
    }

    /// Notes how the closing process has ended, and decides whether its FLUSH prepares the publication.
    fn flush(&mut self, flush: FlushFacts) -> WriteAction {
        let is_opener = self.is_opener(flush.process);
        let has_written = flush.process.is_among(&self.inheriting_writers);
        let is_empty = flush.content.size_bytes == 0;
        self.end_deferral_if_open();
        self.flushed = Some(flush.content);
        self.flushes = self.flushes.wrapping_add(1);
        match flush.failure {
            // A worker that merely held a copy of the descriptor.
            Some(_) if !is_opener && (is_empty && flush.is_fork || self.closed == Some(flush.content)) => {}
            Some(failure) => {
                let role = match failure {
                    _ if is_opener => FailedRole::Opener,
                    Failure::Signal(signal) if has_written || !is_termination_signal(signal) => {
                        FailedRole::Heir
                    }
                    Failure::Signal(_) | Failure::Status => FailedRole::Helper,
                };
                let role = self.kill.map_or(role, |earlier| earlier.role.max(role));
                self.kill = Some(FailedHolder { content: flush.content, role });
            }
            None if is_opener => {
                self.kill = None;
                self.is_overtaken = false;
                if !is_empty || flush.has_failed_call {
                    self.closed = Some(flush.content);
                    self.is_held = false;
                    return WriteAction::Prepare;
                }
            }
            None => {
                self.kill.take_if(|kill| match kill.role {
                    FailedRole::Helper => true,
                    FailedRole::Heir => has_written || kill.content != flush.content,
                    FailedRole::Opener => false,
                });
            }
        }
        if self.is_open() {
            self.last_close = LastCloseProgress::Possible;
        }
        WriteAction::Nothing
    }

    fn release(&mut self, release: ReleaseFacts) -> WriteAction {
        let ReleaseFacts { content, is_opener_killed, is_inode_in_use } = release;
        let is_empty = content.size_bytes == 0;
        // An empty file without a FLUSH never had a descriptor, unless an io_uring holds it. So its opener died in open(2).
        let is_unopened = is_empty && self.flushes == 0 && self.thread != 0;
        if self.flushed != Some(content) && is_opener_killed.unwrap_or(is_unopened) {
            self.kill = Some(FailedHolder { content, role: FailedRole::Opener });
        }
        self.handles = self.handles.saturating_sub(1);
        if self.is_open() {
            // A program may keep the descriptor of mkstemp(3), and write the file through its name.
            let is_written = self.intent == FirstOpenIntent::Exclusive
                && self.phase == WritePhase::Staged
                && self.closed == Some(content)
                && self.kill.is_none();
            return if is_written { WriteAction::PublishOpen } else { WriteAction::Nothing };
        }
        self.last_close = LastCloseProgress::Running;
        let is_whole = self.kill.is_none() || self.is_published_despite_kill(content);
        self.closed.take_if(|closed| self.phase == WritePhase::Staged && *closed != content);
        match self.phase {
            WritePhase::Staged if self.is_key_unlinked && is_empty => WriteAction::Discard,
            WritePhase::Staged if self.is_overtaken() => WriteAction::Discard,
            WritePhase::Staged if is_whole => WriteAction::Publish,
            WritePhase::Staged if is_empty && is_inode_in_use && self.inode.overwritten_node().is_none() => {
                self.last_close = LastCloseProgress::NotInSight;
                WriteAction::Nothing
            }
            WritePhase::Unnamed if is_inode_in_use => {
                self.last_close = LastCloseProgress::NotInSight;
                WriteAction::Nothing
            }
            WritePhase::Staged | WritePhase::Reserved | WritePhase::Unnamed | WritePhase::Linking => {
                WriteAction::Discard
            }
            WritePhase::Deferred => WriteAction::Keep,
            WritePhase::Published | WritePhase::Discarded => WriteAction::Finish,
        }
    }

    /// Whether the value is published although a writer has failed. See "Failed writers" in docs/semantics.md.
    fn is_published_despite_kill(&self, content: SizeAndMtimeSample) -> bool {
        match self.sharing {
            SharingWithOtherProcess::Alone => false,
            SharingWithOtherProcess::Touched => content.size_bytes == 0,
            SharingWithOtherProcess::Joined => self.closed.is_some() || content.size_bytes == 0,
        }
    }
}

fn is_termination_signal(signal: i32) -> bool {
    matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP)
}

#[cfg(test)]
pub(super) mod tests {
    use libc::{O_APPEND, O_EXCL, O_RDWR, O_TRUNC, O_WRONLY, SIGKILL, SIGTERM};

    use super::WriteAction::{Discard, Finish, Nothing, Prepare, Publish, PublishOpen, Refuse};
    use super::*;

    pub(in crate::fuse::writes) const OPENER: Process = Process { pid: 1, identity: Some(1) };
    pub(in crate::fuse::writes) const OTHER: Process = Process { pid: 2, identity: Some(2) };
    const THIRD: Process = Process { pid: 3, identity: Some(3) };

    pub(in crate::fuse::writes) fn created(flags: i32) -> WriteState {
        let inode = WrittenInode::Created { by_key: false };
        WriteState::new(EntryName::new(NodeId(1), *b"k"), inode, OPENER, OPENER.pid, OpenFileFlags(flags))
    }

    /// A FLUSH by a program. `+` in its name marks a fork that has executed nothing.
    fn flush(process: Process, name: &str, size_bytes: u64, failure: Option<Failure>) -> WriteEvent {
        WriteEvent::Flushed(FlushFacts {
            process,
            failure,
            is_fork: name.contains('+'),
            content: SizeAndMtimeSample { size_bytes, mtime_nanos: 0 },
            has_failed_call: false,
        })
    }

    fn close(process: Process, name: &str, size_bytes: u64) -> WriteEvent {
        flush(process, name, size_bytes, None)
    }

    fn kill(process: Process, name: &str, size_bytes: u64, signal: i32) -> WriteEvent {
        flush(process, name, size_bytes, Some(Failure::Signal(signal)))
    }

    fn released(content: SizeAndMtimeSample, is_opener_killed: Option<bool>) -> WriteEvent {
        WriteEvent::Released(ReleaseFacts { content, is_opener_killed, ..ReleaseFacts::default() })
    }

    /// Applies the events and then releases every handle. Returns the first action that decides the value.
    fn outcome(flags: i32, events: Vec<WriteEvent>) -> WriteAction {
        let mut write = created(flags);
        let mut content = SizeAndMtimeSample::default();
        for event in events {
            if let WriteEvent::Flushed(flush) = &event {
                content = flush.content;
            }
            if let action @ (Publish | Discard) = write.apply_event(event) {
                return action;
            }
        }
        std::iter::repeat_with(|| write.apply_event(released(content, None)))
            .find(|a| *a != WriteAction::Nothing)
            .unwrap()
    }

    #[test]
    fn only_an_openers_close_of_data_prepares_the_publication() {
        let reused_pid = Process { identity: Some(9), ..OPENER };
        for (event, action) in [
            (close(OPENER, "a", 4), Prepare),
            (close(OPENER, "a", 0), WriteAction::Nothing),
            (close(OTHER, "a", 4), WriteAction::Nothing),
            (close(reused_pid, "a", 4), WriteAction::Nothing),
            (close(Process::UNKNOWN, "a", 4), WriteAction::Nothing),
            (kill(OPENER, "a", 4, SIGTERM), WriteAction::Nothing),
        ] {
            assert_eq!(created(O_WRONLY).apply_event(event.clone()), action, "{event:?}");
        }
    }

    #[test]
    fn a_close_that_was_not_the_last_decides_nothing() {
        let closed = || close(OPENER, "a", 4);
        for (case, events, action) in [
            ("the opener is killed", vec![closed(), kill(OPENER, "a", 4, SIGKILL)], Discard),
            ("an idle fork is killed", vec![closed(), kill(OTHER, "a+", 4, SIGKILL)], Publish),
            ("a fork writes and is killed", vec![closed(), kill(OTHER, "a+", 8, SIGKILL)], Discard),
            ("a later put", vec![closed(), WriteEvent::Overtaken, close(OTHER, "a", 4)], Discard),
            (
                "a fork writes after that",
                vec![closed(), WriteEvent::Overtaken, close(OTHER, "a", 8)],
                Publish,
            ),
            ("the opener closes after that", vec![closed(), WriteEvent::Overtaken, closed()], Publish),
        ] {
            assert_eq!(outcome(O_WRONLY, events), action, "{case}");
        }
    }

    #[test]
    fn only_an_exclusive_file_is_published_when_one_of_its_opens_ends() {
        for (flags, action) in [(O_RDWR | O_EXCL, PublishOpen), (O_RDWR, Nothing)] {
            let mut write = created(flags);
            write.apply_event(WriteEvent::Joined(OPENER, OpenFileFlags(O_WRONLY)));
            write.apply_event(close(OPENER, "a", 4));
            let content = SizeAndMtimeSample { size_bytes: 4, mtime_nanos: 0 };
            assert_eq!(write.apply_event(released(content, None)), action, "{flags:o}");
        }
    }

    #[test]
    fn what_a_kill_leaves() {
        let killed = |size_bytes| kill(OPENER, "a", size_bytes, SIGKILL);
        let joined = |flags| WriteEvent::Joined(OTHER, OpenFileFlags(flags));
        for (case, flags, events, action) in [
            ("alone", O_WRONLY, vec![killed(4)], Discard),
            ("temporary file", O_RDWR | O_EXCL, vec![killed(4)], Discard),
            ("inside open(2)", O_WRONLY, vec![], Discard),
            ("io_uring", O_WRONLY, vec![released(SizeAndMtimeSample::default(), Some(true))], Discard),
            (
                "io_uring, no kill",
                O_WRONLY,
                vec![released(SizeAndMtimeSample::default(), Some(false))],
                Publish,
            ),
            ("direct put", O_RDWR | libc::O_DIRECT, vec![killed(4)], Discard),
            ("read and written", O_RDWR, vec![killed(4)], Discard),
            ("shared log", O_WRONLY, vec![joined(O_APPEND), close(OTHER, "b", 2), killed(4)], Publish),
            (
                "both appenders",
                O_WRONLY,
                vec![joined(O_APPEND), kill(OTHER, "b", 2, SIGKILL), killed(4)],
                Discard,
            ),
            ("touched by another", O_WRONLY, vec![WriteEvent::Touched, killed(0)], Publish),
            ("touched, then written", O_WRONLY, vec![WriteEvent::Touched, killed(4)], Discard),
            ("lock file", O_WRONLY, vec![joined(O_RDWR), close(OTHER, "b", 0), killed(0)], Publish),
            (
                "two puts",
                O_WRONLY,
                vec![joined(O_RDWR | O_TRUNC), kill(OTHER, "b", 0, SIGKILL), killed(0)],
                Discard,
            ),
            ("lock file with data", O_WRONLY, vec![joined(O_RDWR | O_TRUNC), killed(4)], Discard),
            ("idle inheritor", O_WRONLY, vec![killed(4), close(OTHER, "b", 4)], Discard),
            ("inheritor writes on", O_WRONLY, vec![killed(4), close(OTHER, "b", 8)], Discard),
            (
                "inheritor wrote before",
                O_WRONLY,
                vec![WriteEvent::Wrote(OTHER), killed(4), close(OTHER, "b", 4)],
                Discard,
            ),
            (
                "helper stopped after the opener was killed",
                O_WRONLY,
                vec![killed(4), kill(THIRD, "c", 4, SIGTERM), close(OTHER, "b", 4)],
                Discard,
            ),
        ] {
            assert_eq!(outcome(flags, events), action, "{case}");
        }
    }

    #[test]
    fn a_killed_writers_empty_file_stays_staged_while_its_inode_is_in_use() {
        let mut write = created(O_WRONLY | O_TRUNC);
        write.apply_event(kill(OPENER, "a", 0, SIGKILL));
        let release = ReleaseFacts { is_inode_in_use: true, ..ReleaseFacts::default() };
        assert_eq!(
            (write.apply_event(WriteEvent::Released(release)), write.is_staged_without_writer()),
            (WriteAction::Nothing, true)
        );
        assert_eq!(write.clone().apply_event(WriteEvent::Touched), Publish);
        assert_eq!(
            write.apply_event(WriteEvent::Joined(OTHER, OpenFileFlags(O_WRONLY | O_APPEND))),
            WriteAction::Nothing
        );
        assert_eq!(write.apply_event(close(OTHER, "b", 4)), Prepare);
    }

    #[test]
    fn a_killed_heir_takes_only_what_it_may_have_written() {
        let job_ends = || close(THIRD, "b", 4);
        for (case, events, action) in [
            ("forked worker, empty file", vec![kill(OTHER, "a+", 0, SIGKILL)], Publish),
            ("forked worker, data", vec![kill(OTHER, "a+", 4, SIGTERM)], Discard),
            ("job killed before its output", vec![kill(OTHER, "b", 0, SIGKILL)], Discard),
            ("a job stops its helper", vec![kill(OTHER, "a", 4, SIGTERM), job_ends()], Publish),
            ("a job's child is killed", vec![kill(OTHER, "a", 4, SIGKILL), job_ends()], Discard),
            (
                "its writer is stopped",
                vec![WriteEvent::Wrote(OTHER), kill(OTHER, "a", 4, SIGTERM), job_ends()],
                Discard,
            ),
        ] {
            assert_eq!(outcome(O_WRONLY, [vec![close(OPENER, "a", 0)], events].concat()), action, "{case}");
        }
    }

    #[test]
    fn a_redirected_command_fails_by_any_signal_or_status_but_its_script_may_go_on() {
        for failure in [Failure::Signal(SIGTERM), Failure::Signal(SIGKILL), Failure::Status] {
            let fails = |process| vec![close(OPENER, "sh", 0), flush(process, "a", 4, Some(failure))];
            assert_eq!(outcome(O_WRONLY | O_TRUNC, fails(OPENER)), Discard, "{failure:?}");
            assert_eq!(outcome(O_WRONLY | O_TRUNC, fails(OTHER)), Discard, "{failure:?}");
            let script = [fails(OTHER), vec![close(OPENER, "sh", 4)]].concat();
            assert_eq!(outcome(O_WRONLY | O_TRUNC, script), Publish, "{failure:?}");
        }
        let inner_script = vec![
            WriteEvent::Wrote(OTHER),
            flush(OTHER, "a", 4, Some(Failure::Status)),
            close(THIRD, "sh", 4),
        ];
        assert_eq!(outcome(O_WRONLY | O_TRUNC, inner_script), Publish);
    }

    #[test]
    fn nothing_joins_once_the_last_close_runs() {
        let mut write = created(O_WRONLY);
        write.apply_event(WriteEvent::Committed);
        assert_eq!(write.apply_event(WriteEvent::Released(ReleaseFacts::default())), Finish);
        assert_eq!(write.apply_event(WriteEvent::Joined(OTHER, OpenFileFlags(O_WRONLY))), Refuse);
    }
}
