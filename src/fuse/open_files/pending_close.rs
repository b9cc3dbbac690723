//! Values whose last close is on its way, and directories in which keys are being created.
//!
//! The kernel tells of the last close after close(2) has returned. A value that no earlier close has published (one that is empty, or that
//! a child of its opener wrote) is published then: whoever names the key in between waits for that. A key that is being created
//! is no entry yet, and keeps its directory all the same: a close must have somewhere to put what was written.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::pending_write::PendingWrite;
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::threads::proc_task::{self, EVENT_LOOPS};
use crate::store::NodeId;

/// How long the last close that may be on its way is waited for before anybody asks who could be at it; then twice as long, and so on.
const CLOSE_WAIT: Duration = Duration::from_millis(1);
/// How long it is waited for in all, where somebody is at it, or may be.
const CLOSE_WAIT_MOST: Duration = Duration::from_secs(1);

fn only_closing(mut writes: Vec<Arc<PendingWrite>>) -> Vec<Arc<PendingWrite>> {
    writes.retain(|writing| writing.may_be_closing());
    writes
}

impl Fs {
    /// The writes for a node's key whose last close may be on its way.
    pub(in crate::fuse) fn closing_of(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        only_closing(self.written_for(id))
    }

    /// Values whose last close may be on its way, and that would keep what stands under a name from being removed or replaced.
    pub(in crate::fuse) fn closing_below(&self, dir: NodeId, name: &[u8]) -> Vec<Arc<PendingWrite>> {
        if !self.opens.has_staged() {
            return Vec::new();
        }
        let mut closing = self.closing_at(dir, name);
        let below = self.store.child(dir, name).filter(|id| self.store.is_directory(*id));
        closing.extend(below.into_iter().flat_map(|id| self.closing_in(id)));
        closing
    }

    /// The writes in a directory whose last close may be on its way.
    pub(in crate::fuse) fn closing_in(&self, dir: NodeId) -> Vec<Arc<PendingWrite>> {
        only_closing(self.opens.writes_in(dir))
    }

    /// The writes under a name whose last close may be on its way.
    pub(in crate::fuse) fn closing_at(&self, dir: NodeId, name: &[u8]) -> Vec<Arc<PendingWrite>> {
        only_closing(self.opens.writes_at(dir, name))
    }

    /// Runs something at once, or, while the last close of one of these is on its way, when that is settled.
    pub(in crate::fuse) fn once_closed(
        self: &Arc<Self>,
        closing: Vec<Arc<PendingWrite>>,
        then: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) {
        if closing.is_empty() {
            return then(self);
        }
        let fs = Arc::clone(self);
        self.workers.run_waiting(move || {
            fs.wait_for_close(&closing);
            let then = {
                let fs = Arc::clone(&fs);
                move || then(&fs)
            };
            fs.workers.run(then);
        });
    }

    /// Tries a request about an inode, which may lose its key to a close that it waits for.
    pub(in crate::fuse) fn change_node<const N: usize, R, T, Run, Answer>(
        self: &Arc<Self>,
        (who, id): (Caller, NodeId),
        names: [&[u8]; N],
        change: Change<R, Run, Answer>,
    ) where
        R: Send + 'static,
        Run: Fn(&Arc<Fs>, &R, [&[u8]; N]) -> Result<T> + Send + 'static,
        Answer: FnOnce(&Arc<Fs>, R, Result<T>) + Send + 'static,
    {
        let Change { waits, place, reply, run, answer } = change;
        let place = if place == FirstTry::Here { FirstTry::beside_if(self.store.is_cold(id)) } else { place };
        let run = move |fs: &Arc<Fs>, reply: &R, names: [&[u8]; N]| match run(fs, reply, names) {
            // It lost its key in between, and somebody has it open, or it is what this thread has found: then that file is changed.
            Err(e)
                if fs.has_lost_key(id, &e)
                    && (fs.opens.node(id).is_some() || fs.found(who, id).is_some()) =>
            {
                run(fs, reply, names)
            }
            done => done,
        };
        let answer = move |fs: &Arc<Fs>, reply, done: Result<T>| {
            answer(fs, reply, done.map_err(|e| fs.overtaken(who, id, e)));
        };
        self.change(self.closing_of(id), names, Change { waits, place, reply, run, answer });
    }

    /// Who asks may have seen close(2) return: then the kernel has sent the last close before the question, and an event loop
    /// has it in hand. So nothing is on its way once no loop has anything in hand.
    fn wait_for_close(self: &Arc<Self>, closing: &[Arc<PendingWrite>]) {
        for writing in closing.iter().filter(|writing| writing.is_orphaned_journal()) {
            match self.publish(writing, true) {
                Ok(stale) => self.cache.after_forgetting(stale, Box::new(|| ())),
                Err(e) => log::info!("what a killed process left was not published: {e}"),
            }
        }
        let deadline = Instant::now() + CLOSE_WAIT_MOST;
        let closes: Vec<u32> = closing.iter().map(|writing| writing.state(|write| write.flushes)).collect();
        let (mut busy, mut wait) = (None, CLOSE_WAIT);
        while !self.opens.wait_for(closing, wait) && Instant::now() < deadline {
            wait *= 2;
            let busy = busy.get_or_insert_with(|| proc_task::named(EVENT_LOOPS));
            busy.retain(|event_loop| !event_loop.awaits_request());
            if busy.is_empty() && !closing.iter().any(|writing| writing.is_closing()) {
                for (writing, closes) in closing.iter().zip(closes) {
                    writing.note_still_open(closes);
                }
                return;
            }
        }
    }

    /// Who removes a directory that it has listed means all that is in it, as `rm -rf` does: what the listing did not show it goes along.
    pub(in crate::fuse) fn discard_hidden(&self, who: Caller, dir: Option<NodeId>) {
        let Some(dir) = dir else { return };
        let created = self.opens.writes_in(dir);
        let is_empty = || self.store.list(dir, 0, 1).is_ok_and(|listing| listing.is_empty());
        let is_hidden = |writing: &Arc<PendingWrite>| {
            let process = self.opens.processes.of(who);
            writing.state(|write| process.is_among(&write.hidden_from))
        };
        if created.iter().all(is_hidden) && is_empty() {
            created.iter().for_each(|writing| self.discard(writing));
        }
    }

    /// Refuses to take away a directory in which a key is being created.
    pub(in crate::fuse) fn refuse_unfinished(&self, dir: Option<NodeId>) -> Result<()> {
        // Also what replaces a key that is gone.
        let creating = dir.map(|dir| self.opens.writes_in(dir)).unwrap_or_default();
        // What was published is an entry, or was one, though its close may not have ended yet.
        if creating.iter().any(|writing| self.store.is_pending(writing.node)) {
            return Err(Error::new(Kind::NotEmpty, "a key is being created in the directory"));
        }
        Ok(())
    }
}
