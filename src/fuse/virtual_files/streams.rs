//! The state of open virtual files: their unread text, and the replies of the control files.
//!
//! A command runs when its newline is written. Until then it waits in its open file, separately for each user, so no user
//! can complete another's line. It also runs when its writer reads or polls the file, or when the process that opened the
//! file closes it. A close by another process does not count, since yet another may continue the line.
//!
//! Replies form a stream in the open file that asked, whatever its offset. An accepted removal gives a second line when an
//! attempt at it ends, and an earlier read waits for that without a thread. A fresh open that only reads gets the replies
//! to the user's latest command in that control file, so that `echo ... > control; cat control` works.
//!
//! # Lines and replies (docs/reference/control-file.md)
//!
//! A line must be UTF-8 without control characters, of at most 4,096 bytes.
//! Blank lines and lines that begin with `#` are skipped, and any other invalid line fails with EINVAL.
//!
//! - The lines of one write(2) run in order, until one fails and gives the write its errno.
//!   bash's `echo` and `printf` write each line separately, so use `cat lines > control` to stop at a failure.
//! - A line without a newline runs when its writer reads or polls the file, or when the file's opener closes it.
//!   Only that read or close returns its error, and the line is dropped if a signal kills the writer first.
//! - A user sees only the replies to that user's commands, and after a new open a reply with ENODATA if there are none.
//! - While the result of a removal is outstanding, a read blocks and fails with EINTR after each second, so repeat it.
//!   With O_NONBLOCK it fails with EAGAIN, and poll(2) tells when a reply waits.
//!   After the last reply, a read returns end of file.
//! - Unread replies are dropped beyond 128 KiB.
//! - While a program has the control file open for writing, a lock on the file excludes nobody, and a mount
//!   on top of it drops off.
//!   Lock or cover the directory `.fencefs` instead.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Errno, PollEvents, PollNotifier, ReplyData};
use lru::LruCache;
use parking_lot::Mutex;

use super::VirtualFiles;
use super::feed_readers::FeedReaders;
use super::readers::{Reader, RoomFor};
use super::twins::ControlFileWriterInodes;
use crate::config::limits;
use crate::control::batch::{MAX_UNREAD_REPLY_BYTES, UnreadReplies, removal_outcome_reply};
use crate::control::command::{count_newlines, ends_in_unterminated_wait_command, whole_lines};
use crate::control::reply;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::Incarnation;
use crate::ledger::{RequestName, RequestState};
use crate::scope::Generation;
use crate::workers::parked::ParkedJobQueue;
use crate::workers::pool::Pool;
use crate::workers::timer::Timer;

/// A user together with one control file. Replies are kept per pair, so a container's root does not get the host root's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ControlFileUser {
    pub(super) uid: u32,
    /// The number of the virtual inode.
    pub(super) file: u64,
}

/// The latest command replies are kept for each user of each control file, for at most this many such pairs.
const MAX_USERS_WITH_KEPT_REPLIES: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// How long a read waits before it fails with EINTR. FUSE interrupts are off, so only this lets a signal stop the reader.
const BLOCKING_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Text that was written to a control file and has not run yet.
#[derive(Debug, Clone)]
pub(super) struct PendingCommandText {
    /// The caller that wrote the last part of the text.
    pub(super) who: Caller,
    /// Whether some of the text comes from root without CAP_SYS_ADMIN, who gets only the rights of the tenant's owner.
    pub(super) is_confined: bool,
    pub(super) text: Vec<u8>,
}

#[derive(Debug, Default)]
struct OpenVirtualFile {
    /// The thread that opened the file.
    opener: u32,
    reader: Reader,
    /// The number of its virtual inode.
    file: u64,
    /// The unfinished line of each user, which has no newline yet.
    unfinished_lines: Vec<PendingCommandText>,
    /// How many newlines were written so far.
    lines: usize,
    /// The unread text, and the removals whose result is still to be added to it.
    replies: UnreadReplies,
    /// Whether this open file has its own text to read. If not, its first read gets the user's latest command replies.
    begun: bool,
    /// The kernel's notifier of a poll that waits for the next line.
    polled: Option<PollNotifier>,
}

impl OpenVirtualFile {
    fn take_unread_bytes(&mut self, size: u32) -> Vec<u8> {
        let text = &mut self.replies.text;
        let taken = text.drain(..text.len().min(size as usize)).collect();
        if text.is_empty() {
            text.shrink_to_fit();
        }
        taken
    }
}

fn no_reply() -> Vec<u8> {
    let why =
        "this daemon has no reply for this user; after a command under sudo, read the file under sudo too";
    reply::failure(&Error::new(Kind::NoAttribute, why)).into_bytes()
}

struct OpenVirtualFileTables {
    next: u64,
    streams: HashMap<u64, OpenVirtualFile>,
    /// The replies to each user's latest write, for each control file.
    latest: LruCache<ControlFileUser, UnreadReplies>,
}

tables!(OpenVirtualFileTables { streams, latest });

/// Open virtual files, and each user's latest replies.
pub(super) struct OpenVirtualFiles {
    tables: Arc<Mutex<OpenVirtualFileTables>>,
    /// Reads that wait for a line.
    pub(super) reads: ParkedJobQueue,
    /// Writes that wait for a removal.
    pub(super) waits: ParkedJobQueue,
    /// The threads on which writes that wait for a removal query the ledger.
    pub(super) questions: Pool,
    pub(super) twins: Mutex<ControlFileWriterInodes>,
    /// The readers of the event feed. They do not count as open files, so no hand-over waits for them.
    pub(super) feed: FeedReaders,
    incarnation: Incarnation,
}

tables!(OpenVirtualFiles { tables, reads, waits, questions, twins, feed });

impl OpenVirtualFiles {
    pub(super) fn new(incarnation: Incarnation, timer: &Arc<Timer>) -> OpenVirtualFiles {
        let reads = ParkedJobQueue::new("fencefs-line", 1, timer);
        let waits = ParkedJobQueue::new("fencefs-waits", 1, timer);
        let questions = Pool::with_threads_on_demand("fencefs-query", limits::QUESTIONS_AT_ONCE);
        let tables = OpenVirtualFileTables {
            next: 0,
            streams: HashMap::new(),
            latest: LruCache::new(MAX_USERS_WITH_KEPT_REPLIES),
        };
        OpenVirtualFiles {
            tables: Arc::new(Mutex::new(tables)),
            reads,
            waits,
            questions,
            twins: Mutex::new(ControlFileWriterInodes::new(incarnation != Incarnation::default())),
            feed: FeedReaders::default(),
            incarnation,
        }
    }

    /// Leaves the waiting requests unanswered at a hand-over, so that the kernel sends them to the next daemon.
    pub(super) fn leave_waiters_to_next_daemon(&self, wait: Duration) {
        self.reads.leave_unanswered_for_next_daemon(wait);
        // The next daemon does not know these handles, so it refuses the resent writes and runs no line twice.
        self.waits.leave_unanswered_for_next_daemon(wait);
        // Wake the feed's pollers. They then poll the next daemon, which answers their read with ESTALE.
        self.wake_readers(self.feed.take_poll_notifiers());
    }

    /// Ends the waiting reads and writes, once the mount is gone.
    pub(super) fn end_waiters_at_unmount(&self) {
        self.reads.close_and_drop_jobs();
        self.waits.close_and_drop_jobs();
    }

    pub(super) fn new_handle(&self) -> u64 {
        let mut tables = self.tables.lock();
        tables.next += 1;
        self.incarnation.tag_inode_or_handle_number(tables.next)
    }

    /// Fails if the daemon keeps too much for this reader already.
    pub(super) fn require_room(&self, reader: Reader, need: RoomFor) -> Result<()> {
        let tables = self.tables.lock();
        let open = tables.streams.values().map(|stream| (stream.reader, stream.replies.text.capacity()));
        reader.require_room(open, need)
    }

    /// Like [`OpenVirtualFiles::require_room`], for the reader who opened `handle`.
    pub(super) fn require_room_for_more_text(&self, handle: u64) -> Result<()> {
        let reader = self.tables.lock().streams.get(&handle).map(|stream| stream.reader);
        reader.map_or(Ok(()), |reader| self.require_room(reader, RoomFor::MoreText))
    }

    /// Registers an open file with a fixed `text`, or a control file's stream if that is `None`. Returns its handle.
    pub(super) fn open(&self, opener: u32, reader: Reader, file: u64, text: Option<Vec<u8>>) -> u64 {
        let handle = self.new_handle();
        let mut tables = self.tables.lock();
        let begun = text.is_some();
        let replies = UnreadReplies { text: text.unwrap_or_default(), removals: Vec::new() };
        tables.streams.insert(
            handle,
            OpenVirtualFile { opener, reader, file, replies, begun, ..OpenVirtualFile::default() },
        );
        handle
    }

    /// The length of the longest unread text among the open files of a virtual inode. `None` if it is not open.
    pub(super) fn longest_unread_length(&self, file: u64) -> Option<usize> {
        let tables = self.tables.lock();
        tables.streams.values().filter(|s| s.file == file).map(|s| s.replies.text.len()).max()
    }

    /// Counts the lines of a text that is about to run. Returns how many lines the open file had before.
    pub(super) fn advance_line_count(&self, handle: u64, text: &[u8]) -> usize {
        let mut tables = self.tables.lock();
        let Some(stream) = tables.streams.get_mut(&handle) else { return 0 };
        let before = stream.lines;
        stream.lines += count_newlines(text);
        before
    }

    /// The handles of the open files, each with the thread that opened it.
    pub(super) fn handles_with_opener_threads(&self) -> Vec<(u64, u32)> {
        self.tables.lock().streams.iter().map(|(handle, stream)| (*handle, stream.opener)).collect()
    }

    /// Forgets an open file after its last close. Returns its unfinished lines, which have not run.
    pub(super) fn close(&self, handle: u64) -> Vec<PendingCommandText> {
        self.twins.lock().close(handle);
        self.tables.lock().streams.remove(&handle).map(|s| s.unfinished_lines).unwrap_or_default()
    }

    /// Appends a write to its user's unfinished line. Returns the lines that are now complete, and keeps the rest.
    pub(super) fn append_and_take_complete_lines(
        &self,
        handle: u64,
        mut written: PendingCommandText,
    ) -> PendingCommandText {
        let mut tables = self.tables.lock();
        let Some(stream) = tables.streams.get_mut(&handle) else { return written };
        if let Some(at) = stream.unfinished_lines.iter().position(|begun| begun.who.uid == written.who.uid) {
            let begun = stream.unfinished_lines.swap_remove(at);
            written.text.splice(..0, begun.text);
            written.is_confined |= begun.is_confined;
        }
        if ends_in_unterminated_wait_command(&written.text) {
            return written;
        }
        let rest = written.text.split_off(whole_lines(&written.text));
        if !rest.is_empty() {
            stream.unfinished_lines.push(PendingCommandText { text: rest, ..written });
        }
        written
    }

    /// Takes this user's unfinished line, to be run as it stands or dropped.
    pub(super) fn take_unfinished_line(&self, handle: u64, who: Caller) -> Option<PendingCommandText> {
        let mut tables = self.tables.lock();
        let lines = &mut tables.streams.get_mut(&handle)?.unfinished_lines;
        let at = lines.iter().position(|begun| begun.who.uid == who.uid)?;
        Some(lines.swap_remove(at))
    }

    /// The thread that opened a file in which this user has begun a line.
    pub(super) fn opener_of_unfinished_line(&self, handle: u64, who: Caller) -> Option<u32> {
        let has_begun =
            |stream: &&OpenVirtualFile| stream.unfinished_lines.iter().any(|begun| begun.who.uid == who.uid);
        self.tables.lock().streams.get(&handle).filter(has_begun).map(|stream| stream.opener)
    }

    /// Reads a file with a fixed text, at an offset.
    pub(super) fn read_at(&self, handle: u64, offset: u64, size: u32, reply: ReplyData) {
        let tables = self.tables.lock();
        let Some(stream) = tables.streams.get(&handle) else { return reply.error(Errno::EBADF) };
        let text = &stream.replies.text;
        let from = text.len().min(offset as usize);
        let to = text.len().min(from + size as usize);
        reply.data(&text[from..to]);
    }

    /// Reads a control file's replies. A user who has written no command yet is told so.
    pub(super) fn read_replies(
        &self,
        handle: u64,
        asker: ControlFileUser,
        size: u32,
        waits: bool,
        reply: ReplyData,
    ) {
        let begun = self.tables.lock().streams.get(&handle).map(|s| s.begun);
        if begun == Some(false) && self.require_room_for_more_text(handle).is_err() {
            return reply.error(Errno::EBUSY);
        }
        let seen = self.reads.change_notification_count();
        let mut tables = self.tables.lock();
        let latest = (begun == Some(false))
            .then(|| tables.latest.peek(&asker).map_or_else(no_reply, |l| l.text.clone()));
        let Some(stream) = tables.streams.get_mut(&handle) else { return reply.error(Errno::EBADF) };
        if let (false, Some(latest)) = (stream.begun, latest) {
            stream.begun = true;
            stream.replies.text = latest;
        }
        if !stream.replies.text.is_empty() || stream.replies.removals.is_empty() {
            return reply.data(&stream.take_unread_bytes(size));
        }
        drop(tables);
        if !waits {
            return reply.error(Errno::EAGAIN);
        }
        let tables = Arc::clone(&self.tables);
        let mut reply = Some(reply);
        let attempt = move |last: bool| {
            let mut tables = tables.lock();
            let stream = tables.streams.get_mut(&handle);
            let ready = stream.as_ref().is_none_or(|s| !s.replies.text.is_empty());
            let Some(reply) = reply.take_if(|_| ready || last) else { return false };
            match stream.map(|s| s.take_unread_bytes(size)) {
                None => reply.error(Errno::EBADF),
                Some(text) if text.is_empty() => reply.error(Errno::EINTR),
                Some(text) => reply.data(&text),
            }
            true
        };
        self.reads.park(seen, Instant::now() + BLOCKING_READ_TIMEOUT, Box::new(attempt));
    }

    /// Adds a command's replies to its open file, and keeps them as that user's latest.
    pub(super) fn add_replies(&self, handle: u64, asker: ControlFileUser, replies: UnreadReplies) {
        let mut tables = self.tables.lock();
        let mut polled = None;
        if let Some(stream) = tables.streams.get_mut(&handle) {
            if stream.replies.text.len() > MAX_UNREAD_REPLY_BYTES {
                // Nobody is reading the replies, so drop the unread ones.
                stream.replies.text.clear();
            }
            stream.replies.text.extend_from_slice(&replies.text);
            stream.replies.removals.extend_from_slice(&replies.removals);
            stream.begun = true;
            polled = stream.polled.take();
        }
        // A write of only blank lines, as shells make at the end of a text, must not replace the latest replies.
        if !replies.text.is_empty() {
            tables.latest.put(asker, replies);
        }
        drop(tables);
        self.wake_readers(polled);
    }

    /// Whether any stream or latest reply still waits for the result of this removal.
    fn is_removal_awaited(&self, generation: Generation) -> bool {
        let tables = self.tables.lock();
        let mut all =
            tables.streams.values().map(|s| &s.replies).chain(tables.latest.iter().map(|(_, latest)| latest));
        all.any(|replies| replies.removals.iter().any(|it| it.generation == generation))
    }

    /// Adds `line`, the result of an attempt at a removal, to all replies that wait for it.
    fn add_removal_result(&self, generation: Generation, line: &str) {
        let mut tables = self.tables.lock();
        for (_, latest) in &mut tables.latest {
            latest.append_removal_outcome(generation, line);
        }
        let reached = tables
            .streams
            .values_mut()
            .filter_map(|s| s.replies.append_removal_outcome(generation, line).then_some(s));
        let polled: Vec<_> = reached.filter_map(|stream| stream.polled.take()).collect();
        drop(tables);
        self.wake_readers(polled);
    }

    /// Wakes the waiting reads and the `polled` notifiers, after a line was added.
    pub(super) fn wake_readers(&self, polled: impl IntoIterator<Item = PollNotifier>) {
        self.reads.notify_change();
        for notifier in polled {
            if let Err(e) = notifier.notify() {
                log::debug!("cannot wake a polling reader: {e}");
            }
        }
    }

    /// What an open file is ready for; `notifier` is told when that changes.
    pub(super) fn poll(&self, handle: u64, events: PollEvents, notifier: Option<PollNotifier>) -> PollEvents {
        let mut tables = self.tables.lock();
        let mut ready = PollEvents::POLLOUT;
        if let Some(stream) = tables.streams.get_mut(&handle) {
            if !stream.begun || !stream.replies.text.is_empty() {
                ready |= PollEvents::POLLIN;
            }
            stream.polled = notifier.or(stream.polled.take());
        }
        ready & events
    }
}

impl VirtualFiles {
    /// Reports a removal's result to the streams that wait for it, if an attempt has ended already. The attempt may have
    /// ended before they began to wait.
    pub(super) fn report_removal_if_ended(&self, generation: Generation) {
        let Ok(request) = self.removals.request(&RequestName::Generation(generation)) else { return };
        // Report once the removal has failed or ended on this host, even if other hosts have yet to acknowledge it.
        if request.state == RequestState::Failed || self.removals.is_over_here(&request) {
            self.send_removal_result(&request);
        }
    }

    /// Sends the reply that reports a removal's result. It lacks the member `quarantined` if that cannot be learnt.
    fn send_removal_result(&self, request: &crate::ledger::Request) {
        let mut done = self.removals.done_here(request);
        match crate::control::leftovers::undeleted_files_reply_fields(&self.removals, request, None) {
            Ok(left) => done.extend(left),
            Err(e) => log::warn!("cannot tell what removal {} has left: {e}", request.generation),
        }
        self.streams.add_removal_result(request.generation, &removal_outcome_reply(request, done));
    }
}

/// Arranges that whenever an attempt at a removal ends, the control files that wait for it get a reply, in that order.
pub(in crate::fuse) fn subscribe_to_removal_results(files: &Arc<VirtualFiles>) {
    let weak = Arc::downgrade(files);
    let timer = Arc::downgrade(files.shared.workers.timer());
    let reporter = Arc::new(Pool::with_threads_on_demand("fencefs-outcome", 1));
    files.removals.on_outcome(move |generation| {
        let files = weak.clone();
        let reporter = Arc::clone(&reporter);
        let report =
            move || files.upgrade().iter().for_each(|files| report_removal_result(files, generation));
        // Go through the timer's thread, since the caller holds a lock that the report needs.
        timer.upgrade().map(|timer| timer.once(Instant::now(), move || reporter.run(report))).is_some()
    });
}

fn report_removal_result(files: &VirtualFiles, generation: Generation) {
    if !files.streams.is_removal_awaited(generation) {
        return;
    }
    match files.removals.request(&RequestName::Generation(generation)) {
        Ok(request) => files.send_removal_result(&request),
        Err(e) => log::warn!("cannot look up the outcome of removal {generation}: {e}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::batch::AwaitedRemoval;

    fn asker(uid: u32, file: u64) -> ControlFileUser {
        ControlFileUser { uid, file }
    }

    fn waiting(text: &str, removals: &[u64]) -> UnreadReplies {
        let removals = removals
            .iter()
            .map(|n| AwaitedRemoval { generation: Generation(*n), command: format!("c{n}") })
            .collect();
        UnreadReplies { text: text.into(), removals }
    }

    #[test]
    fn an_end_is_told_once_for_each_time_it_is_awaited() {
        let streams = OpenVirtualFiles::new(Incarnation::default(), &Timer::start().unwrap());
        let [end_1, end_2] = [1, 2].map(|n| format!("{{{n},\"command\":\"c{n}\"}}\n"));
        let one = streams.open(0, Reader::default(), 1, None);
        let other = streams.open(0, Reader::default(), 1, None);
        streams.add_replies(one, asker(7, 1), waiting("a\n", &[1, 2, 1]));
        streams.add_replies(other, asker(8, 1), waiting("b\n", &[2]));
        assert!(streams.is_removal_awaited(Generation(1)));
        streams.add_removal_result(Generation(1), "{1}\n");
        streams.add_removal_result(Generation(1), "{again}\n");
        assert!(!streams.is_removal_awaited(Generation(1)));
        let text = |handle| String::from_utf8(streams.tables.lock().streams[&handle].replies.text.clone());
        assert_eq!(text(one).unwrap(), format!("a\n{end_1}{end_1}"));
        assert_eq!(text(other).unwrap(), "b\n");
        streams.add_removal_result(Generation(2), "{2}\n");
        assert_eq!(text(one).unwrap(), format!("a\n{end_1}{end_1}{end_2}"));
        let latest = |uid| {
            String::from_utf8(streams.tables.lock().latest.peek(&asker(uid, 1)).unwrap().text.clone())
                .unwrap()
        };
        assert_eq!(latest(7), format!("a\n{end_1}{end_1}{end_2}"));
        assert_eq!(latest(8), format!("b\n{end_2}"));
    }

    /// Simulates an operator who sends a command to the control file of each of many tenants. The newest replies must stay.
    #[test]
    fn the_latest_replies_are_kept_however_many_have_asked() {
        let streams = OpenVirtualFiles::new(Incarnation::default(), &Timer::start().unwrap());
        let asked = MAX_USERS_WITH_KEPT_REPLIES.get() as u64 + 10;
        for file in (0..asked).chain([20]) {
            streams.add_replies(0, asker(0, file), waiting(&format!("{file}\n"), &[]));
        }
        streams.add_replies(0, asker(0, asked), waiting("last\n", &[]));
        let tables = streams.tables.lock();
        assert_eq!(tables.latest.len(), MAX_USERS_WITH_KEPT_REPLIES.get());
        assert_eq!(tables.latest.peek(&asker(0, asked)).unwrap().text, b"last\n");
        assert!(tables.latest.contains(&asker(0, 20)) && !tables.latest.contains(&asker(0, 10)));
    }

    #[test]
    fn a_stream_is_readable_while_a_line_waits_and_writable_always() {
        let streams = OpenVirtualFiles::new(Incarnation::default(), &Timer::start().unwrap());
        let handle = streams.open(0, Reader::default(), 1, None);
        let both = PollEvents::POLLIN | PollEvents::POLLOUT;
        assert_eq!(streams.poll(handle, both, None), both, "the latest replies can be read");
        streams.add_replies(handle, asker(0, 1), waiting("", &[1]));
        assert_eq!(streams.poll(handle, both, None), PollEvents::POLLOUT);
        streams.add_removal_result(Generation(1), "end\n");
        assert_eq!(streams.poll(handle, both, None), both);
        assert_eq!(streams.poll(handle, PollEvents::POLLOUT, None), PollEvents::POLLOUT);
    }
}
