//! How a daemon lets go of a connection that another one is to take over: no request is lost between them.
//!
//! First the *gate* is closed: new opens are taken and not answered, until nobody has a file open that only this daemon can
//! serve. Then the event loops are led away from the kernel: their descriptor becomes a socket, from which each gets one
//! message that has it *rest*; a loop that already waits in the kernel takes a request of ours before. What they had taken
//! is answered through the socket, from which a thread forwards it. At the end the kernel is told to ask again whatever has no answer, and
//! keeps it for the next daemon. Before Linux 6.9 it cannot: the held opens then get ESTALE, and their retries reach the next daemon.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use fuser::Errno;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::net::sockopt::set_socket_send_buffer_size_force;

use super::sweep;
use crate::channels::threads::LEAVE;
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::REST;
use crate::fuse::writes::ticket::Call;
use crate::os::device::{Number, duplicate};
use crate::os::kernel::{self, Feature};
use crate::os::mounts::number_of;
use crate::os::notify;
use crate::sync::spawn;

/// How long a daemon serves at least before it lets go.
const LEAST_SERVICE: Duration = Duration::from_millis(500);
/// How long to wait altogether for programs that have a file open which the next daemon cannot serve.
const DRAIN_WAIT: Duration = Duration::from_secs(10);
/// The same for the stand-in of a store that is being opened, since every hit waits for its end.
const INTERIM_DRAIN_WAIT: Duration = Duration::from_secs(1);
/// How long the gate stays closed for them at a time: one of them may need to open another file first.
const GATE_WAIT: Duration = Duration::from_millis(250);
const GATE_OPEN: Duration = Duration::from_millis(50);
const DRAIN_POLL: Duration = Duration::from_millis(1);
/// How long what is under way may take.
const SETTLE_WAIT: Duration = Duration::from_secs(5);
/// How long the hand-over waits for the kernel to drop its unused entries.
const DROP_WAIT: Duration = Duration::from_secs(20);
/// More than any answer.
const MOST_ANSWER_BYTES: usize = (1 << 20) + 4096;
/// The message that ends the thread which forwards answers. No answer looks like it.
const END: &[u8] = b"end";

/// An open that waits at the gate.
struct HeldOpen {
    who: Caller,
    /// Serves it if called with `true`, and refuses it otherwise.
    finish: Box<dyn FnOnce(bool) + Send>,
}

/// Whether opens are answered, and how many event loops rest.
#[derive(Default)]
pub(in crate::fuse) struct Gate {
    closed: AtomicBool,
    /// Opens that wait, while it is closed.
    held: Mutex<Option<Vec<HeldOpen>>>,
    resting: Mutex<Resting>,
    changed: Condvar,
}

#[derive(Default)]
struct Resting {
    loops: usize,
    /// How often the loops were sent back to work.
    woken: u64,
}

impl Gate {
    pub(in crate::fuse) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Lets a request that opens something through, or holds it. `fail` answers the request with an error.
    pub(in crate::fuse) fn pass<R: Send + 'static>(
        &self,
        who: Caller,
        reply: R,
        fail: fn(R, Errno),
        open: impl FnOnce(R) + Send + 'static,
    ) {
        if self.is_closed()
            && let Some(held) = &mut *self.held.lock()
        {
            let finish =
                Box::new(move |is_served| if is_served { open(reply) } else { fail(reply, Errno::ESTALE) });
            return held.push(HeldOpen { who, finish });
        }
        open(reply);
    }

    fn close(&self) {
        self.held.lock().get_or_insert_default();
        self.closed.store(true, Ordering::Release);
    }

    /// What was held is done after all.
    fn open(&self) {
        self.closed.store(false, Ordering::Release);
        for open in self.held.lock().take().into_iter().flatten() {
            (open.finish)(true);
        }
    }

    /// Sends what was held into the kernel's retry. No loop may read from the kernel any more.
    fn refuse(&self, fs: &Fs) {
        for HeldOpen { who, finish } in self.held.lock().replace(Vec::new()).into_iter().flatten() {
            if let Call::Open(flags) = who.call {
                fs.inodes.note_refused_open(who.tid, flags.0);
            }
            finish(false);
        }
    }

    /// What was held is the next daemon's: it has no answer, not even an error, as dropping it would give.
    fn abandon(&self) {
        std::mem::forget(self.held.lock().replace(Vec::new()));
    }

    /// For an event loop: rests until it is sent back to work, or the process ends.
    pub(in crate::fuse) fn rest(&self) {
        let mut resting = self.resting.lock();
        let before = resting.woken;
        resting.loops += 1;
        self.changed.notify_all();
        self.changed.wait_while(&mut resting, |resting| resting.woken == before);
    }

    fn wait_for_rest(&self, loops: usize) -> bool {
        let mut resting = self.resting.lock();
        !self.changed.wait_while_for(&mut resting, |r| r.loops < loops, SETTLE_WAIT).timed_out()
    }

    fn wake(&self) {
        let mut resting = self.resting.lock();
        resting.loops = 0;
        resting.woken += 1;
        self.changed.notify_all();
    }
}

/// A test that makes sure itself that its clients have come back can do without this wait.
fn least_service() -> Duration {
    fail::fail_point!("release.at_once", |_| Duration::ZERO);
    LEAST_SERVICE
}

/// The number of requests that can have left a large cache. The kernel drops that of fewer in a fraction of a second.
fn many_requests() -> u64 {
    fail::fail_point!("release.large_cache", |_| 0);
    100_000
}

/// What is needed to let go.
#[derive(Clone)]
pub(in crate::fuse) struct ReleasePlan {
    fs: Weak<Fs>,
    /// What the event loops read from.
    read: Number,
    kernel: Arc<OwnedFd>,
    loops: usize,
    begun: Instant,
}

impl ReleasePlan {
    pub(in crate::fuse) fn new(fs: &Arc<Fs>, session: &impl AsFd, loops: usize) -> Result<Self> {
        Ok(ReleasePlan {
            fs: Arc::downgrade(fs),
            read: Number::of(session.as_fd()),
            kernel: Arc::new(duplicate(session)?),
            loops,
            begun: Instant::now(),
        })
    }

    /// When this returns no event loop reads from the kernel any more, all that was done is answered, and all that was not
    /// is asked again. An error: the mount goes on as before.
    pub(in crate::fuse) fn let_go(&self, mountpoint: &Path, connection: u32) -> Result<()> {
        let Some(fs) = self.fs.upgrade() else { return Ok(()) };
        // Who was sent back to look its path up again comes back, and is sent back once only.
        std::thread::sleep(least_service().saturating_sub(self.begun.elapsed()));
        // Through this the loops are led away. It is opened while they still answer.
        let root = rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .map_err(|e| Error::os(format!("cannot open {}", mountpoint.display()), e))?;
        if number_of(&root) != Ok(connection) {
            let sentence = format!("another mount covers {}; unmount that one first", mountpoint.display());
            return Err(Error::new(Kind::Busy, sentence));
        }
        let root = Arc::new(root);
        self.empty_large_cache(&fs, mountpoint, connection);
        fs.store.prepare_hand_over();
        let drain_wait = if fs.store.opening_store().is_some() { INTERIM_DRAIN_WAIT } else { DRAIN_WAIT };
        let deadline = Instant::now() + drain_wait;
        loop {
            fs.gate.close();
            let is_last = Instant::now() >= deadline;
            let done =
                if self.drained(&fs) || is_last { self.divert_loops(&fs, &root, is_last) } else { Ok(false) };
            if matches!(done, Ok(true)) {
                if is_last {
                    tell_given_up(&fs.opens.needing_the_daemon(), drain_wait);
                }
                fs.gate.abandon();
                fs.store.note_hand_over();
                fs.inodes.end_journal(fs.opens.nodes());
                return self.ask_again();
            }
            fs.gate.open();
            done?;
            std::thread::sleep(GATE_OPEN);
        }
    }

    /// Drops the kernel's unused entries while this daemon still serves. Otherwise the first call in each tenant would
    /// wait for that after the hand-over, for seconds in a large cache.
    fn empty_large_cache(&self, fs: &Fs, mountpoint: &Path, connection: u32) {
        if fs.workers.requests() < many_requests() {
            return;
        }
        if let Err(e) = sweep::drop_unused_entries(self.kernel.as_fd(), mountpoint, connection, DROP_WAIT) {
            log::warn!("{e}; the first calls after the hand-over may be slow");
        }
        // The pool may still be releasing those nodes.
        fs.workers.settle_pool(SETTLE_WAIT);
    }

    /// Waits a little until nothing is open that only this daemon can serve.
    fn drained(&self, fs: &Fs) -> bool {
        let until = Instant::now() + GATE_WAIT;
        while fs.needs_this_daemon() {
            if Instant::now() >= until {
                return false;
            }
            std::thread::sleep(DRAIN_POLL);
        }
        fs.workers.settle_pool(SETTLE_WAIT);
        true
    }

    /// Has all loops rest and all answers given; whether it stays so. What was opened at the last moment is a reason to
    /// go back, unless there is no more time.
    fn divert_loops(&self, fs: &Arc<Fs>, root: &Arc<OwnedFd>, is_last: bool) -> Result<bool> {
        let failed = |e| Error::os("cannot create the socket for the hand-over", e);
        let (loops, answers) = UnixDatagram::pair().map_err(failed)?;
        // More than anybody is allowed by default, for reads that are answered through it.
        set_socket_send_buffer_size_force(&loops, MOST_ANSWER_BYTES).map_err(|e| failed(e.into()))?;
        let kernel = Arc::clone(&self.kernel);
        let told_to_rest = answers.try_clone().map_err(failed)?;
        let forwarder = std::thread::Builder::new().name("fencefs-forward".into());
        let forwarder = forwarder.spawn(move || forward_answers(&answers, &kernel)).map_err(failed)?;
        let mut reads = fs.added_loops.lock().clone();
        let all = self.loops + reads.len();
        reads.push(self.read);
        reads.iter().try_for_each(|read| read.becomes(loops.as_fd()))?;
        let _all_read = Arc::clone(fs.workers.standby()).recall_all();
        let rest = (0..all).try_for_each(|_| {
            told_to_rest.send(&message_to_rest()).map(drop).map_err(failed)?;
            let root = Arc::clone(root);
            // One that nobody takes any more is the next daemon's, and ends with this process.
            spawn(LEAVE, move || {
                if let Err(e) = rustix::fs::statx(&*root, "", ASKING, StatxFlags::TYPE) {
                    log::debug!("the request that wakes an event loop for the hand-over failed: {e}");
                }
            })
        });
        let rests = rest.is_ok() && fs.gate.wait_for_rest(all);
        fs.settle(SETTLE_WAIT);
        let stays = rests && (is_last || !fs.needs_this_daemon());
        if stays {
            // They wait for something, and have done nothing yet.
            fs.workers.fences().abandon(SETTLE_WAIT);
            fs.streams.abandon(SETTLE_WAIT);
            fs.settle(SETTLE_WAIT);
            fs.held.pass_on();
            if kernel::lacks(Feature::Resend) {
                fs.gate.refuse(fs);
            }
        } else {
            reads.iter().try_for_each(|read| read.becomes(self.kernel.as_fd()))?;
            fs.gate.wake();
        }
        loops.send(END).map_err(failed)?;
        if forwarder.join().is_err() {
            log::error!(
                "the thread that forwards replies during a hand-over panicked; please report this bug"
            );
        }
        rest.map(|()| stays)
    }

    /// Has the kernel look up again what it remembers, and ask again for whatever was taken and not answered, as far as it can.
    fn ask_again(&self) -> Result<()> {
        if !kernel::lacks(Feature::Epoch) {
            notify::raise_epoch(self.kernel.as_fd())?;
        }
        if kernel::lacks(Feature::Resend) { Ok(()) } else { notify::resend(self.kernel.as_fd()) }
    }
}

const ASKING: AtFlags = AtFlags::EMPTY_PATH.union(AtFlags::STATX_FORCE_SYNC);

/// Says whose work is lost: programs learn it at their next call alone, and some do not look.
fn tell_given_up(open: &[String], wait: Duration) {
    const NAMED: usize = 8;
    if open.is_empty() {
        return;
    }
    let more = if open.len() > NAMED { format!("; and {} more", open.len() - NAMED) } else { String::new() };
    log::warn!(
        "the hand-over waited {wait:?} for these files to be closed, and goes ahead; their programs get ESTALE, and values \
         that they had not finished are dropped: {}{more}",
        open[..open.len().min(NAMED)].join("; ")
    );
}

/// A FORGET, which has no answer: length, operation, number, inode, user, group, process, padding; references.
fn message_to_rest() -> [u8; 48] {
    let mut message = [0; 48];
    message[..4].copy_from_slice(&48_u32.to_ne_bytes());
    message[4..8].copy_from_slice(&2_u32.to_ne_bytes());
    message[16..24].copy_from_slice(&REST.to_ne_bytes());
    message
}

/// Hands answers on to the kernel, each as one message, until it is told to end.
fn forward_answers(answers: &UnixDatagram, kernel: &OwnedFd) {
    let mut buffer = vec![0; MOST_ANSWER_BYTES];
    while let Ok(length) = answers.recv(&mut buffer)
        && buffer[..length] != *END
    {
        if let Err(e) = rustix::io::write(kernel, &buffer[..length]) {
            log::debug!("the kernel no longer waits for a forwarded reply: {e}");
        }
    }
}

impl Fs {
    /// Whether anything is open that no other daemon can serve: what is written, what the daemon copies, control files.
    fn needs_this_daemon(&self) -> bool {
        self.opens.need_the_daemon() || self.streams.are_open() || self.channels.is_binding()
    }

    /// Waits until what was begun is done and answered.
    fn settle(&self, wait: Duration) {
        self.workers.settle(wait);
        self.cache.settle(wait);
    }
}
