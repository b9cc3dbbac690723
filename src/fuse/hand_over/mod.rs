//! `HandOver` lets go of a connection that another daemon is to take over, so that no request is lost between
//! them.
//! It opens and closes the gate, and owns no other state.
//! It may call the rooms `EventLoops`, `RecordLender` and `VirtualFiles`.
//!
//! First the *gate* is closed (`takeover/gate.rs`): new opens are held until each file that only this daemon can serve is
//! closed or overdue (`drain.rs`). Then the event loops' descriptor is replaced by a socket, from which each loop reads a
//! message that makes it *rest* (stop reading). A loop that is blocked in the kernel is woken by a statx first. A thread
//! forwards late replies from the socket to the kernel. At last the kernel is told to resend all unanswered requests, for
//! the next daemon. Before Linux 6.9 it cannot, so the held opens get ESTALE and their retries reach that daemon.
//!
//! INVARIANT: no step waits for anything that may depend on a request which is held at the gate, or left unread.

mod drain;

use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::net::sockopt::set_socket_send_buffer_size_force;

use crate::channels::threads::LEAVE;
use crate::error::{Error, Kind, Result};
use crate::fuse::event_loops::EventLoops;
use crate::fuse::hand_over::drain::{Drain, OpenFiles, OpenId, Turn};
use crate::fuse::inodes::Inodes;
use crate::fuse::inodes::incarnation::REST;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::kernel_cache::unused::drop_unused_entries;
use crate::fuse::loads::RecordLender;
use crate::fuse::open_files::retried_lookups::Retries;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::takeover::gate::{Gate, Waiter};
use crate::fuse::takeover::held::HeldRequests;
use crate::fuse::virtual_files::VirtualFiles;
use crate::os::device::{Number, duplicate};
use crate::os::kernel::{self, Feature};
use crate::os::mounts::number_of;
use crate::os::notify;
use crate::store::disk::Disk;
use crate::store::disk::horizon::Horizon;
use crate::store::recovery::Recovery;
use crate::sync::spawn;
use crate::workers::Workers;

/// How long a daemon serves at least before it lets go.
const LEAST_SERVICE: Duration = Duration::from_millis(500);
/// How long to wait for each open file that the next daemon cannot serve.
const DRAIN_WAIT: Duration = Duration::from_secs(10);
/// `DRAIN_WAIT` for an interim daemon. It is shorter, since no stored key can be read until that daemon has left.
const INTERIM_DRAIN_WAIT: Duration = Duration::from_secs(1);
/// How often the awaited files are checked while the gate is open. The gate stays open at least this long.
const OPEN_POLL: Duration = Duration::from_millis(50);
/// How often the awaited files are checked while the gate is closed.
const CLOSED_POLL: Duration = Duration::from_millis(1);
/// How long invalidations get once the event loops rest. One that takes longer may need a lock that is held for an unread
/// request, and the next daemon has the kernel forget every entry anyway.
const INVALIDATION_WAIT: Duration = Duration::from_millis(50);
/// How long to wait for running jobs to finish, and for the event loops to rest.
const SETTLE_WAIT: Duration = Duration::from_secs(5);
/// How long the hand-over waits for the kernel to drop its unused entries.
const DROP_WAIT: Duration = Duration::from_secs(20);
/// An upper bound on the size of a FUSE reply.
const MOST_ANSWER_BYTES: usize = (1 << 20) + 4096;
/// The message that ends the thread which forwards answers. No answer looks like it.
const END_OF_FORWARDING: &[u8] = b"end";

/// Returns `LEAST_SERVICE`. A test can skip this wait, if it makes sure itself that its clients have retried.
fn least_service() -> Duration {
    fail::fail_point!("release.at_once", |_| Duration::ZERO);
    LEAST_SERVICE
}

/// After this many requests the kernel's cache may be large. A smaller cache is dropped in a fraction of a second.
fn many_requests() -> u64 {
    fail::fail_point!("release.large_cache", |_| 0);
    100_000
}

/// Everything that a daemon needs to let go of its connection in a hand-over.
#[derive(Clone)]
pub(super) struct ReleasePlan {
    hand_over: Weak<HandOver>,
    /// The descriptor that the event loops read from.
    read: Number,
    kernel: Arc<OwnedFd>,
    loops: usize,
    begun: Instant,
}

impl ReleasePlan {
    pub(super) fn new(hand_over: &Arc<HandOver>, session: &impl AsFd, loops: usize) -> Result<Self> {
        Ok(ReleasePlan {
            hand_over: Arc::downgrade(hand_over),
            read: Number::of(session.as_fd()),
            kernel: Arc::new(duplicate(session)?),
            loops,
            begun: Instant::now(),
        })
    }

    /// Lets go of the connection. Afterwards no event loop reads from the kernel, finished requests are answered, and the
    /// others go to the next daemon. After an error, this daemon goes on serving.
    pub(super) fn let_go(&self, mountpoint: &Path, connection: u32) -> Result<()> {
        let Some(hand_over) = self.hand_over.upgrade() else { return Ok(()) };
        // The kernel retries a call only once, so let the calls that got ESTALE in the last hand-over finish first.
        std::thread::sleep(least_service().saturating_sub(self.begun.elapsed()));
        // A statx on this descriptor later wakes the blocked loops. It must be opened while they still answer.
        let root = rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .map_err(|e| Error::os(format!("cannot open {}", mountpoint.display()), e))?;
        if number_of(&root) != Ok(connection) {
            let sentence = format!("another mount covers {}; unmount that one first", mountpoint.display());
            return Err(Error::new(Kind::Busy, sentence));
        }
        let root = Arc::new(root);
        self.empty_large_cache(&hand_over, mountpoint, connection);
        hand_over.recovery.prepare_hand_over();
        let drain_wait =
            if hand_over.disk.opening_store().is_some() { INTERIM_DRAIN_WAIT } else { DRAIN_WAIT };
        hand_over.cache.pause_catching_up(true);
        let drained = self.drain(&hand_over, &root, Drain::begin(drain_wait, Instant::now()));
        hand_over.cache.pause_catching_up(false);
        drained?;
        log_abandoned_files(&hand_over.opens.needing_the_daemon(), drain_wait);
        hand_over.recovery.note_hand_over();
        hand_over.inodes.end_journal(hand_over.opens.nodes());
        self.expire_cache_and_resend()
    }

    /// Closes the gate in turns, until the event loops rest for good. After an error the gate is open.
    fn drain(&self, hand_over: &Arc<HandOver>, root: &Arc<OwnedFd>, mut drain: Drain) -> Result<()> {
        loop {
            hand_over.gate.close();
            let done = self.take_turn(hand_over, root, &mut drain);
            if matches!(done, Ok(true)) {
                return Ok(());
            }
            let left = hand_over.awaited_files(&mut drain);
            hand_over.gate.open();
            done?;
            hand_over.wait_with_gate_open(left, &mut drain);
            // Sync now, while the gate is open. Otherwise calls would wait while the daemon's stop syncs these writes.
            if let Err(e) = hand_over.horizon.sync_names() {
                log::info!("cannot prepare the hand-over: {e}");
            }
        }
    }

    /// Returns whether the event loops have come to rest for good within one turn.
    fn take_turn(&self, hand_over: &Arc<HandOver>, root: &Arc<OwnedFd>, drain: &mut Drain) -> Result<bool> {
        let turn = drain.next_turn(Instant::now());
        while hand_over.wait_for_files(turn, drain) {
            // The pool may be opening files that have passed the gate.
            hand_over.workers.settle_pool(SETTLE_WAIT);
            if hand_over.awaited_files(drain).is_empty() && self.divert_loops(hand_over, root, drain)? {
                return Ok(true);
            }
            if Instant::now() >= turn.until {
                break;
            }
        }
        Ok(false)
    }

    /// Drops the kernel's unused entries while this daemon still serves. Otherwise the first call in each tenant would
    /// wait for that after the hand-over, for seconds in a large cache.
    fn empty_large_cache(&self, hand_over: &HandOver, mountpoint: &Path, connection: u32) {
        if hand_over.workers.requests() < many_requests() {
            return;
        }
        if let Err(e) = drop_unused_entries(self.kernel.as_fd(), mountpoint, connection, DROP_WAIT) {
            log::warn!("{e}; the first calls after the hand-over may be slow");
        }
        // The pool may still be handling the FORGETs of the dropped entries.
        hand_over.workers.settle_pool(SETTLE_WAIT);
    }

    /// Makes all event loops rest, and forwards their last replies. Returns `false`, with the loops back at work, if they
    /// do not all come to rest or if a file was opened at the last moment.
    fn divert_loops(
        &self,
        hand_over: &Arc<HandOver>,
        root: &Arc<OwnedFd>,
        drain: &mut Drain,
    ) -> Result<bool> {
        let failed = |e| Error::os("cannot create the socket for the hand-over", e);
        let (loops, answers) = UnixDatagram::pair().map_err(failed)?;
        // READ replies pass through this socket, and exceed the system's default limit for its buffer.
        set_socket_send_buffer_size_force(&loops, MOST_ANSWER_BYTES).map_err(|e| failed(e.into()))?;
        let kernel = Arc::clone(&self.kernel);
        let told_to_rest = answers.try_clone().map_err(failed)?;
        let forwarder = std::thread::Builder::new().name("fencefs-forward".into());
        let forwarder = forwarder.spawn(move || forward_answers(&answers, &kernel)).map_err(failed)?;
        let mut reads = hand_over.event_loops.added();
        let all = self.loops + reads.len();
        reads.push(self.read);
        reads.iter().try_for_each(|read| read.becomes(loops.as_fd()))?;
        let _all_read = Arc::clone(hand_over.workers.standby()).recall_all();
        let rest = (0..all).try_for_each(|_| {
            told_to_rest.send(&message_to_rest()).map(drop).map_err(failed)?;
            let root = Arc::clone(root);
            // This statx wakes a loop that is blocked in the kernel. If none reads it, it goes to the next daemon.
            spawn(LEAVE, move || {
                if let Err(e) = rustix::fs::statx(&*root, "", FORCE_GETATTR, StatxFlags::TYPE) {
                    log::debug!("the request that wakes an event loop for the hand-over failed: {e}");
                }
            })
        });
        let rests = rest.is_ok() && hand_over.gate.wait_for_rest(all, SETTLE_WAIT);
        // The close of an awaited file may need a request that no loop reads now, so it is not waited for.
        let may_stay = rests && hand_over.awaited_files(drain).is_empty();
        if may_stay {
            hand_over.workers.settle(SETTLE_WAIT);
        }
        let stays = may_stay && hand_over.awaited_files(drain).is_empty();
        if stays {
            hand_over.pass_requests_on();
        } else {
            reads.iter().try_for_each(|read| read.becomes(self.kernel.as_fd()))?;
            hand_over.gate.wake();
        }
        // An answer that is on its way into the socket must still be forwarded.
        hand_over.workers.settle(SETTLE_WAIT);
        if !hand_over.cache.is_settled_within(INVALIDATION_WAIT) {
            log::debug!("the hand-over does not wait for an invalidation that is slow");
        }
        loops.send(END_OF_FORWARDING).map_err(failed)?;
        if forwarder.join().is_err() {
            log::error!(
                "the thread that forwards replies during a hand-over panicked; please report this bug"
            );
        }
        rest.map(|()| stays)
    }

    /// Has the kernel expire all cached entries and resend all unanswered requests, as far as it supports that.
    fn expire_cache_and_resend(&self) -> Result<()> {
        if !kernel::lacks(Feature::Epoch) {
            notify::raise_epoch(self.kernel.as_fd())?;
        }
        if kernel::lacks(Feature::Resend) { Ok(()) } else { notify::resend(self.kernel.as_fd()) }
    }
}

const FORCE_GETATTR: AtFlags = AtFlags::EMPTY_PATH.union(AtFlags::STATX_FORCE_SYNC);

/// Logs the open files that the hand-over gave up on. Their programs learn of it only at their next call, if they check.
fn log_abandoned_files(open: &[String], wait: Duration) {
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

/// A fake FORGET of the inode [`REST`], which needs no reply. It sets only the header's length, opcode and inode.
fn message_to_rest() -> [u8; 48] {
    let mut message = [0; 48];
    message[..4].copy_from_slice(&48_u32.to_ne_bytes());
    message[4..8].copy_from_slice(&2_u32.to_ne_bytes());
    message[16..24].copy_from_slice(&REST.to_ne_bytes());
    message
}

/// Forwards replies from the socket to the kernel, each as one message, until [`END_OF_FORWARDING`] arrives.
fn forward_answers(answers: &UnixDatagram, kernel: &OwnedFd) {
    let mut buffer = vec![0; MOST_ANSWER_BYTES];
    while let Ok(length) = answers.recv(&mut buffer)
        && buffer[..length] != *END_OF_FORWARDING
    {
        if let Err(e) = rustix::io::write(kernel, &buffer[..length]) {
            log::debug!("the kernel no longer waits for a forwarded reply: {e}");
        }
    }
}

/// Waits for the open files, and passes the waiting requests on.
pub(super) struct HandOver {
    event_loops: Arc<EventLoops>,
    lender: Arc<RecordLender>,
    virtual_files: Arc<VirtualFiles>,
    held: Arc<HeldRequests>,
    retries: Arc<Retries>,
    gate: Arc<Gate>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    recovery: Arc<Recovery>,
    disk: Arc<Disk>,
    horizon: Arc<Horizon>,
}

tables!(HandOver {
    held
} except {
    event_loops, lender, virtual_files, retries, gate, opens, workers, cache, inodes, recovery, disk, horizon
});

impl HandOver {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the room uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        gate: &Arc<Gate>,
        retries: &Arc<Retries>,
        held: &Arc<HeldRequests>,
        virtual_files: &Arc<VirtualFiles>,
        lender: &Arc<RecordLender>,
        event_loops: &Arc<EventLoops>,
    ) -> Arc<Self> {
        Arc::new(HandOver {
            event_loops: Arc::clone(event_loops),
            lender: Arc::clone(lender),
            virtual_files: Arc::clone(virtual_files),
            held: Arc::clone(held),
            retries: Arc::clone(retries),
            gate: Arc::clone(gate),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            recovery: Arc::clone(store.recovery()),
            disk: Arc::clone(store.disk()),
            horizon: Arc::clone(store.horizon()),
        })
    }

    /// The open files that no other daemon can serve, and whose deadline has not passed: files that are being written,
    /// files without passthrough, and the files in `.fencefs`.
    fn awaited_files(&self, drain: &mut Drain) -> OpenFiles {
        let mut open = OpenFiles::new();
        open.extend(self.opens.served_by_daemon().into_iter().map(|(fh, tid)| (OpenId::Value(fh), tid)));
        open.extend(self.virtual_files.openers().into_iter().map(|(fh, tid)| (OpenId::Virtual(fh), tid)));
        open.extend(self.lender.is_binding().then_some((OpenId::Channels, 0)));
        drain.awaited(open, Instant::now())
    }

    /// Waits with the gate closed until no file is awaited. Returns `false` if the turn ends first.
    fn wait_for_files(&self, turn: Turn, drain: &mut Drain) -> bool {
        loop {
            let awaited = self.awaited_files(drain);
            let now = Instant::now();
            if awaited.is_empty() || now >= turn.until {
                return awaited.is_empty();
            }
            if now < turn.admits_until {
                self.admit_needed_opens(&awaited);
            }
            std::thread::sleep(CLOSED_POLL);
        }
    }

    /// Serves the held opens that may keep an awaited file from being closed: those of the thread that opened the file, and
    /// CREATEs, which hold a directory's lock, while a close waits for an invalidation.
    fn admit_needed_opens(&self, awaited: &OpenFiles) {
        let threads: HashSet<u32> = awaited.values().copied().filter(|tid| *tid != 0).collect();
        let needs_locks = self.cache.has_awaited_invalidations();
        self.gate.admit(|tid, waiter| threads.contains(&tid) || needs_locks && waiter == Waiter::Create);
    }

    /// Waits with the gate open until none of `files` is awaited, or the last turn is due.
    fn wait_with_gate_open(&self, mut files: OpenFiles, drain: &mut Drain) {
        loop {
            std::thread::sleep(OPEN_POLL);
            let awaited = self.awaited_files(drain);
            files.retain(|id, _| awaited.contains_key(id));
            if files.is_empty() || drain.is_last_turn_due(Instant::now()) {
                return;
            }
        }
    }

    /// Leaves the requests that wait for something, and have done nothing yet, to the next daemon.
    fn pass_requests_on(&self) {
        self.workers.fences().abandon(SETTLE_WAIT);
        self.virtual_files.abandon(SETTLE_WAIT);
        self.workers.settle(SETTLE_WAIT);
        self.held.pass_on();
        for (tid, flags) in self.retries.opens_being_retried() {
            self.inodes.note_refused_open(tid, flags.0);
        }
        self.gate.pass_on(&self.inodes, !kernel::lacks(Feature::Resend));
    }
}
