//! The ioctl that links a batch of O_TMPFILE files, in order.
//!
//! The kernel checks no permission for it. So each file is linked only in the directory of its TMPFILE, for which the kernel has
//! checked the permission, and only for the process that made it.

use std::sync::Arc;

use fuser::{FileHandle, INodeNo, ReplyIoctl};

use super::DirectoryEditor;
use crate::at_once::require_waiting_allowed;
use crate::control::link_ioctl::{LinkBatch, TmpfileLink};
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::reply::{Answer, errno};
use crate::fuse::scheduler::schedule::SchedulingPlan;
use crate::fuse::writes::{EntryName, rules};
use crate::os::Pace;
use crate::os::kernel::longest_fuse_name;
use crate::os::process::Process;
use crate::store::NodeId;
use crate::sync::Mutex;
use crate::workers::SLOW_STORE_CHANGE_THRESHOLD;
use crate::workers::pool::PoolJobKind;

/// One call of `FENCEFS_IOC_LINK`, which gives names to many O_TMPFILE files.
struct BatchLinkIoctlCall {
    who: Caller,
    process: Process,
    /// The file on whose descriptor the ioctl was called.
    through: Arc<PendingWrite>,
    dir: NodeId,
    batch: LinkBatch,
    longest_name: usize,
    /// The errno of each link that was tried, or 0. A call that had to wait for a removal continues after these.
    errors: Mutex<Vec<i32>>,
}

fn not_callers_tmpfile_error() -> Error {
    Error::new(Kind::NotPermitted, "it is no unnamed file that this process has made in this directory")
}

impl DirectoryEditor {
    /// Serves `FENCEFS_IOC_LINK` on the open file `fh`, which links a batch of O_TMPFILE files.
    pub(crate) fn link_batch(
        self: &Arc<Self>,
        who: Caller,
        fh: FileHandle,
        argument: &[u8],
        reply: ReplyIoctl,
    ) {
        let call = match self.parse_batch_link_call(who, fh, argument) {
            Ok(call) => Arc::new(call),
            Err(e) => return reply.answer(Err(e)),
        };
        let own = Arc::clone(&call);
        let run = move |editor: &Arc<Self>, _: &_| {
            require_waiting_allowed().and_then(|()| editor.link_remaining_files(&own))
        };
        let plan = SchedulingPlan { work: PoolJobKind::Change, waits: true, ..SchedulingPlan::READ };
        self.scheduler.schedule(self, plan, reply, run, move |editor, reply: ReplyIoctl, done| {
            let mut errors = call.errors.lock();
            let links = &call.batch.links;
            errors.resize(links.len(), done.map_or_else(|e| e.errno(), |()| 0));
            // Invalidate a name after EEXIST too: the caller looks it up next, and the kernel may have cached a miss.
            let has_value = |name| {
                editor.store.child(call.dir, name).is_some_and(|id| !editor.store.node(id).is_directory)
            };
            let names = links.iter().zip(errors.iter());
            let names = names
                .filter(|(link, error)| **error == 0 || **error == libc::EEXIST && has_value(&link.name));
            let names = names.map(|(link, _)| EntryName::new(call.dir, &*link.name)).collect();
            let answer = call.batch.encode_reply(&errors);
            editor.shared.cache.reply_after_invalidations(
                &call.through.tenant_epoch,
                names,
                Box::new(move || reply.answer(Ok(answer))),
            );
        });
    }

    fn parse_batch_link_call(
        &self,
        who: Caller,
        fh: FileHandle,
        argument: &[u8],
    ) -> Result<BatchLinkIoctlCall> {
        let through = self.shared.opens.require_handle(fh)?.open.writing.clone();
        let origin = through.as_ref().and_then(|writing| writing.state(|write| write.origin));
        let not_unnamed = || Error::new(Kind::Io(libc::ENOTTY), "the file is not from O_TMPFILE");
        let (through, origin) = through.zip(origin).ok_or_else(not_unnamed)?;
        let batch = LinkBatch::parse(argument)?;
        let process = self.shared.opens.processes.verified_process(who);
        let longest_name = longest_fuse_name();
        Ok(BatchLinkIoctlCall {
            who,
            process,
            through,
            dir: origin.dir,
            batch,
            longest_name,
            errors: Mutex::default(),
        })
    }

    /// Links the files that have no result yet. Fails only if the request must run again, after a removal or a lost race.
    fn link_remaining_files(self: &Arc<Self>, call: &Arc<BatchLinkIoctlCall>) -> Result<()> {
        let done = call.errors.lock().len();
        let pace = Pace::new(SLOW_STORE_CHANGE_THRESHOLD);
        let mut has_prepared = false;
        for (place, link) in call.batch.links.iter().enumerate().skip(done) {
            if !pace.is_quick() && !std::mem::replace(&mut has_prepared, true) {
                self.prepare_links_in_background(call, place + 1);
            }
            let error = match pace.of(|| self.link_one(call, link)) {
                Err(e) if e.kind() == Kind::Busy || e.can_retry_request_unchanged() => return Err(e),
                Err(e) => errno(&e).code(),
                Ok(()) => 0,
            };
            call.errors.lock().push(error);
        }
        Ok(())
    }

    /// Has other threads prepare the links from `first` on, so that their waits for the disk overlap.
    fn prepare_links_in_background(self: &Arc<Self>, call: &Arc<BatchLinkIoctlCall>, first: usize) {
        for place in first..call.batch.links.len() {
            let editor = Arc::clone(self);
            let call = Arc::downgrade(call);
            // Ignore errors of the preparation: the link itself will run into them again, and report them.
            self.shared.workers.run(move || {
                drop(call.upgrade().map(|call| editor.prepare_link(&call, &call.batch.links[place])))
            });
        }
    }

    fn prepare_link(&self, call: &BatchLinkIoctlCall, link: &TmpfileLink) -> Result<()> {
        let writing = self.file_to_link(call, link)?;
        writing.wait_for_acknowledged_writes();
        // If the staged value is locked, another thread has begun to link it, so there is nothing left to prepare.
        let Some(mut staged) = writing.staged.try_lock() else { return Ok(()) };
        self.store.writer.prepare_to_link_tmpfile(&mut staged, call.dir, &link.name)
    }

    fn link_one(&self, call: &BatchLinkIoctlCall, link: &TmpfileLink) -> Result<()> {
        let writing = self.file_to_link(call, link)?;
        self.link_unnamed(call.who, &writing, &EntryName::new(call.dir, &*link.name))
    }

    /// The O_TMPFILE file that one link of the batch names, if the caller may give it that name.
    fn file_to_link(
        &self,
        call: &BatchLinkIoctlCall,
        TmpfileLink { inode, name }: &TmpfileLink,
    ) -> Result<Arc<PendingWrite>> {
        let writing = self
            .tmpfile_write_awaiting_link(self.shared.inodes.node(INodeNo(*inode))?)
            .ok_or_else(not_callers_tmpfile_error)?;
        let origin = call.through.state(|write| write.origin);
        if !writing.state(|write| rules::may_link_tmpfile_by_ioctl(write, origin, call.process)) {
            return Err(not_callers_tmpfile_error());
        }
        self.store.tree.require_epoch(&writing.tenant_epoch, call.batch.epoch)?;
        if matches!(&**name, b"" | b"." | b"..") || name.contains(&b'/') {
            return Err(Error::new(Kind::Invalid, "that is not the name of a file"));
        }
        if name.len() > call.longest_name {
            return Err(Error::new(Kind::NameTooLong, "the kernel passes on no name of that length"));
        }
        self.shared.inodes.refuse_reserved_name(call.dir, name)?;
        Ok(writing)
    }
}
