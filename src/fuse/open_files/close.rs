//! FLUSH and RELEASE: the closes of a descriptor.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{FileHandle, ReplyEmpty};

use super::pending_write::PendingWrite;
use super::table::Handle;
use crate::config::Durability;
use crate::error::{Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::kernel_cache::Stale;
use crate::fuse::reply::{answer_empty, errno};
use crate::fuse::writes::state::{Action, Event};
use crate::os;

impl Fs {
    /// FLUSH: one close(2) of a descriptor.
    pub(in crate::fuse) fn flush(self: &Arc<Self>, who: Caller, fh: FileHandle, reply: ReplyEmpty) {
        let Some(handle) = self.opens.handle(fh.0) else {
            // What was written for an earlier daemon was not published, and its writer must know.
            return match self.opens.missing(fh.0) {
                e if e.kind() == Kind::Stale => reply.error(errno(&e)),
                _ => reply.ok(),
            };
        };
        if let Err(e) = handle.admitted() {
            // Its lock may be held through a publication that is about to fail as well.
            let fs = Arc::clone(self);
            self.workers.run(move || {
                if let Some(writing) = &handle.writing {
                    fs.discard(writing);
                }
                reply.error(errno(&e));
            });
            return;
        }
        if let Some(id) = handle.edited()
            && let Err(e) = self.store.closes_edit(id, &handle.file)
        {
            log::info!("what was written in place is not kept: {e}");
            return reply.error(errno(&e));
        }
        let fsyncs = self.store.settings().durability == Durability::Fsync;
        let Some(writing) = handle.writing.clone() else {
            if handle.edits.is_some() && fsyncs {
                self.workers.run(move || answer_empty(reply, os::sync_file(&*handle.file)));
            } else {
                reply.ok();
            }
            return;
        };
        let (value, attr) = (Arc::clone(&writing), writing.attr());
        let change = Change {
            waits: true,
            place: FirstTry::beside_if(
                self.publishes_slowly(&writing, || attr) || self.workers.crowd().meets_others(who.tid, None),
            ),
            reply,
            run: move |fs: &Arc<Fs>, _: &ReplyEmpty, []: [&[u8]; 0]| fs.flush_writing(&writing, who, &attr),
            answer: move |fs: &Arc<Fs>, reply: ReplyEmpty, done: Result<Stale>| match done {
                Ok(stale) => fs.cache.after_forgetting(stale, Box::new(move || reply.ok())),
                Err(e) => {
                    log::info!("a value was not published: {e}");
                    fs.fail(&value, &e);
                    reply.error(errno(&e));
                }
            },
        };
        self.change(Vec::new(), [], change);
    }

    /// RELEASE: the last close of an open file.
    pub(in crate::fuse) fn release_file(self: &Arc<Self>, fh: FileHandle, reply: ReplyEmpty) {
        stall!("close.last");
        let fs = Arc::clone(self);
        self.release_handle(fh.0, move |stale| {
            fs.cache.after_forgetting(stale, Box::new(move || reply.ok()))
        });
    }

    /// Ends a handle, and then tells `done` which entry the kernel must forget.
    pub(super) fn release_handle(self: &Arc<Self>, number: u64, done: impl FnOnce(Stale) + Send + 'static) {
        let Some(handle) = self.opens.take_handle(number) else { return done(None) };
        let (action, slowly) = match &handle.writing {
            Some(writing) => {
                let staged = writing.is_staged().then(|| writing.attr());
                let action = writing.release(staged.as_ref());
                let attr = || staged.unwrap_or_else(|| writing.attr());
                (
                    action,
                    action == Action::Publish
                        || action != Action::Nothing && self.publishes_slowly(writing, attr),
                )
            }
            None => {
                let size_bytes = || os::stat(&*handle.file).map_or(0, |a| a.size_bytes);
                let fsyncs = self.store.settings().durability == Durability::Fsync;
                (Action::Nothing, handle.edits.is_some() && (fsyncs || self.is_summed_slowly(size_bytes())))
            }
        };
        if action == Action::Nothing && handle.edits.is_none() {
            self.leave(&handle.open);
            return done(None);
        }
        let fs = Arc::clone(self);
        let finish = move || fs.workers.pace().of(|| done(fs.finish(&handle, action)));
        if slowly || !self.workers.is_quick() { self.workers.run(finish) } else { finish() }
    }

    /// The work of a RELEASE that ends a write or an edit in place.
    fn finish(&self, handle: &Handle, mut action: Action) -> Stale {
        let mut stale = None;
        if let Some(writing) = &handle.writing {
            let is_void =
                if action == Action::Publish { self.replaces_nothing(handle, writing) } else { Ok(false) };
            if handle.replaces() {
                // Before the inode loses its key, or the next open by path would be taken for a reopen of it.
                self.leave(&handle.open);
            }
            if matches!(is_void, Ok(true)) {
                // Dropped here so that it does not count as abandoned.
                writing.staged.lock().discard();
                action = Action::Discard;
            }
            stale = self.end_write(writing, is_void.map(|_| action));
        }
        if let Some(node) = handle.edits {
            if let Err(e) = self.store.end_edit(node, &handle.file)
                && handle.admitted().is_ok()
            {
                log::warn!("a value that was edited in place could not be settled: {e}");
            }
            handle.open.edits.fetch_sub(1, Ordering::Release);
        }
        if !handle.replaces() {
            self.leave(&handle.open);
        }
        stale
    }

    /// Nobody can be told of an error any more, so it is logged.
    fn end_write(&self, writing: &Arc<PendingWrite>, action: Result<Action>) -> Stale {
        let ended = action.and_then(|action| {
            if action == Action::Discard {
                self.discard(writing);
            }
            // Of a value that is no longer staged this only ends the writing.
            self.publish(writing, false)
        });
        if let Err(e) = &ended {
            self.discard(writing);
            let level = if e.kind() == Kind::Stale { log::Level::Debug } else { log::Level::Warn };
            log::log!(level, "a value was not published at its last close: {e}");
        }
        writing.step(Event::Closed);
        ended.unwrap_or_default()
    }
}
