//! `HandOver` lets go of a connection that another daemon is to take over, so that no request is lost between them. It
//! blocks and allows new opens, and owns no other state.
//!
//! First the *gate* is closed (`takeover/gate.rs`): new opens are held until each file that only this daemon can serve is
//! closed or overdue (`drain.rs`). Then the event loops' descriptor is replaced by a socket, from which each loop reads a
//! message that makes it pause. A loop that is blocked in the kernel is woken by a statx first. A thread forwards late
//! replies from the socket to the kernel. At last the kernel is told to resend all unanswered requests, for the next
//! daemon. Before Linux 6.9 it cannot, so the held opens get ESTALE and their retries reach that daemon.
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

use crate::channels::threads::HAND_OVER_WAKER_THREAD;
use crate::error::{Error, Kind, Result};
use crate::fuse::event_loops::EventLoops;
use crate::fuse::hand_over::drain::{
    DrainDeadlines, NonTransferableOpenId, OpenBlockingPeriod, OpenerThreadByFile,
};
use crate::fuse::inodes::incarnation::FAKE_INODE_THAT_PAUSES_EVENT_LOOP;
use crate::fuse::kernel_cache::unused::drop_unused_entries;
use crate::fuse::lender::Lender;
use crate::fuse::shared::Shared;
use crate::fuse::takeover::gate::HeldRequestKind;
use crate::fuse::virtual_files::VirtualFiles;
use crate::os::device::{Number, duplicate};
use crate::os::kernel::{self, FuseKernelFeature};
use crate::os::mounts::connection_number_of;
use crate::os::notify;
use crate::store::Store;
use crate::sync::spawn;

/// How long a daemon serves at least before it hands its connection to the next one.
const MIN_UPTIME_BEFORE_HAND_OVER: Duration = Duration::from_millis(500);
/// How long to wait for each open file that the next daemon cannot serve.
const OPEN_FILE_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon that serves only until the store is open waits for files to close. Short, as no key is readable yet.
const INTERIM_DAEMON_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a hand-over checks the awaited files while it allows opens. It allows them for at least this long.
const POLL_WHILE_OPENS_ALLOWED: Duration = Duration::from_millis(50);
/// How often a hand-over checks the awaited files while it blocks new opens.
const POLL_INTERVAL_WHILE_OPENS_BLOCKED: Duration = Duration::from_millis(1);
/// How long a hand-over waits for invalidations once the event loops have paused. A slower one may need a lock that is held
/// for an unread request, and the next daemon has the kernel forget every entry anyway.
const INVALIDATION_WAIT: Duration = Duration::from_millis(50);
/// How long a hand-over waits for running jobs to finish, and for the event loops to pause.
const JOBS_AND_LOOPS_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the hand-over waits for the kernel to drop its unused entries.
const DROP_UNUSED_ENTRIES_TIMEOUT: Duration = Duration::from_secs(20);
/// An upper bound on the size of a FUSE reply.
const MAX_FUSE_REPLY_BYTES: usize = (1 << 20) + 4096;
/// The message that stops the thread which forwards FUSE replies. It cannot be mistaken for a reply.
const STOP_FORWARDING_REPLIES_MESSAGE: &[u8] = b"end";

/// Returns `MIN_UPTIME_BEFORE_HAND_OVER`. A test can skip this wait, if it makes sure itself that its clients have retried.
fn min_uptime_before_hand_over() -> Duration {
    fail::fail_point!("release.at_once", |_| Duration::ZERO);
    MIN_UPTIME_BEFORE_HAND_OVER
}

/// After this many requests the kernel's cache may be large. A smaller cache is dropped in a fraction of a second.
fn requests_implying_large_kernel_cache() -> u64 {
    fail::fail_point!("release.large_cache", |_| 0);
    100_000
}

/// Everything that a daemon needs to let go of its connection in a hand-over.
#[derive(Clone)]
pub(super) struct ConnectionReleasePlan {
    hand_over: Weak<HandOver>,
    /// The descriptor that the event loops read from.
    read: Number,
    kernel: Arc<OwnedFd>,
    loops: usize,
    begun: Instant,
}

impl ConnectionReleasePlan {
    pub(super) fn new(hand_over: &Arc<HandOver>, session: &impl AsFd, loops: usize) -> Result<Self> {
        Ok(ConnectionReleasePlan {
            hand_over: Arc::downgrade(hand_over),
            read: Number::of(session.as_fd()),
            kernel: Arc::new(duplicate(session)?),
            loops,
            begun: Instant::now(),
        })
    }

    /// Lets go of the connection. Afterwards no event loop reads from the kernel, finished requests are answered, and the
    /// others go to the next daemon. After an error, this daemon goes on serving.
    pub(super) fn release_to_next_daemon(&self, mountpoint: &Path, connection: u32) -> Result<()> {
        let Some(hand_over) = self.hand_over.upgrade() else { return Ok(()) };
        // The kernel retries a call only once, so let the calls that got ESTALE in the last hand-over finish first.
        std::thread::sleep(min_uptime_before_hand_over().saturating_sub(self.begun.elapsed()));
        // A statx on this descriptor later wakes the blocked loops. It must be opened while they still answer.
        let root = rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .map_err(|e| Error::os(format!("cannot open {}", mountpoint.display()), e))?;
        if connection_number_of(&root) != Ok(connection) {
            let sentence = format!("another mount covers {}; unmount that one first", mountpoint.display());
            return Err(Error::new(Kind::Busy, sentence));
        }
        let root = Arc::new(root);
        self.drop_unused_entries_of_large_cache(&hand_over, mountpoint, connection);
        hand_over.store.recovery.save_state_ahead_of_stop();
        let drain_wait = if hand_over.store.disk.path_of_store_being_opened().is_some() {
            INTERIM_DAEMON_DRAIN_TIMEOUT
        } else {
            OPEN_FILE_DRAIN_TIMEOUT
        };
        hand_over.shared.cache.set_closes_skip_invalidation_backlog(true);
        let drained = self.drain_until_event_loops_park(
            &hand_over,
            &root,
            DrainDeadlines::begin(drain_wait, Instant::now()),
        );
        hand_over.shared.cache.set_closes_skip_invalidation_backlog(false);
        drained?;
        log_abandoned_files(&hand_over.shared.opens.describe_handles_needing_daemon(), drain_wait);
        hand_over.store.recovery.note_next_daemon_follows();
        hand_over.shared.inodes.end_journal(hand_over.shared.opens.open_node_ids());
        self.expire_cache_and_resend()
    }

    /// Blocks new opens in repeated periods until the event loops have paused for good. On an error, opens are unblocked.
    fn drain_until_event_loops_park(
        &self,
        hand_over: &Arc<HandOver>,
        root: &Arc<OwnedFd>,
        mut drain: DrainDeadlines,
    ) -> Result<()> {
        loop {
            hand_over.shared.gate.close();
            let done = self.block_opens_and_try_to_park_loops(hand_over, root, &mut drain);
            if matches!(done, Ok(true)) {
                return Ok(());
            }
            let left = hand_over.files_to_wait_for(&mut drain);
            hand_over.shared.gate.open();
            done?;
            hand_over.await_closes_without_blocking_opens(left, &mut drain);
            // Sync now, while opens are allowed. Otherwise calls would wait while the daemon's stop syncs these writes.
            if let Err(e) = hand_over.store.horizon.sync_filesystem_and_save_time() {
                log::info!("cannot prepare the hand-over: {e}");
            }
        }
    }

    /// Blocks new opens for one period. Returns whether the files were closed and the event loops paused within it.
    fn block_opens_and_try_to_park_loops(
        &self,
        hand_over: &Arc<HandOver>,
        root: &Arc<OwnedFd>,
        drain: &mut DrainDeadlines,
    ) -> Result<bool> {
        let period = drain.next_blocking_period(Instant::now());
        while hand_over.wait_for_files_with_opens_blocked(period, drain) {
            // The pool may still be opening files that were admitted before opens were blocked.
            hand_over.shared.workers.wait_for_main_pool_jobs(JOBS_AND_LOOPS_IDLE_TIMEOUT);
            if hand_over.files_to_wait_for(drain).is_empty()
                && self.park_loops_and_forward_replies(hand_over, root, drain)?
            {
                return Ok(true);
            }
            if Instant::now() >= period.until {
                break;
            }
        }
        Ok(false)
    }

    /// Drops the kernel's unused entries while this daemon still serves. Otherwise the first call in each tenant would
    /// wait for that after the hand-over, for seconds in a large cache.
    fn drop_unused_entries_of_large_cache(&self, hand_over: &HandOver, mountpoint: &Path, connection: u32) {
        if hand_over.shared.workers.request_count() < requests_implying_large_kernel_cache() {
            return;
        }
        if let Err(e) =
            drop_unused_entries(self.kernel.as_fd(), mountpoint, connection, DROP_UNUSED_ENTRIES_TIMEOUT)
        {
            log::warn!("{e}; the first calls after the hand-over may be slow");
        }
        // The pool may still be handling the FORGETs of the dropped entries.
        hand_over.shared.workers.wait_for_main_pool_jobs(JOBS_AND_LOOPS_IDLE_TIMEOUT);
    }

    /// Pauses all event loops, and forwards their last replies. Returns `false`, with the loops back at work, if they do
    /// not all pause or if a file was opened at the last moment.
    fn park_loops_and_forward_replies(
        &self,
        hand_over: &Arc<HandOver>,
        root: &Arc<OwnedFd>,
        drain: &mut DrainDeadlines,
    ) -> Result<bool> {
        let failed = |e| Error::os("cannot create the socket for the hand-over", e);
        let (loops, answers) = UnixDatagram::pair().map_err(failed)?;
        // READ replies pass through this socket, and exceed the system's default limit for its buffer.
        set_socket_send_buffer_size_force(&loops, MAX_FUSE_REPLY_BYTES).map_err(|e| failed(e.into()))?;
        let kernel = Arc::clone(&self.kernel);
        let told_to_rest = answers.try_clone().map_err(failed)?;
        let forwarder = std::thread::Builder::new().name("fencefs-forward".into());
        let forwarder =
            forwarder.spawn(move || forward_replies_to_kernel(&answers, &kernel)).map_err(failed)?;
        let mut reads = hand_over.event_loops.added_loop_descriptors();
        let all = self.loops + reads.len();
        reads.push(self.read);
        reads.iter().try_for_each(|read| read.becomes(loops.as_fd()))?;
        let _all_read = Arc::clone(hand_over.shared.workers.event_loop_standby()).keep_all_loops_awake();
        let rest = (0..all).try_for_each(|_| {
            told_to_rest.send(&fuse_forget_message_that_pauses_loop()).map(drop).map_err(failed)?;
            let root = Arc::clone(root);
            // This statx wakes a loop that is blocked in the kernel. If none reads it, it goes to the next daemon.
            spawn(HAND_OVER_WAKER_THREAD, move || {
                if let Err(e) = rustix::fs::statx(&*root, "", FORCE_GETATTR, StatxFlags::TYPE) {
                    log::debug!("the request that wakes an event loop for the hand-over failed: {e}");
                }
            })
        });
        let rests =
            rest.is_ok() && hand_over.shared.gate.wait_for_paused_loops(all, JOBS_AND_LOOPS_IDLE_TIMEOUT);
        // Do not wait for files that are still open: closing one may need a request, and the event loops are paused.
        let may_stay = rests && hand_over.files_to_wait_for(drain).is_empty();
        if may_stay {
            hand_over.shared.workers.wait_for_submitted_jobs(JOBS_AND_LOOPS_IDLE_TIMEOUT);
        }
        let stays = may_stay && hand_over.files_to_wait_for(drain).is_empty();
        if stays {
            hand_over.leave_held_requests_to_next_daemon();
        } else {
            reads.iter().try_for_each(|read| read.becomes(self.kernel.as_fd()))?;
            hand_over.shared.gate.resume_event_loops();
        }
        // An answer that is on its way into the socket must still be forwarded.
        hand_over.shared.workers.wait_for_submitted_jobs(JOBS_AND_LOOPS_IDLE_TIMEOUT);
        if !hand_over.shared.cache.wait_for_request_blocking_invalidations(INVALIDATION_WAIT) {
            log::debug!("the hand-over does not wait for an invalidation that is slow");
        }
        loops.send(STOP_FORWARDING_REPLIES_MESSAGE).map_err(failed)?;
        if forwarder.join().is_err() {
            log::error!(
                "the thread that forwards replies during a hand-over panicked; please report this bug"
            );
        }
        rest.map(|()| stays)
    }

    /// Has the kernel expire all cached entries and resend all unanswered requests, as far as it supports that.
    fn expire_cache_and_resend(&self) -> Result<()> {
        if !kernel::is_feature_missing(FuseKernelFeature::Epoch) {
            notify::increment_dentry_epoch(self.kernel.as_fd())?;
        }
        if kernel::is_feature_missing(FuseKernelFeature::Resend) {
            Ok(())
        } else {
            notify::resend(self.kernel.as_fd())
        }
    }
}

const FORCE_GETATTR: AtFlags = AtFlags::EMPTY_PATH.union(AtFlags::STATX_FORCE_SYNC);

/// Logs the open files that the hand-over gave up on. Their programs learn of it only at their next call, if they check.
fn log_abandoned_files(open: &[String], wait: Duration) {
    const MAX_FILES_NAMED_IN_LOG: usize = 8;
    if open.is_empty() {
        return;
    }
    let more = if open.len() > MAX_FILES_NAMED_IN_LOG {
        format!("; and {} more", open.len() - MAX_FILES_NAMED_IN_LOG)
    } else {
        String::new()
    };
    log::warn!(
        "the hand-over waited {wait:?} for these files to be closed, and goes ahead; their programs get ESTALE, and values \
         that they had not finished are dropped: {}{more}",
        open[..open.len().min(MAX_FILES_NAMED_IN_LOG)].join("; ")
    );
}

/// Builds a fake FORGET of [`FAKE_INODE_THAT_PAUSES_EVENT_LOOP`], which pauses the event loop that reads it and needs no reply.
fn fuse_forget_message_that_pauses_loop() -> [u8; 48] {
    let mut message = [0; 48];
    message[..4].copy_from_slice(&48_u32.to_ne_bytes());
    message[4..8].copy_from_slice(&2_u32.to_ne_bytes());
    message[16..24].copy_from_slice(&FAKE_INODE_THAT_PAUSES_EVENT_LOOP.to_ne_bytes());
    message
}

/// Forwards replies from the socket to the kernel, each as one message, until [`STOP_FORWARDING_REPLIES_MESSAGE`] arrives.
fn forward_replies_to_kernel(answers: &UnixDatagram, kernel: &OwnedFd) {
    let mut buffer = vec![0; MAX_FUSE_REPLY_BYTES];
    while let Ok(length) = answers.recv(&mut buffer)
        && buffer[..length] != *STOP_FORWARDING_REPLIES_MESSAGE
    {
        if let Err(e) = rustix::io::write(kernel, &buffer[..length]) {
            log::debug!("the kernel no longer waits for a forwarded reply: {e}");
        }
    }
}

/// Prepares the connection for the next daemon: waits for open files to be closed, and passes waiting requests on.
pub(super) struct HandOver {
    event_loops: Arc<EventLoops>,
    lender: Arc<Lender>,
    virtual_files: Arc<VirtualFiles>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl HandOver {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        virtual_files: &Arc<VirtualFiles>,
        lender: &Arc<Lender>,
        event_loops: &Arc<EventLoops>,
    ) -> Arc<Self> {
        Arc::new(HandOver {
            event_loops: Arc::clone(event_loops),
            lender: Arc::clone(lender),
            virtual_files: Arc::clone(virtual_files),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    /// The open files that no other daemon can serve, and whose deadline has not passed: files that are being written,
    /// files without passthrough, and the files in `.fencefs`.
    fn files_to_wait_for(&self, drain: &mut DrainDeadlines) -> OpenerThreadByFile {
        let mut open = OpenerThreadByFile::new();
        open.extend(
            self.shared
                .opens
                .handles_needing_daemon()
                .into_iter()
                .map(|(fh, tid)| (NonTransferableOpenId::Value(fh), tid)),
        );
        open.extend(
            self.virtual_files
                .handles_with_opener_threads()
                .into_iter()
                .map(|(fh, tid)| (NonTransferableOpenId::Virtual(fh), tid)),
        );
        open.extend(self.lender.is_binding_socket().then_some((NonTransferableOpenId::Channels, 0)));
        drain.files_within_deadline(open, Instant::now())
    }

    /// Waits, with new opens blocked, until no file is awaited. Returns `false` if the blocking period ends first.
    fn wait_for_files_with_opens_blocked(
        &self,
        period: OpenBlockingPeriod,
        drain: &mut DrainDeadlines,
    ) -> bool {
        loop {
            let awaited = self.files_to_wait_for(drain);
            let now = Instant::now();
            if awaited.is_empty() || now >= period.until {
                return awaited.is_empty();
            }
            if now < period.admits_until {
                self.serve_held_opens_that_block_closes(&awaited);
            }
            std::thread::sleep(POLL_INTERVAL_WHILE_OPENS_BLOCKED);
        }
    }

    /// Serves the held opens that may keep an awaited file from being closed: those of the thread that opened the file, and
    /// CREATEs, which hold a directory's lock, while a close waits for an invalidation.
    fn serve_held_opens_that_block_closes(&self, awaited: &OpenerThreadByFile) {
        let threads: HashSet<u32> = awaited.values().copied().filter(|tid| *tid != 0).collect();
        let needs_locks = self.shared.cache.has_invalidations_requests_may_await();
        self.shared.gate.serve_chosen_held_requests(|tid, waiter| {
            threads.contains(&tid) || needs_locks && waiter == HeldRequestKind::Create
        });
    }

    /// Waits, with opens allowed, until no file of `files` delays the hand-over, or opens must be blocked a final time.
    fn await_closes_without_blocking_opens(&self, mut files: OpenerThreadByFile, drain: &mut DrainDeadlines) {
        loop {
            std::thread::sleep(POLL_WHILE_OPENS_ALLOWED);
            let awaited = self.files_to_wait_for(drain);
            files.retain(|id, _| awaited.contains_key(id));
            if files.is_empty() || drain.is_last_blocking_period_due(Instant::now()) {
                return;
            }
        }
    }

    /// Leaves the requests that wait for something, and have done nothing yet, to the next daemon.
    fn leave_held_requests_to_next_daemon(&self) {
        self.shared
            .workers
            .removal_wait_queue()
            .leave_unanswered_for_next_daemon(JOBS_AND_LOOPS_IDLE_TIMEOUT);
        self.virtual_files.leave_waiters_to_next_daemon(JOBS_AND_LOOPS_IDLE_TIMEOUT);
        self.shared.workers.wait_for_submitted_jobs(JOBS_AND_LOOPS_IDLE_TIMEOUT);
        self.shared.held.leave_to_next_daemon();
        for (tid, flags) in self.shared.retries.opens_being_retried() {
            self.shared.inodes.journal_open_refused_with_estale(tid, flags.0);
        }
        self.shared.gate.leave_held_opens_to_next_daemon(&self.shared.inodes);
    }
}
