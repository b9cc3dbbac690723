//! How a request is run: on the event loop or beside it, after the closes that it depends on, and again while a fence refuses it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Fs;
use super::open_files::pending_write::PendingWrite;
use super::threads::parked::Waited;
use crate::at_once::{at_once, briefly};
use crate::error::{Kind, Result};

/// Where a request is tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstTry {
    /// In the event loop, unless it needs blocking work or other changes are slow.
    Here,
    /// In the event loop if all that it reads is in memory, else beside it. It changes nothing before it has read that.
    AtOnce,
    /// Beside the event loop: it takes its time.
    Beside,
}

impl FirstTry {
    /// Beside the event loop only where that is said.
    pub(super) fn beside_if(takes_its_time: bool) -> FirstTry {
        if takes_its_time { FirstTry::Beside } else { FirstTry::Here }
    }
}

/// A request that may meet a closed fence: how it is tried, and how it is answered.
pub(super) struct Change<R, Run, Answer> {
    /// Whether it waits for a fence. Nothing that holds the lock of the root directory in the kernel may.
    pub(super) waits: bool,
    /// Where it runs first.
    pub(super) place: FirstTry,
    pub(super) reply: R,
    /// Tries it, with its names: whatever it borrows, so that a first attempt copies nothing.
    pub(super) run: Run,
    pub(super) answer: Answer,
}

/// How often a request that loses races is tried: a tenth of a second in all.
const MOST_TRIES: u32 = 128;
/// After these tries the request pauses, since the winner's thread may have no processor.
const QUICK_TRIES: u32 = 8;
const PAUSE: Duration = Duration::from_micros(10);

/// Repeats an attempt while it loses a race. Not for the event loop.
pub(super) fn repeat<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for tries in 1..MOST_TRIES {
        match attempt() {
            Err(e) if e.is_repeatable() => std::thread::sleep(PAUSE * tries.saturating_sub(QUICK_TRIES)),
            done => return done,
        }
    }
    attempt()
}

impl Fs {
    /// Tries a request once the last closes that are on their way are over, again whenever a fence has opened while it is refused
    /// with [`Kind::Busy`], a last time when `--fence-wait` is over, and answers it.
    pub(super) fn change<const N: usize, R, T, Run, Answer>(
        self: &Arc<Self>,
        closing: Vec<Arc<PendingWrite>>,
        names: [&[u8]; N],
        change: Change<R, Run, Answer>,
    ) where
        R: Send + 'static,
        Run: Fn(&Arc<Fs>, &R, [&[u8]; N]) -> Result<T> + Send + 'static,
        Answer: FnOnce(&Arc<Fs>, R, Result<T>) + Send + 'static,
    {
        if !closing.is_empty() {
            let names = names.map(Box::<[u8]>::from);
            let then =
                move |fs: &Arc<Fs>| fs.change(Vec::new(), names.each_ref().map(|name| &**name), change);
            return self.once_closed(closing, then);
        }
        let Change { waits, place, reply, run, answer } = change;
        // Replacing or deleting an attached value syncs its bucket.
        let may_sync = self.always_syncs() || self.store.settings().attach.is_some();
        let place = if place == FirstTry::Here { FirstTry::beside_if(may_sync) } else { place };
        let seen = self.workers.fences().changes();
        let done = match place {
            FirstTry::AtOnce => Some(at_once(|| run(self, &reply, names))),
            FirstTry::Here if self.workers.is_quick() => {
                Some(self.workers.pace().of(|| briefly(|| run(self, &reply, names))))
            }
            FirstTry::Here | FirstTry::Beside => None,
        };
        let is_slow = place == FirstTry::Beside || place == FirstTry::Here && done.is_some();
        let beside = match done {
            None => true,
            Some(Err(e)) if e.kind() == Kind::WouldWait || e.is_repeatable() => true,
            Some(Err(e)) if waits && e.kind() == Kind::Busy => false,
            Some(done) => return answer(self, reply, done),
        };
        let deadline = Instant::now() + if waits { self.settings.fence_wait } else { Duration::ZERO };
        let names = names.map(Box::<[u8]>::from);
        let mut unanswered = Some((reply, answer));
        let fs = Arc::clone(self);
        let mut attempt: Waited = Box::new(move |last| {
            let Some((reply, answer)) = unanswered.take() else { return true };
            match repeat(|| run(&fs, &reply, names.each_ref().map(|name| &**name))) {
                Err(e) if !last && e.kind() == Kind::Busy => unanswered = Some((reply, answer)),
                done => answer(&fs, reply, done),
            }
            unanswered.is_none()
        });
        if beside {
            let (fs, slow) = (Arc::clone(self), is_slow.then(|| self.workers.begin_slow_change()));
            self.workers.run(move || {
                let _slow = slow;
                let seen = fs.workers.fences().changes();
                let is_done = match place {
                    FirstTry::Here => fs.workers.pace().of(|| attempt(!waits)),
                    FirstTry::AtOnce | FirstTry::Beside => attempt(!waits),
                };
                if !is_done {
                    fs.workers.fences().park(seen, deadline, attempt);
                }
            });
        } else {
            self.workers.fences().park(seen, deadline, attempt);
        }
    }
}
