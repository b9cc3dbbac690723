//! Sends invalidations to the kernel: of directory entries, and of the content and attributes of inodes.
//!
//! An invalidation can wait for a directory's lock, which a program holds while the daemon serves its request. So the event
//! loop never sends one, and a request that needs one queues its reply behind it. If the lock's holder may be waiting for a
//! removal, the invalidation goes to a second queue, for which nobody waits.
//!
//! No signal ends such a wait. If the daemon died during one, its descriptors would stay open, and the program's request
//! would never be answered. So invalidations are sent by a thread whose only descriptor is its own one of the connection.
//! All other descriptors close with the other threads, and the next daemon can go on.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc;

use fuser::{Filesystem, INodeNo, Notifier, Session};

use crate::channels::threads::HELD_THREADS;
use crate::error::Result;
use crate::os::device::Number;
use crate::sync::spawn;
use crate::workers::pool::Job;

/// Something that the kernel should forget.
pub(in crate::fuse) enum Invalidation {
    /// One directory entry. The job `then` runs after it is invalidated.
    Entry { parent: INodeNo, name: Box<[u8]>, then: Option<Job> },
    /// Several entries, each with its directory, which are sent to the invalidating thread together.
    Entries(Vec<(INodeNo, Box<[u8]>)>),
    /// Cached content and attributes of an inode.
    Inode { ino: INodeNo },
    /// Invalidates nothing. Its sender is dropped once all earlier invalidations are done.
    Settled { _tell: mpsc::Sender<()> },
    /// Invalidates nothing. The job runs once all earlier invalidations in its tenant's queue are done.
    Then(Job),
}

type Notification = Box<dyn FnOnce(&Notifier) -> std::io::Result<()> + Send>;

/// Sends invalidations that may wait for a lock in the kernel, and blocks until they are done.
pub(in crate::fuse) enum Invalidator {
    OnCallingThread(Notifier),
    /// Sends them through a helper thread that shares none of the daemon's descriptors.
    OnHelperThread {
        notifications: mpsc::Sender<Notification>,
        answers: mpsc::Receiver<std::io::Result<()>>,
    },
}

impl Invalidator {
    /// Creates an invalidator, which serves one thread at a time.
    pub(in crate::fuse) fn new<F: Filesystem>(session: &Session<F>) -> Self {
        Self::of(session.notifier(), Number::of(session.as_fd()))
    }

    pub(super) fn of(notifier: Notifier, connection: Number) -> Self {
        Self::with_helper_thread(notifier.clone(), connection).unwrap_or_else(|e| {
            log::info!("cannot isolate an invalidation thread, so a crash may leave the store locked: {e}");
            Invalidator::OnCallingThread(notifier)
        })
    }

    pub(super) fn run(&self, invalidation: Invalidation) {
        match invalidation {
            Invalidation::Entry { parent, name, then } => {
                self.invalidate_entry(parent, name);
                if let Some(then) = then {
                    then();
                }
            }
            Invalidation::Entries(entries) => self.invalidate_entries(entries),
            Invalidation::Inode { ino } => self.invalidate_inodes(vec![ino.0]),
            Invalidation::Then(job) => job(),
            // Dropping the sender wakes the thread that waits.
            Invalidation::Settled { .. } => {}
        }
    }

    fn with_helper_thread(notifier: Notifier, connection: Number) -> Result<Self> {
        let (notifications, queued) = mpsc::channel::<Notification>();
        let (answer, answers) = mpsc::channel();
        let (sender, receiver) = mpsc::channel();
        spawn(HELD_THREADS, move || {
            let parted = connection.part_from_process();
            let is_parted = parted.is_ok();
            if sender.send(parted).is_err() || !is_parted {
                return;
            }
            // From here on, this thread must not use, open or drop any other descriptor, not even to log.
            while let Ok(ask) = queued.recv() {
                if answer.send(ask(&notifier)).is_err() {
                    return;
                }
            }
        })?;
        receiver.recv().expect("the thread tells before it ends")?;
        Ok(Invalidator::OnHelperThread { notifications, answers })
    }

    fn notify_and_wait(
        &self,
        what: &str,
        ask: impl FnOnce(&Notifier) -> std::io::Result<()> + Send + 'static,
    ) {
        let answer = match self {
            Invalidator::OnCallingThread(notifier) => ask(notifier),
            Invalidator::OnHelperThread { notifications, answers } => {
                notifications.send(Box::new(ask)).expect("the thread lives as long as this");
                answers.recv().expect("the thread answers")
            }
        };
        if let Err(e) = answer {
            // ENOTEMPTY, ENOTDIR: the kernel has something else there already. ENOTCONN: the mount is gone.
            log::debug!("cannot invalidate {what} in the kernel's cache: {e}");
        }
    }

    pub(super) fn invalidate_entry(&self, parent: INodeNo, name: Box<[u8]>) {
        self.invalidate_entries(vec![(parent, name)]);
    }

    fn invalidate_entries(&self, entries: Vec<(INodeNo, Box<[u8]>)>) {
        for _ in &entries {
            stall!("invalidate.entry");
        }
        self.notify_and_wait("an entry", move |notifier| {
            let results =
                entries.iter().map(|(parent, name)| notifier.inval_entry(*parent, OsStr::from_bytes(name)));
            results.reduce(std::io::Result::and).unwrap_or(Ok(()))
        });
    }

    /// Drops the attributes and the content of inodes.
    pub(super) fn invalidate_inodes(&self, numbers: Vec<u64>) {
        self.notify_and_wait("an inode", move |notifier| {
            let results = numbers.into_iter().map(|number| notifier.inval_inode(INodeNo(number), 0, 0));
            results.reduce(std::io::Result::and).unwrap_or(Ok(()))
        });
    }
}
