//! The state of one written file. Only [`WriteState::apply_event`] changes it. ARCHITECTURE.md has the diagram.
//!
//! The kernel closes the descriptors of a killed process like any others, so the requests do not show that
//! the value is incomplete. But the closing thread still exists during its FLUSH, and its exit code in
//! `/proc` names the signal or the status. If the daemon finds a failure there, it does not publish the value.
//!
//! # When a value is published (docs/reference/writing.md)
//!
//! These rules refine the [events that publish a staged value](../semantics.md#when-a-value-is-published):
//!
//! - The close of an empty file does not publish it while another descriptor is open, because a shell closes
//!   its own copy of a redirection before the command writes.
//! - A rename does not publish an empty overwrite of an empty key, so that the file keeps its locks.
//! - If several threads share the value, it is published when the last of those threads closes it.
//! - fsync, fdatasync and a write with O_SYNC all count as a sync.
//!
//! An execve(2) counts as closing the descriptors that have the flag close-on-exec. An open with
//! O_CREAT|O_RDONLY publishes an empty value immediately.
//!
//! # Errors at the close (docs/reference/writing.md)
//!
//! - A refused fallocate or ftruncate does not discard the staged value, unless the program then closes the
//!   file while it is still empty.
//! - A process that only inherited the descriptor also gets ENOSPC or EDQUOT from its close, if the value
//!   cannot fit. So `cat big > key` fails under dash too, except with busybox's cat, which ignores the result
//!   of its close. That close does not discard the value, which the opener can still shorten.
//! - If a value is published only because its last descriptor was closed, no program receives the errors of
//!   its publication, except as in the preceding item. The daemon only logs them.
//! - Once a value is published, the only step of the close that can still fail is a final sync to the disk.
//!
//! # Failed writers (docs/reference/writing.md)
//!
//! The value of a [failed writer](../semantics.md#failed-writers) is still published in these cases:
//!
//! - Another process has opened the file without O_TRUNC, as with a shared log or a lock file.
//! - The writer ran [outside the daemon's PID namespace](#clients-outside-the-daemons-pid-namespace), where
//!   its death looks like an ordinary close.
//!
//! The failure of a process that has only inherited the descriptor does not count in these cases:
//!
//! - The opener closes the file afterwards, or another process writes to it and closes it.
//! - It exited with an error, and another holder of the descriptor closes it afterwards. The same holds after
//!   SIGTERM, SIGINT or SIGHUP, unless the daemon has seen the process write, as it does without passthrough.
//! - It is a fork that has not executed another program, and the file is still empty.
//!
//! If the failed writer's file is new and still empty, another process may have locked it. So fencefs keeps
//! the file, unpublished, for as long as another process has it open. If another writer closes the file while
//! it is still empty, the empty file is published.
//!
//! If only an io_uring holds the file, and the killed writer has already been reaped, the daemon needs Linux
//! 6.15 to learn of the signal.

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
    /// Threads that have opened the file with O_TRUNC and not closed it yet.
    unclosed_threads: Vec<u32>,
    /// Another thread's O_TRUNC has joined the write, so the publication waits for all of `unclosed_threads`.
    pub(crate) is_shared_by_threads: bool,
    handles: u32,
    /// The length at the last FLUSH.
    flushed_bytes: Option<u64>,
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
    /// A temporary file that a close would have published. It stays staged for its rename.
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
    /// Another process opened the file with O_TRUNC, possibly to lock it.
    AsLockFile,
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
    /// The thread that opened the handle, which need not be the thread that closes it.
    pub(crate) opened_by: u32,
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
    /// The thread that opened the handle.
    pub(crate) opened_by: u32,
    pub(crate) content: SizeAndMtimeSample,
    /// Whether a signal has ended the opener; `None` unless it was watched because an io_uring may hold the file.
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
    /// A process has opened the file for writing, and shares its staged value.
    Joined(Process, OpenFileFlags),
    /// Another thread of an opener, with this id, has opened the still empty file with O_TRUNC and shares its value.
    SharedWith(u32),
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
    /// The publication that a FLUSH has asked for waits for the file's rename.
    Deferred,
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
    Publish,
    Discard,
    /// Keep the handle until the deferred value is published or discarded.
    Keep,
    /// Only clean up after the value's last handle, since the value is already published or discarded.
    Finish,
}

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
            unclosed_threads: flags.truncates().then_some(thread).into_iter().collect(),
            is_shared_by_threads: false,
            handles: 1,
            flushed_bytes: None,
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

    /// Whether another thread can still join the write. It cannot once a close has seen data, which it may be publishing.
    pub(crate) fn can_another_thread_join(&self) -> bool {
        self.is_staged() && self.is_open() && self.flushed_bytes.is_none_or(|bytes| bytes == 0)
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
                    let sharing = if flags.truncates() {
                        SharingWithOtherProcess::AsLockFile
                    } else {
                        SharingWithOtherProcess::Joined
                    };
                    self.sharing = self.sharing.max(sharing);
                }
            }
            WriteEvent::SharedWith(_) if !self.can_another_thread_join() => return WriteAction::Refuse,
            WriteEvent::SharedWith(thread) => {
                self.handles += 1;
                self.unclosed_threads.push(thread);
                self.is_shared_by_threads = true;
            }
            WriteEvent::Touched if self.is_staged_without_writer() => {
                self.last_close = LastCloseProgress::Running;
                return WriteAction::Publish;
            }
            WriteEvent::Touched => self.sharing = self.sharing.max(SharingWithOtherProcess::Touched),
            WriteEvent::Truncated(truncation) => self.truncation = truncation,
            WriteEvent::Sized(bytes) => self.sized_bytes = self.sized_bytes.max(bytes),
            WriteEvent::Temporary => self.is_temporary = true,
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
            // The first close would have published the value but for the expected rename, so any later FLUSH publishes it.
            WriteEvent::Flushed(_) if self.is_closed_awaiting_rename() => return WriteAction::Publish,
            WriteEvent::Flushed(flush) if self.is_staged() => return self.flush(flush),
            WriteEvent::StillOpen { flushes } if flushes == self.flushes && self.is_open() => {
                self.last_close = LastCloseProgress::NotInSight;
            }
            WriteEvent::Released(release) => return self.release(release),
            WriteEvent::Committed => self.phase = WritePhase::Published,
            WriteEvent::Dropped if self.is_staged() => self.phase = WritePhase::Discarded,
            WriteEvent::Closed => self.last_close = LastCloseProgress::Done,
            WriteEvent::Claimed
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

    /// Decides whether a FLUSH publishes the value. See "When a value is published" in docs/semantics.md.
    fn flush(&mut self, flush: FlushFacts) -> WriteAction {
        let is_opener = self.is_opener(flush.process);
        let has_written = flush.process.is_among(&self.inheriting_writers);
        let is_empty = flush.content.size_bytes == 0;
        self.flushed_bytes = Some(flush.content.size_bytes);
        match flush.failure {
            // A forked worker that merely held a copy of the descriptor.
            Some(_) if !is_opener && is_empty && flush.is_fork => {}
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
                self.unclosed_threads.retain(|thread| *thread != flush.opened_by);
                let awaits_thread = self.is_shared_by_threads && !self.unclosed_threads.is_empty();
                if !is_empty && !awaits_thread || flush.has_failed_call {
                    return WriteAction::Publish;
                }
                if self.sharing == SharingWithOtherProcess::AsLockFile {
                    self.sharing = SharingWithOtherProcess::Touched;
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
        self.flushes = self.flushes.wrapping_add(1);
        if self.is_open() {
            self.last_close = LastCloseProgress::Possible;
        }
        WriteAction::Nothing
    }

    fn release(&mut self, release: ReleaseFacts) -> WriteAction {
        let ReleaseFacts { opened_by, content, is_opener_killed, is_inode_in_use } = release;
        self.unclosed_threads.retain(|thread| *thread != opened_by);
        let is_empty = content.size_bytes == 0;
        // An empty file without a FLUSH never had a descriptor, unless an io_uring holds it. So its opener died in open(2).
        let is_unopened = is_empty && self.flushes == 0 && self.thread != 0;
        if self.flushed_bytes != Some(content.size_bytes) && is_opener_killed.unwrap_or(is_unopened) {
            self.kill = Some(FailedHolder { content, role: FailedRole::Opener });
        }
        self.handles = self.handles.saturating_sub(1);
        if self.is_open() {
            return WriteAction::Nothing;
        }
        self.last_close = LastCloseProgress::Running;
        match self.phase {
            WritePhase::Staged if self.is_key_unlinked && is_empty => WriteAction::Discard,
            WritePhase::Staged if self.kill.is_none() || self.is_published_despite_kill(content) => {
                WriteAction::Publish
            }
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
            SharingWithOtherProcess::Alone | SharingWithOtherProcess::AsLockFile => false,
            SharingWithOtherProcess::Touched => content.size_bytes == 0,
            SharingWithOtherProcess::Joined => true,
        }
    }
}

fn is_termination_signal(signal: i32) -> bool {
    matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP)
}

#[cfg(test)]
pub(super) mod tests {
    use libc::{O_APPEND, O_EXCL, O_RDWR, O_TRUNC, O_WRONLY, SIGKILL, SIGTERM};

    use super::WriteAction::{Discard, Finish, Publish, Refuse};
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
            opened_by: OPENER.pid,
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
    fn only_an_openers_close_of_data_publishes_at_once() {
        let reused_pid = Process { identity: Some(9), ..OPENER };
        for (event, action) in [
            (close(OPENER, "a", 4), Publish),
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
    fn a_value_that_threads_share_waits_for_the_last_of_them() {
        let closes = |opened_by, size_bytes| match close(OPENER, "a", size_bytes) {
            WriteEvent::Flushed(flush) => WriteEvent::Flushed(FlushFacts { opened_by, ..flush }),
            other => other,
        };
        let undone = WriteEvent::Released(ReleaseFacts {
            opened_by: 7,
            is_opener_killed: Some(false),
            ..ReleaseFacts::default()
        });
        for (case, flags, events) in [
            ("first, then second", O_WRONLY | O_TRUNC, vec![closes(1, 4), closes(7, 8)]),
            ("second, then first", O_WRONLY | O_TRUNC, vec![closes(7, 4), closes(1, 4)]),
            ("a duplicate", O_WRONLY | O_TRUNC, vec![closes(1, 4), closes(1, 4), closes(7, 4)]),
            ("an open that was undone", O_WRONLY | O_TRUNC, vec![undone, closes(1, 4)]),
            ("a temporary file that its creator keeps open", O_RDWR | O_EXCL, vec![closes(7, 4)]),
        ] {
            let mut write = created(flags);
            write.apply_event(WriteEvent::SharedWith(7));
            let actions: Vec<_> = events.into_iter().map(|event| write.apply_event(event)).collect();
            assert_eq!(actions.iter().position(|a| *a == Publish), Some(actions.len() - 1), "{case}");
            assert_eq!(write.apply_event(WriteEvent::SharedWith(8)), Refuse, "{case}");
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
            ("shared log", O_WRONLY, vec![joined(O_WRONLY | O_APPEND), killed(4)], Publish),
            ("touched by another", O_WRONLY, vec![WriteEvent::Touched, killed(0)], Publish),
            ("touched, then written", O_WRONLY, vec![WriteEvent::Touched, killed(4)], Discard),
            ("lock file", O_WRONLY, vec![joined(O_RDWR | O_TRUNC), close(OTHER, "b", 0), killed(0)], Publish),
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
        assert_eq!(write.apply_event(close(OTHER, "b", 4)), Publish);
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
