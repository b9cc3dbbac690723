//! Serves the opens that fanotify(7) makes for an on-access virus scanner.
//!
//! The kernel opens a file for the scanner by its inode, whenever the scanner reads the event, and does not retry. The file
//! may be unpublished or long gone by then. An error would deny the call that caused the event, and some scanners exit at
//! it. So an open that would fail is granted if it is a scanner's. Only root can be such a scanner.
//!
//! The daemon recognises a scanner by the system call that it is in.
//!
//! # Virus scanners (docs/reference/operations.md)
//!
//! On-access scanners that use fanotify(7), such as ClamAV's `clamonacc`, may watch the mount if the daemon runs as root and
//! sees the host's processes.
//! Unlike other programs, a scanner can read a file that is still being written.
//! If it must approve each access, every write waits for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{FileHandle, FopenFlags, ReplyOpen};

use super::FileOpener;
use super::handles::{HandleAccess, OpenReply, OpenRequest};
use crate::error::Error;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::table::NO_FLUSH_BIT;
use crate::fuse::reply::Answer;
use crate::fuse::writes::OpenFileFlags;
use crate::fuse::writes::state::WriteEvent;
use crate::fuse::writes::ticket::RetriedCallKind;
use crate::os::calling_thread;
use crate::store::NodeId;

impl FileOpener {
    /// Answers an OPEN of `id` with the error `e`, unless fanotify makes the open for a virus scanner.
    pub(crate) fn refuse_open_unless_virus_scanner(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        e: Error,
        reply: ReplyOpen,
    ) {
        let reply = OpenReply::Open(reply);
        if who.tid == 0 || matches!(who.call, RetriedCallKind::Open(flags) if flags.truncates()) {
            return reply.answer(Err(e));
        }
        let opener = Arc::clone(self);
        self.shared.workers.run_job_blocked_on_another_request(move || {
            match calling_thread::is_in_read_syscall(who.tid) {
                true => opener.open_for_virus_scanner(who, id, reply),
                false => reply.answer(Err(e)),
            }
        });
    }

    /// Gives a virus scanner the content of an inode that is already open. For any other inode, the handle's reads fail.
    fn open_for_virus_scanner(self: &Arc<Self>, who: Caller, id: NodeId, reply: OpenReply) {
        self.retrier.end_retry(who);
        let opened = self.publisher.count_inode_open(id, None).and_then(|open| {
            if let Some(writing) = open.staged_write() {
                self.has_scanner.store(true, Ordering::Relaxed);
                writing.apply_event(WriteEvent::Scanned);
                self.store.survivors.mark_staged_open_for_reading(
                    writing.node,
                    &writing.integrity,
                    writing.file.file_without_waiting(),
                );
            }
            let op = OpenRequest { who, flags: OpenFileFlags(libc::O_RDONLY), reply: &reply };
            self.add_read_or_edit_handle(op, open, HandleAccess::Read)
        });
        match (opened, reply) {
            (Err(_), OpenReply::Open(reply)) => {
                // Handles are numbered from 1, so number 0 names no handle.
                let unused = FileHandle(
                    self.shared.inodes.daemon_sequence_number().tag_inode_or_handle_number(NO_FLUSH_BIT),
                );
                reply.opened(unused, FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH);
            }
            (opened, reply) => reply.answer(opened),
        }
    }
}
