//! `FileCloser` decides what a close does with a written file. It owns no state.
//!
//! The kernel sends FLUSH for each close(2), and RELEASE after the last one.

use std::sync::Arc;

use fuser::{FileHandle, ReplyEmpty};

use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::inodes::unfinished::UnfinishedPutState;
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::{Handle, NO_FLUSH_BIT};
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::reply::{Answer, errno};
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::{Scheduled, SchedulingPlan};
use crate::fuse::shared::Shared;
use crate::fuse::writes::state::{FlushFacts, SizeAndMtimeSample, WriteAction, WriteEvent, WriteState};
use crate::os::{self, Attr};
use crate::store::NodeId;
use crate::store::Store;
use crate::store::SyncScope;
use crate::store::Writer;
use crate::workers::pool::PoolJobKind;

/// Serves FLUSH and RELEASE for the files of values.
pub(super) struct FileCloser {
    scheduler: Arc<RequestScheduler>,
    publisher: Arc<ValuePublisher>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

/// What the work of a FLUSH leaves to its answer.
#[derive(Default)]
struct FlushOutcome {
    /// The entry that the kernel must forget first.
    stale: StaleEntry,
    is_prepared: bool,
}

impl Scheduled for FileCloser {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl FileCloser {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        publisher: &Arc<ValuePublisher>,
        scheduler: &Arc<RequestScheduler>,
    ) -> Arc<Self> {
        Arc::new(FileCloser {
            scheduler: Arc::clone(scheduler),
            publisher: Arc::clone(publisher),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    /// Serves FLUSH, which the kernel sends for each close(2) of a descriptor.
    pub(super) fn flush(self: &Arc<Self>, who: Caller, fh: FileHandle, reply: ReplyEmpty) {
        if fh.0 & NO_FLUSH_BIT != 0 {
            return reply.ok();
        }
        let handle = match self.shared.opens.require_handle(fh) {
            Ok(handle) => handle,
            // A file that was opened under an earlier daemon was never published, and its writer must learn that.
            Err(e) => return reply.answer(if e.kind() == Kind::Stale { Err(e) } else { Ok(()) }),
        };
        if let Err(e) = handle.check_not_cancelled_by_removal() {
            // Discard on the pool, since a publication that is about to fail as well may hold the value's lock.
            let closer = Arc::clone(self);
            return self.shared.workers.run_job_of_kind(PoolJobKind::Free, move || {
                handle.writing.iter().for_each(|writing| closer.publisher.discard(writing));
                reply.error(errno(&e));
            });
        }
        if let Some(Err(e)) = handle.node_edited_in_place().map(|id| {
            self.store.editor.enforce_limits_at_edit_close(id, handle.file.file_after_write_blocking())
        }) {
            log::info!("an edit in place failed at its close: {e}");
            self.publisher.note_temp_file_edited_in_place(
                handle.open.node,
                UnfinishedPutState::after_writer_lost_its_file,
            );
            return reply.error(errno(&e));
        }
        match handle.writing.clone() {
            Some(writing) => self.flush_new_value(who, &handle, writing, reply),
            None => self.flush_edit(handle, reply),
        }
    }

    fn flush_edit(&self, handle: Arc<Handle>, reply: ReplyEmpty) {
        if !handle.edits.is_some_and(|id| self.syncs_at_close(id)) && !self.may_lose_overwrite(&handle) {
            return reply.ok();
        }
        let attributes = Arc::clone(&self.store.attributes);
        self.shared.workers.run(move || {
            let file = handle.file.file_after_write_blocking();
            reply.answer(attributes.sync_value(handle.open.node, file, SyncScope::All))
        });
    }

    fn flush_new_value(
        self: &Arc<Self>,
        who: Caller,
        handle: &Handle,
        writing: Arc<PendingWrite>,
        reply: ReplyEmpty,
    ) {
        let value = Arc::clone(&writing);
        let attr = writing.attr();
        let after = self.scheduler.other_closing_writes_of_key(who, &writing);
        let frees_room = writing.integrity.has_failed() && !self.store.disk.has_ample_free_space();
        let is_slow = frees_room || self.may_close_slowly(handle, Some(attr));
        let run = move |closer: &Arc<Self>, _: &_| {
            let refusal = closer.error_for_close_of_inherited_fd(who, &writing, &attr);
            let flushed = closer.serve_flush_of_written_file(who, &writing, &attr);
            if frees_room {
                writing.staged.lock().truncate_if_failed_for_space();
            }
            Ok((flushed?, refusal))
        };
        let answer = move |closer: &Arc<Self>,
                           reply: ReplyEmpty,
                           done: Result<(FlushOutcome, Option<Error>)>| match done {
            Ok((_, Some(refusal))) if value.is_staged() => reply.error(errno(&refusal)),
            Ok((FlushOutcome { stale, is_prepared }, _)) => {
                closer.publisher.note_temp_file_closed(&value);
                let later = Arc::clone(closer);
                let tenant_epoch = Arc::clone(&value.tenant_epoch);
                let succeed = move || match is_prepared {
                    true => value.answer_close(who.tid, || reply.ok()),
                    false => reply.ok(),
                };
                let answer = move || {
                    later.shared.cache.reply_after_invalidations(&tenant_epoch, Vec::new(), Box::new(succeed))
                };
                closer.shared.cache.run_after_entry_invalidated(stale, answer);
            }
            Err(e) => {
                log::info!("a value was not published: {e}");
                closer.publisher.discard_with_error(&value, &e);
                reply.error(errno(&e));
            }
        };
        let work = if frees_room { PoolJobKind::Free } else { PoolJobKind::Change };
        self.scheduler.schedule(
            self,
            SchedulingPlan { after, work, ..SchedulingPlan::for_change(is_slow) },
            reply,
            run,
            answer,
        );
    }

    /// The error for a closer that has only inherited the descriptor, if the staged value cannot be published as it is.
    /// Such a close publishes nothing, but in `cat big > key` under dash it is the only close whose result is checked.
    fn error_for_close_of_inherited_fd(
        &self,
        who: Caller,
        writing: &PendingWrite,
        attr: &Attr,
    ) -> Option<Error> {
        let process = self.shared.opens.processes.verified_process(who);
        if writing
            .state(|w| w.is_opener(process) || w.is_closed_awaiting_rename() || !w.is_staged_under_name())
        {
            return None;
        }
        if attr.size_bytes == 0 || writing.integrity.has_failed() {
            return writing.integrity.require_no_data_lost().err();
        }
        let at = writing.target_name();
        self.store.writer.error_if_value_cannot_fit(
            &writing.tenant_epoch,
            writing.node,
            attr,
            self.store.child(at.dir, &at.name),
        )
    }

    /// Does the work of a FLUSH for a written value. `attr` has the file's attributes from when the request arrived.
    fn serve_flush_of_written_file(
        self: &Arc<Self>,
        who: Caller,
        writing: &Arc<PendingWrite>,
        attr: &Attr,
    ) -> Result<FlushOutcome> {
        if writing.state(WriteState::is_staged_under_name)
            && writing.apply_event(WriteEvent::Flushed(self.gather_flush_facts(who, writing, attr)))
                == WriteAction::Prepare
        {
            return Ok(FlushOutcome { stale: self.publisher.prepare(writing, attr)?, is_prepared: true });
        }
        if writing.is_staged() {
            return Ok(FlushOutcome::default());
        }
        writing.integrity.require_no_data_lost()?;
        // Writes since the publication changed the value in place. The close must make them durable too.
        if self.syncs_at_close(writing.node) {
            self.store.attributes.sync_value(
                writing.node,
                writing.file.file_after_write_blocking(),
                SyncScope::All,
            )?;
        }
        // If an fsync published the value, it may not have waited for the kernel to forget the old entry.
        let stale = Some(writing.target_name())
            .filter(|at| self.shared.cache.is_entry_invalidation_queued(at.dir, &at.name));
        Ok(FlushOutcome { stale, is_prepared: false })
    }

    fn gather_flush_facts(&self, who: Caller, writing: &PendingWrite, attr: &Attr) -> FlushFacts {
        let process = self.shared.opens.processes.verified_process(who);
        let closer = self.shared.opens.processes.closing_process_state(who);
        if attr.size_bytes == 0 && writing.state(|w| w.flushes == 0 && w.is_opener(process)) {
            // An io_uring may still hold the file.
            writing.watch_opener_exit(process);
        }
        let failure = closer.failure();
        let is_fork = failure.is_some() && closer.is_exiting_fork(process);
        let has_failed_call = writing.integrity.has_failed_or_was_refused_space();
        let content = SizeAndMtimeSample::from(attr);
        FlushFacts { process, failure, is_fork, content, has_failed_call }
    }

    /// Whether a close must make the file's content survive a power loss.
    fn syncs_at_close(&self, id: NodeId) -> bool {
        self.publisher.has_fsync_durability() || self.store.node(id).must_last()
    }

    /// Whether a failing drive could bring back content that this handle has written over.
    fn may_lose_overwrite(&self, handle: &Handle) -> bool {
        let Some(before) = handle.mtime_before_overwrite else { return false };
        let mtime = || handle.file.file_after_write_blocking().metadata()?.modified();
        self.store.editor.must_sync_overwrite(handle.open.node) && mtime().is_ok_and(|now| now != before)
    }

    /// Whether a close may take long, so that it must run on the pool. `attr` is that of the handle's file, if known.
    fn may_close_slowly(&self, handle: &Handle, attr: Option<Attr>) -> bool {
        let attr = || {
            attr.unwrap_or_else(|| os::stat(&**handle.file.file_after_write_blocking()).unwrap_or_default())
        };
        let checksum = handle.writing.as_ref().and_then(|writing| writing.checksum.as_ref());
        let is_read_back =
            |bytes| bytes > limits::SUMMED_INLINE_BYTES && checksum.is_none_or(|c| c.sum(bytes).is_none());
        let publishes_slowly = |writing: &PendingWrite| {
            let unreserved_bytes = || writing.closed_at().is_none().then(|| attr().allocated_bytes());
            writing.state(|write| write.is_synced)
                || self.store.writer.may_publish_slowly(writing.begun, unreserved_bytes())
        };
        self.syncs_at_close(handle.open.node)
            || self.store.reader.keeps_checksums() && is_read_back(attr().size_bytes)
            || handle.writing.as_ref().is_some_and(|writing| writing.is_staged() && publishes_slowly(writing))
    }

    /// Serves RELEASE, which follows the last close of an open file.
    pub(super) fn release_file(self: &Arc<Self>, fh: FileHandle, reply: ReplyEmpty) {
        stall!("close.last");
        let closer = Arc::clone(self);
        self.release_handle(fh.0, move |stale| {
            closer.shared.cache.run_after_entry_invalidated(stale, move || reply.ok())
        });
    }

    /// Closes a handle, and then calls `done` with the directory entry that the kernel must forget, if any.
    pub(super) fn release_handle(
        self: &Arc<Self>,
        number: u64,
        done: impl FnOnce(StaleEntry) + Send + 'static,
    ) {
        let Some(handle) = self.shared.opens.take_handle(number) else { return done(None) };
        // Stat the file only if it is staged and does not await a rename. Only then does its content affect the close.
        let is_undecided = |write: &WriteState| write.is_staged() && !write.is_closed_awaiting_rename();
        let undecided = handle.writing.as_ref().filter(|writing| writing.state(is_undecided));
        let attr = undecided.map(|writing| writing.attr());
        let release =
            |writing: &Arc<PendingWrite>| writing.release(attr.as_ref(), handle.open.has_other_opens());
        let action = handle.writing.as_ref().map_or(WriteAction::Nothing, release);
        if let Some(writing) = handle.writing.clone().filter(|_| action == WriteAction::Keep) {
            self.publisher.keep_handle_until_publication(&writing, handle);
            return done(None);
        }
        if let Some(writing) = handle.writing.clone().filter(|_| action == WriteAction::PublishOpen) {
            let publisher = Arc::clone(&self.publisher);
            return self.shared.workers.run_job_of_kind(PoolJobKind::Change, move || {
                publisher.publish_logging_errors(&writing);
                publisher.end_inode_open(&handle.open);
                done(None)
            });
        }
        if action == WriteAction::Nothing && handle.edits.is_none() {
            self.publisher.end_inode_open(&handle.open);
            return done(None);
        }
        let is_slow = self.may_close_slowly(&handle, attr);
        // A prepared value has its room, which other closes may be waiting to evict. So it must not queue behind them.
        let is_prepared =
            handle.writing.as_ref().is_some_and(|writing| writing.state(WriteState::is_prepared));
        let needs_room = action == WriteAction::Publish && !is_prepared;
        let work = if needs_room { PoolJobKind::Change } else { PoolJobKind::Free };
        if let Some(writing) = handle
            .writing
            .clone()
            .filter(|_| action == WriteAction::Publish && !handle.is_overwriting_through_old_inode())
        {
            let value = Arc::clone(&writing);
            let run = move |closer: &Arc<Self>, _: &_| closer.publisher.publish(&value, Writer::Closed);
            let plan = SchedulingPlan { waits: false, work, ..SchedulingPlan::for_change(is_slow) };
            return self.scheduler.schedule(self, plan, handle, run, move |closer, handle, published| {
                done(closer.publisher.clean_up_after_last_close(&writing, Some(&handle.open), published))
            });
        }
        // From here on the RELEASE cannot be retried, so it moves to a worker thread if it might block.
        let is_slow = is_slow || action == WriteAction::Publish || !self.store.disk.has_ample_free_space();
        let closer = Arc::clone(self);
        let finish = move || {
            closer
                .shared
                .workers
                .disk_wait_history()
                .of(|| done(closer.publisher.finish_write_at_release(&handle, action)))
        };
        if is_slow || !self.shared.workers.may_event_loop_modify_store() {
            self.shared.workers.run_job_of_kind(work, finish)
        } else {
            finish()
        }
    }
}
