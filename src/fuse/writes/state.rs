//! The state of one written file, and [`Write::step`], the only function that changes it. ARCHITECTURE.md has the diagram.
//!
//! The kernel closes the descriptors of a killed process like any others, so the requests do not show that
//! the value is incomplete. But the closing thread still exists during its FLUSH, and its exit code in
//! `/proc` names the signal. If the daemon finds a signal there, it does not publish the value.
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
//! # Killed writers (docs/reference/writing.md)
//!
//! The partial value of a [killed writer](../semantics.md#killed-writers) is published in these cases:
//!
//! - Another process has opened the file without O_TRUNC, as with a shared log or a lock file.
//! - A process that inherited the descriptor writes to the file after the kill, and then closes it. Without
//!   passthrough the daemon sees every write, so it is enough that this process wrote before the kill.
//! - The file was created in the way that databases create a journal: with O_RDWR|O_CREAT, and without
//!   O_TRUNC, O_EXCL or O_DIRECT. Such a file is visible as soon as the killed process's locks are released,
//!   whether or not it was synced. So the next process that takes the lock finds the journal.
//! - The file is the target of a shell redirection, and the signal was SIGTERM, SIGINT or SIGHUP.
//! - The writer ran [outside the daemon's PID namespace](#clients-outside-the-daemons-pid-namespace), where
//!   its death looks like an ordinary close.
//! - The killed process was a *bystander*, which only inherited the descriptor. For example, a writer forks a
//!   helper, stops the helper with SIGTERM, and then closes the file itself.
//!
//! If the killed writer's file is new and still empty, another process may have locked it. So fencefs keeps
//! the file, unpublished, for as long as another process has it open. If another writer closes the file while
//! it is still empty, the empty file is published.
//!
//! When the daemon knows of the kill, it publishes the partial value only on clear evidence of such a case.
//! If the evidence is unclear, it discards the value.
//!
//! fencefs takes a file for the target of a shell redirection if the process that opened the file closed it
//! while it was empty, and a program was executed afterwards.
//!
//! fencefs takes a killed process for a bystander in either of these cases:
//!
//! - The signal was SIGTERM, SIGINT or SIGHUP, and another process that holds the descriptor closes it
//!   normally.
//! - The killed process is a fork that has not executed another program, and the file is still empty.
//!
//! Without passthrough the daemon sees who writes, and a process that has written to the file is never a
//! bystander.
//!
//! If only an io_uring holds the file, and the killed writer has already been reaped, the daemon needs Linux
//! 6.15 to learn of the signal.

use super::{EntryName, Flags};
use crate::os::process::{Process, Program};
use crate::store::NodeId;

/// The state of a written file, from the open that stages it to its last RELEASE.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Write {
    /// The name under which the value will be published.
    pub(crate) name: EntryName,
    pub(crate) inode: InodeUse,
    /// Set if the file was opened with O_TMPFILE.
    pub(crate) origin: Option<Origin>,
    pub(crate) intent: Intent,
    pub(crate) is_read_write: bool,
    /// The id of the thread that began the write.
    pub(crate) thread: u32,
    pub(crate) phase: Phase,
    pub(crate) last_close: LastClose,
    /// The writer is expected to rename the file. The kernel caches its entry, and its publication may be deferred.
    pub(crate) is_temporary: bool,
    /// The greatest length that the writer has set with ftruncate or fallocate.
    pub(super) sized_bytes: u64,
    /// A process from which the file is hidden has tried to unlink its name.
    pub(super) is_unlink_attempted: bool,
    /// An on-access scanner has opened the file, or is expected to.
    pub(super) is_scanned: bool,
    /// The file was synced while it stayed staged, so its publication must sync too.
    pub(crate) is_synced: bool,
    /// The number of FLUSH requests that did not publish the value.
    pub(crate) flushes: u32,
    pub(crate) openers: Vec<Process>,
    /// Processes that inherited a descriptor and wrote through the daemon.
    pub(crate) heirs: Vec<Process>,
    /// Programs that an opener started with the file's name as an argument.
    pub(crate) readers: Vec<Process>,
    /// Processes that listed the file's directory while the file was hidden from them.
    pub(crate) hidden_from: Vec<Process>,
    /// The kernel may have dirty pages of the file, from a memory map.
    pub(crate) is_mapped: bool,
    pub(crate) truncation: Truncation,
    /// Another value was staged on the same inode during this write.
    is_crowded: bool,
    /// Threads that have opened the file with O_TRUNC and not closed it yet.
    unclosed_threads: Vec<u32>,
    /// Another thread's O_TRUNC has joined the write, so the publication waits for all of `unclosed_threads`.
    pub(crate) is_shared_by_threads: bool,
    handles: u32,
    /// The length at the last FLUSH.
    flushed_bytes: Option<u64>,
    sharing: Sharing,
    /// The opener that closed the file first, while it was empty. It may be a shell that sets up a redirection.
    shell: Option<Shell>,
    /// Set when a signal has ended a process that had the file open, until a normal close cancels that.
    kill: Option<Kill>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// Staged for an open that the kernel has yet to retry.
    Reserved,
    /// Opened with O_TMPFILE. Only a link publishes the file.
    Unnamed,
    /// A link is publishing the file, and counts as one of its handles meanwhile.
    Linking,
    Staged,
    /// A temporary file that a close would have published. It stays staged for its rename.
    Deferred,
    Published,
    Discarded,
}

/// The directory and the user of an open with O_TMPFILE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Origin {
    pub(crate) dir: NodeId,
    pub(crate) uid: u32,
}

/// The kernel inode that the file is written through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum InodeUse {
    /// A new inode for a new key. The kernel has no entry at the path of a key that is created in `by-key`.
    Created { by_key: bool },
    /// A new inode for an overwrite of `old`.
    Own { old: NodeId },
    /// The inode of the overwritten value, which keeps its locks.
    Shared { old: NodeId },
}

impl InodeUse {
    pub(crate) fn old(self) -> Option<NodeId> {
        match self {
            InodeUse::Created { .. } => None,
            InodeUse::Own { old } | InodeUse::Shared { old } => Some(old),
        }
    }
}

/// Which value the writer's truncation applies to. An empty close replaces only that value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Truncation {
    /// The key was absent or empty at the open.
    OfNothing,
    Of(NodeId),
    /// The writer has truncated the file again since the open.
    OfAnyValue,
}

/// What the flags of the first open say about the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Intent {
    Plain,
    /// O_EXCL: a temporary file or a lock. With O_TMPFILE, a file that cannot be linked.
    Exclusive,
    /// O_RDWR without O_TRUNC, O_EXCL or O_DIRECT: a database or its journal. Engines put values with O_RDWR|O_DIRECT.
    Journal,
}

/// How far the last close has come. The last RELEASE arrives after close(2) returns, so any FLUSH may have been the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LastClose {
    NotInSight,
    Possible,
    Running,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Sharing {
    Alone,
    /// Another process opened the file with O_TRUNC, possibly to lock it.
    AsLockFile,
    /// Such a process has closed the file while it was empty, as `: > key` does.
    Touched,
    /// Another process opened the file without O_TRUNC.
    Joined,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Shell {
    process: Process,
    program: Program,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Kill {
    content: ContentSample,
    /// Only processes that are not known to have written were stopped, and by TERM, INT or HUP.
    is_of_helpers: bool,
}

/// The file's size and mtime at one moment. They reveal passthrough writes, which the daemon does not see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct ContentSample {
    pub(crate) size_bytes: u64,
    pub(crate) mtime_nanos: i128,
}

/// What the state machine needs to know about a FLUSH.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Flush {
    pub(crate) process: Process,
    /// The thread that opened the handle, which need not be the thread that closes it.
    pub(crate) opened_by: u32,
    /// The signal that is ending the process.
    pub(crate) signal: Option<i32>,
    /// The closing program. It is read only if there is a signal, or for the first close of an empty file.
    pub(crate) program: Option<Program>,
    pub(crate) content: ContentSample,
    /// A write, sync or allocation has failed, which the close must report.
    pub(crate) has_failed_call: bool,
}

/// What the state machine needs to know about a RELEASE.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Release {
    /// The thread that opened the handle.
    pub(crate) opened_by: u32,
    pub(crate) content: ContentSample,
    /// Whether a signal has ended the opener; `None` unless it was watched because an io_uring may hold the file.
    pub(crate) is_opener_killed: Option<bool>,
    /// Another handle is open on the same inode, and may hold a file lock on it.
    pub(crate) is_inode_in_use: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// The file was opened with O_TMPFILE.
    Unnamed(Origin),
    /// A link is about to publish the file under this name.
    LinkBegun(EntryName),
    /// The link has succeeded or failed.
    LinkEnded,
    /// The open that the file was reserved for has arrived.
    Claimed,
    /// The file's name and flags mark it as a temporary file.
    Temporary,
    /// One more open for writing.
    Joined(Process, Flags),
    /// One more open, with O_TRUNC, by another thread of an opener that found the file empty.
    SharedWith(u32),
    /// Another writer has closed an empty value of its own on this file's inode, and leaves the key to this one.
    Touched,
    Truncated(Truncation),
    /// The writer has set this length, with ftruncate or fallocate.
    Sized(u64),
    /// A process from which the file is hidden has tried to unlink its name.
    UnlinkAttempted,
    /// An on-access scanner has opened the file, or is expected to.
    Scanned,
    /// More than one staged value is written through the file's inode.
    Crowded,
    /// The kernel has read pages of the file's inode, possibly for the writer's memory map.
    Mapped,
    Wrote(Process),
    GivenTo(Process),
    HiddenFrom(Process),
    Synced,
    Renamed(EntryName),
    Flushed(Flush),
    /// The publication that a FLUSH has asked for waits for the file's rename.
    Deferred,
    /// No RELEASE followed the first `flushes` FLUSH requests.
    StillOpen {
        flushes: u32,
    },
    Released(Release),
    /// The store has published the value.
    Committed,
    /// The store has dropped the value.
    Dropped,
    /// The work of the last RELEASE is done.
    Closed,
}

/// What the caller of [`Write::step`] must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    Nothing,
    /// Fail the open or the link: a close or another link has come first.
    Refuse,
    Publish,
    Discard,
    /// Keep the handle until the deferred value is published or discarded.
    Keep,
    /// The value is already published or discarded, so only the cleanup after its last handle remains.
    Finish,
}

fn add_once(processes: &mut Vec<Process>, process: Process) {
    if !process.is_among(processes) {
        processes.push(process);
    }
}

impl Write {
    /// A file with one handle, opened by `thread` of `opener`.
    pub(crate) fn new(name: EntryName, inode: InodeUse, opener: Process, thread: u32, flags: Flags) -> Write {
        let intent = match flags.0 & (libc::O_ACCMODE | libc::O_TRUNC | libc::O_EXCL | libc::O_DIRECT) {
            libc::O_RDWR => Intent::Journal,
            bits if bits & libc::O_EXCL != 0 => Intent::Exclusive,
            _ => Intent::Plain,
        };
        Write {
            name,
            inode,
            origin: None,
            intent,
            is_read_write: flags.is_read_write(),
            thread,
            phase: if matches!(inode, InodeUse::Own { .. }) { Phase::Reserved } else { Phase::Staged },
            last_close: LastClose::NotInSight,
            is_temporary: false,
            sized_bytes: 0,
            is_unlink_attempted: false,
            is_scanned: false,
            is_synced: false,
            flushes: 0,
            openers: vec![opener],
            heirs: Vec::new(),
            readers: Vec::new(),
            hidden_from: Vec::new(),
            is_mapped: false,
            truncation: inode.old().map_or(Truncation::OfNothing, Truncation::Of),
            is_crowded: false,
            unclosed_threads: flags.truncates().then_some(thread).into_iter().collect(),
            is_shared_by_threads: false,
            handles: 1,
            flushed_bytes: None,
            sharing: Sharing::Alone,
            shell: None,
            kill: None,
        }
    }

    /// Whether the value is neither published nor discarded.
    pub(crate) fn is_staged(&self) -> bool {
        self.is_unnamed() || self.is_staged_under_name()
    }

    /// Whether the file is closed and waits for its rename.
    pub(crate) fn is_deferred(&self) -> bool {
        self.phase == Phase::Deferred
    }

    /// Whether the publication may wait for a rename: the file is temporary, has one handle and needs no sync.
    pub(crate) fn may_be_deferred(&self) -> bool {
        let is_alone = self.handles == 1 && self.sharing == Sharing::Alone && !self.is_crowded;
        self.is_temporary && self.phase == Phase::Staged && is_alone && !self.is_synced
    }

    /// Whether the value is staged for a name, so that a close or a sync can publish it.
    pub(crate) fn is_staged_under_name(&self) -> bool {
        matches!(self.phase, Phase::Reserved | Phase::Staged | Phase::Deferred)
    }

    /// Whether the file is from O_TMPFILE, and no link has published it yet.
    pub(crate) fn is_unnamed(&self) -> bool {
        matches!(self.phase, Phase::Unnamed | Phase::Linking)
    }

    /// Whether the value is written through the old value's inode.
    pub(crate) fn shares_inode(&self) -> bool {
        matches!(self.inode, InodeUse::Shared { .. })
    }

    /// Whether a handle can still write the value.
    pub(crate) fn is_open(&self) -> bool {
        self.handles > 0
    }

    /// Whether the value has no writer, and stays staged only while its inode is open. Either a killed writer left it empty
    /// and another process may have locked it, or it is unnamed and may be linked through a reader's descriptor.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_staged() && !self.is_open() && self.last_close == LastClose::NotInSight
    }

    /// Whether mapped writes may be lost: values on one inode share a page cache, so resizing or mapping one harms another.
    pub(crate) fn may_have_lost_pages(&self) -> bool {
        self.is_staged() && self.is_mapped && self.is_crowded
    }

    /// Never true of a process in a foreign PID namespace, since those cannot be told apart.
    pub(crate) fn is_opener(&self, process: Process) -> bool {
        process != Process::UNKNOWN && process.is_among(&self.openers)
    }

    /// Whether another thread can still join the write. It cannot once a close has seen data, which it may be publishing.
    pub(crate) fn is_shareable(&self) -> bool {
        self.is_staged() && self.is_open() && self.flushed_bytes.is_none_or(|bytes| bytes == 0)
    }

    pub(crate) fn step(&mut self, event: Event) -> Action {
        match event {
            Event::Unnamed(origin) => (self.phase, self.origin) = (Phase::Unnamed, Some(origin)),
            Event::LinkBegun(name) => return self.begin_link(name),
            Event::LinkEnded => return self.end_link(),
            Event::Flushed(_) if self.is_unnamed() => {}
            Event::Claimed if self.phase == Phase::Reserved => self.phase = Phase::Staged,
            Event::Joined(..) if !self.is_open() && !self.is_abandoned() => return Action::Refuse,
            Event::Joined(process, flags) => {
                self.handles += 1;
                if !process.is_among(&self.openers) {
                    self.openers.push(process);
                    let sharing = if flags.truncates() { Sharing::AsLockFile } else { Sharing::Joined };
                    self.sharing = self.sharing.max(sharing);
                }
            }
            Event::SharedWith(_) if !self.is_shareable() => return Action::Refuse,
            Event::SharedWith(thread) => {
                self.handles += 1;
                self.unclosed_threads.push(thread);
                self.is_shared_by_threads = true;
            }
            Event::Touched if self.is_abandoned() => {
                self.last_close = LastClose::Running;
                return Action::Publish;
            }
            Event::Touched => self.sharing = self.sharing.max(Sharing::Touched),
            Event::Truncated(truncation) => self.truncation = truncation,
            Event::Sized(bytes) => self.sized_bytes = self.sized_bytes.max(bytes),
            Event::Temporary => self.is_temporary = true,
            Event::Crowded => self.is_crowded = true,
            Event::Mapped => self.is_mapped = true,
            Event::Wrote(process) if process != Process::UNKNOWN && !self.is_opener(process) => {
                add_once(&mut self.heirs, process);
            }
            Event::UnlinkAttempted => self.is_unlink_attempted = true,
            Event::Scanned => self.is_scanned = true,
            Event::GivenTo(process) => add_once(&mut self.readers, process),
            Event::HiddenFrom(process) if process != Process::UNKNOWN => {
                add_once(&mut self.hidden_from, process)
            }
            Event::Synced => self.is_synced = true,
            Event::Renamed(name) => self.name = name,
            Event::Deferred if !self.may_be_deferred() => return Action::Refuse,
            Event::Deferred => self.phase = Phase::Deferred,
            // The deferred close would have published the value, so any later FLUSH does, whatever has happened since.
            Event::Flushed(_) if self.is_deferred() => return Action::Publish,
            Event::Flushed(flush) if self.is_staged() => return self.flush(flush),
            Event::StillOpen { flushes } if flushes == self.flushes && self.is_open() => {
                self.last_close = LastClose::NotInSight;
            }
            Event::Released(release) => return self.release(release),
            Event::Committed => self.phase = Phase::Published,
            Event::Dropped if self.is_staged() => self.phase = Phase::Discarded,
            Event::Closed => self.last_close = LastClose::Done,
            Event::Claimed
            | Event::Wrote(_)
            | Event::HiddenFrom(_)
            | Event::Flushed(_)
            | Event::StillOpen { .. }
            | Event::Dropped => {}
        }
        Action::Nothing
    }

    fn begin_link(&mut self, name: EntryName) -> Action {
        let is_reachable = self.is_open() || self.is_abandoned();
        if self.phase != Phase::Unnamed || self.intent == Intent::Exclusive || !is_reachable {
            return Action::Refuse;
        }
        (self.phase, self.name) = (Phase::Linking, name);
        self.handles += 1;
        Action::Nothing
    }

    fn end_link(&mut self) -> Action {
        self.handles = self.handles.saturating_sub(1);
        if self.phase == Phase::Linking {
            (self.phase, self.name) = (Phase::Unnamed, EntryName::none());
        } else if !self.is_open() {
            self.last_close = LastClose::Running;
            return Action::Finish;
        }
        Action::Nothing
    }

    /// Decides whether a FLUSH publishes the value. See "When a value is published" in docs/semantics.md.
    fn flush(&mut self, flush: Flush) -> Action {
        let is_opener = self.is_opener(flush.process);
        let has_written = flush.process.is_among(&self.heirs);
        let is_empty = flush.content.size_bytes == 0;
        self.flushed_bytes = Some(flush.content.size_bytes);
        match flush.signal.filter(|_| !self.is_stopped_redirection(&flush)) {
            Some(_) if is_opener && self.intent == Intent::Journal => return Action::Publish,
            // A forked worker that merely held a copy of the descriptor.
            Some(_) if !is_opener && is_empty && flush.program.as_ref().is_some_and(|p| p.is_fork) => {}
            Some(signal) => {
                let is_helper = !is_opener && !has_written && asks_to_stop(signal);
                let is_of_helpers = is_helper && self.kill.is_none_or(|kill| kill.is_of_helpers);
                self.kill = Some(Kill { content: flush.content, is_of_helpers });
            }
            None if is_opener => {
                self.kill = None;
                self.unclosed_threads.retain(|thread| *thread != flush.opened_by);
                let awaits_thread = self.is_shared_by_threads && !self.unclosed_threads.is_empty();
                if !is_empty && !awaits_thread || flush.has_failed_call {
                    return Action::Publish;
                }
                if self.sharing == Sharing::AsLockFile {
                    self.sharing = Sharing::Touched;
                }
                if self.flushes == 0 {
                    self.shell = flush.program.map(|program| Shell { process: flush.process, program });
                }
            }
            None => {
                self.kill.take_if(|kill| has_written || kill.is_of_helpers || kill.content != flush.content);
            }
        }
        self.flushes = self.flushes.wrapping_add(1);
        if self.is_open() {
            self.last_close = LastClose::Possible;
        }
        Action::Nothing
    }

    /// Whether the closer is a command with the file as a shell redirection, stopped by a signal as `tail -f` normally is.
    fn is_stopped_redirection(&self, flush: &Flush) -> bool {
        let (Some(shell), Some(command)) = (&self.shell, &flush.program) else { return false };
        let is_another_program = command.name != shell.program.name;
        let has_execed = match flush.process.is(shell.process) {
            // A new name alone proves no exec: a program can rename itself.
            true => shell.program.is_fork || shell.program.has_file_as_output && is_another_program,
            false => is_another_program,
        };
        flush.signal.is_some_and(asks_to_stop) && !command.is_fork && has_execed
    }

    fn release(&mut self, release: Release) -> Action {
        let Release { opened_by, content, is_opener_killed, is_inode_in_use } = release;
        self.unclosed_threads.retain(|thread| *thread != opened_by);
        let is_empty = content.size_bytes == 0;
        // An empty file without a FLUSH never had a descriptor, unless an io_uring holds it. So its opener died in open(2).
        let is_unopened = is_empty && self.flushes == 0 && self.thread != 0;
        if self.flushed_bytes != Some(content.size_bytes) && is_opener_killed.unwrap_or(is_unopened) {
            self.kill = Some(Kill { content, is_of_helpers: false });
        }
        self.handles = self.handles.saturating_sub(1);
        if self.is_open() {
            return Action::Nothing;
        }
        self.last_close = LastClose::Running;
        match self.phase {
            Phase::Staged if self.kill.is_none() || self.survives_kill(content) => Action::Publish,
            Phase::Staged if is_empty && is_inode_in_use && self.inode.old().is_none() => {
                self.last_close = LastClose::NotInSight;
                Action::Nothing
            }
            Phase::Unnamed if is_inode_in_use => {
                self.last_close = LastClose::NotInSight;
                Action::Nothing
            }
            Phase::Staged | Phase::Reserved | Phase::Unnamed | Phase::Linking => Action::Discard,
            Phase::Deferred => Action::Keep,
            Phase::Published | Phase::Discarded => Action::Finish,
        }
    }

    /// Whether the value is published although a writer was killed. See "Killed writers" in docs/semantics.md.
    fn survives_kill(&self, content: ContentSample) -> bool {
        match self.sharing {
            _ if self.intent == Intent::Journal => true,
            Sharing::Alone | Sharing::AsLockFile => false,
            Sharing::Touched => content.size_bytes == 0,
            Sharing::Joined => true,
        }
    }
}

fn asks_to_stop(signal: i32) -> bool {
    matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP)
}

#[cfg(test)]
pub(super) mod tests {
    use libc::{O_APPEND, O_EXCL, O_RDWR, O_TRUNC, O_WRONLY, SIGKILL, SIGTERM};

    use super::Action::{Discard, Finish, Publish, Refuse};
    use super::*;

    pub(in crate::fuse::writes) const OPENER: Process = Process { pid: 1, identity: Some(1) };
    pub(in crate::fuse::writes) const OTHER: Process = Process { pid: 2, identity: Some(2) };
    const THIRD: Process = Process { pid: 3, identity: Some(3) };

    pub(in crate::fuse::writes) fn created(flags: i32) -> Write {
        let inode = InodeUse::Created { by_key: false };
        Write::new(EntryName::new(NodeId(1), *b"k"), inode, OPENER, OPENER.pid, Flags(flags))
    }

    /// A program by its name. `+` marks a fork that has executed nothing, `>` one whose standard output is the file.
    fn program(text: &str) -> Option<Program> {
        let name = text.trim_end_matches(['+', '>']).to_owned();
        Some(Program { name, is_fork: text.contains('+'), has_file_as_output: text.contains('>') })
    }

    fn flush(process: Process, name: &str, size_bytes: u64, signal: Option<i32>) -> Event {
        let content = ContentSample { size_bytes, mtime_nanos: 0 };
        let opened_by = OPENER.pid;
        let program = program(name);
        Event::Flushed(Flush { process, opened_by, signal, program, content, has_failed_call: false })
    }

    fn close(process: Process, name: &str, size_bytes: u64) -> Event {
        flush(process, name, size_bytes, None)
    }

    fn kill(process: Process, name: &str, size_bytes: u64, signal: i32) -> Event {
        flush(process, name, size_bytes, Some(signal))
    }

    fn released(content: ContentSample, is_opener_killed: Option<bool>) -> Event {
        Event::Released(Release { content, is_opener_killed, ..Release::default() })
    }

    /// Applies the events and then releases every handle. Returns the first action that decides the value.
    fn outcome(flags: i32, events: Vec<Event>) -> Action {
        let mut write = created(flags);
        let mut content = ContentSample::default();
        for event in events {
            if let Event::Flushed(flush) = &event {
                content = flush.content;
            }
            if let action @ (Publish | Discard) = write.step(event) {
                return action;
            }
        }
        std::iter::repeat_with(|| write.step(released(content, None)))
            .find(|a| *a != Action::Nothing)
            .unwrap()
    }

    #[test]
    fn only_an_openers_close_of_data_publishes_at_once() {
        let reused_pid = Process { identity: Some(9), ..OPENER };
        for (event, action) in [
            (close(OPENER, "a", 4), Publish),
            (close(OPENER, "a", 0), Action::Nothing),
            (close(OTHER, "a", 4), Action::Nothing),
            (close(reused_pid, "a", 4), Action::Nothing),
            (close(Process::UNKNOWN, "a", 4), Action::Nothing),
            (kill(OPENER, "a", 4, SIGTERM), Action::Nothing),
        ] {
            assert_eq!(created(O_WRONLY).step(event.clone()), action, "{event:?}");
        }
    }

    #[test]
    fn a_value_that_threads_share_waits_for_the_last_of_them() {
        let closes = |opened_by, size_bytes| match close(OPENER, "a", size_bytes) {
            Event::Flushed(flush) => Event::Flushed(Flush { opened_by, ..flush }),
            other => other,
        };
        let undone =
            Event::Released(Release { opened_by: 7, is_opener_killed: Some(false), ..Release::default() });
        for (case, flags, events) in [
            ("first, then second", O_WRONLY | O_TRUNC, vec![closes(1, 4), closes(7, 8)]),
            ("second, then first", O_WRONLY | O_TRUNC, vec![closes(7, 4), closes(1, 4)]),
            ("a duplicate", O_WRONLY | O_TRUNC, vec![closes(1, 4), closes(1, 4), closes(7, 4)]),
            ("an open that was undone", O_WRONLY | O_TRUNC, vec![undone, closes(1, 4)]),
            ("a temporary file that its creator keeps open", O_RDWR | O_EXCL, vec![closes(7, 4)]),
        ] {
            let mut write = created(flags);
            write.step(Event::SharedWith(7));
            let actions: Vec<_> = events.into_iter().map(|event| write.step(event)).collect();
            assert_eq!(actions.iter().position(|a| *a == Publish), Some(actions.len() - 1), "{case}");
            assert_eq!(write.step(Event::SharedWith(8)), Refuse, "{case}");
        }
    }

    #[test]
    fn what_a_kill_leaves() {
        let killed = |size_bytes| kill(OPENER, "a", size_bytes, SIGKILL);
        let joined = |flags| Event::Joined(OTHER, Flags(flags));
        for (case, flags, events, action) in [
            ("alone", O_WRONLY, vec![killed(4)], Discard),
            ("temporary file", O_RDWR | O_EXCL, vec![killed(4)], Discard),
            ("inside open(2)", O_WRONLY, vec![], Discard),
            ("io_uring", O_WRONLY, vec![released(ContentSample::default(), Some(true))], Discard),
            ("io_uring, no kill", O_WRONLY, vec![released(ContentSample::default(), Some(false))], Publish),
            ("direct put", O_RDWR | libc::O_DIRECT, vec![killed(4)], Discard),
            ("journal", O_RDWR, vec![killed(4)], Publish),
            ("shared log", O_WRONLY, vec![joined(O_WRONLY | O_APPEND), killed(4)], Publish),
            ("touched by another", O_WRONLY, vec![Event::Touched, killed(0)], Publish),
            ("touched, then written", O_WRONLY, vec![Event::Touched, killed(4)], Discard),
            ("lock file", O_WRONLY, vec![joined(O_RDWR | O_TRUNC), close(OTHER, "b", 0), killed(0)], Publish),
            (
                "two puts",
                O_WRONLY,
                vec![joined(O_RDWR | O_TRUNC), kill(OTHER, "b", 0, SIGKILL), killed(0)],
                Discard,
            ),
            ("lock file with data", O_WRONLY, vec![joined(O_RDWR | O_TRUNC), killed(4)], Discard),
            ("idle heir", O_WRONLY, vec![killed(4), close(OTHER, "b", 4)], Discard),
            ("heir writes on", O_WRONLY, vec![killed(4), close(OTHER, "b", 8)], Publish),
            (
                "heir wrote before",
                O_WRONLY,
                vec![Event::Wrote(OTHER), killed(4), close(OTHER, "b", 4)],
                Publish,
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
        write.step(kill(OPENER, "a", 0, SIGKILL));
        let release = Release { is_inode_in_use: true, ..Release::default() };
        assert_eq!((write.step(Event::Released(release)), write.is_abandoned()), (Action::Nothing, true));
        assert_eq!(write.clone().step(Event::Touched), Publish);
        assert_eq!(write.step(Event::Joined(OTHER, Flags(O_WRONLY | O_APPEND))), Action::Nothing);
        assert_eq!(write.step(close(OTHER, "b", 4)), Publish);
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
                vec![Event::Wrote(OTHER), kill(OTHER, "a", 4, SIGTERM), job_ends()],
                Discard,
            ),
        ] {
            assert_eq!(outcome(O_WRONLY, [vec![close(OPENER, "a", 0)], events].concat()), action, "{case}");
        }
    }

    #[test]
    fn a_redirection_needs_an_exec() {
        for (shell, process, command, signal, action) in [
            ("bash+>", OPENER, "tail", SIGTERM, Publish),
            ("bash+>", OPENER, "bash", SIGTERM, Publish),
            ("sh>", OPENER, "tail", SIGTERM, Publish),
            ("sh>", OTHER, "tail", SIGTERM, Publish),
            ("bash+>", OPENER, "tail", SIGKILL, Discard),
            ("python+", OPENER, "worker+", SIGTERM, Discard),
            ("python", OPENER, "worker", SIGTERM, Discard),
            ("python", OTHER, "worker+", SIGTERM, Discard),
        ] {
            let events = vec![close(OPENER, shell, 0), kill(process, command, 4, signal)];
            assert_eq!(outcome(O_WRONLY | O_TRUNC, events), action, "{shell}, then {command}");
        }
    }

    #[test]
    fn nothing_joins_once_the_last_close_runs() {
        let mut write = created(O_WRONLY);
        write.step(Event::Committed);
        assert_eq!(write.step(Event::Released(Release::default())), Finish);
        assert_eq!(write.step(Event::Joined(OTHER, Flags(O_WRONLY))), Refuse);
    }
}
