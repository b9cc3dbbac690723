//! The caller of a request, and the cache of what /proc says about callers.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Instant;

use fuser::INodeNo;
use lru::LruCache;

use super::writes::ticket::{RetriedCallKind, RetryRouteToInode};
use crate::config::limits;
use crate::os::idmap::{self, ContainerMountNamespace, UNKNOWN_ID};
use crate::os::process::{self, FileClosingThread, OpenStatmFile, Process, ThreadInfo};
use crate::store::Opener;
use crate::sync::Mutex;

/// A request for which the kernel has locked directories.
#[derive(Clone, Copy)]
pub(in crate::fuse) struct DirectoryLockingRequest {
    pub(in crate::fuse) who: Caller,
    /// The locked directories: the same one twice, or the two of a rename.
    pub(in crate::fuse) dirs: [INodeNo; 2],
    /// False if the request is a retry already, since the kernel retries a call only once.
    pub(in crate::fuse) may_retry: bool,
    /// The request that the kernel sends when it retries after ESTALE and the name then exists: OPEN for a CREATE.
    pub(in crate::fuse) call: RetriedCallKind,
}

/// The credentials and the thread of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) ids: CallerIdMapping,
    /// The thread's id, or 0 if the thread is outside the daemon's PID namespace.
    pub(crate) tid: u32,
    /// The kernel's unique id of the FUSE request.
    pub(crate) request: u64,
    pub(crate) call: RetriedCallKind,
    pub(crate) arrival: RetryRouteToInode,
}

/// Says how to interpret a caller's `uid` and `gid` (`identify.rs`).
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallerIdMapping {
    OfHost,
    /// The kernel sent no ids (`--allow-idmap`). They are unknown, or name the owner of the file that the request creates.
    Withheld {
        connection: u32,
    },
    /// The host's ids of a caller in a container. The container's mounts of this connection may translate them.
    InContainer {
        container: ContainerMountNamespace,
        connection: u32,
    },
}

impl Caller {
    pub(crate) const fn new(uid: u32, gid: u32, tid: u32) -> Caller {
        Caller {
            uid,
            gid,
            ids: CallerIdMapping::OfHost,
            tid,
            request: 0,
            call: RetriedCallKind::Other,
            arrival: RetryRouteToInode::First,
        }
    }
}

/// Caches the process of each recent caller. /proc is read at most once a request for each fact, never under a lock.
pub(crate) struct CallerProcessCache {
    threads: Mutex<LruCache<u32, CachedThread>>,
    /// The open `statm` files of the threads that most recently closed a written file.
    writers: Mutex<LruCache<u32, OpenStatmFile>>,
}

tables!(CallerProcessCache { threads, writers });

/// The most `/proc/TID/statm` files that stay open. A low descriptor limit lowers this further.
const MAX_OPEN_STATM_FILES: u64 = 128;
const FD_LIMIT_DIVISOR_FOR_STATM_FILES: u64 = 256;

#[derive(Clone)]
struct CachedThread {
    info: ThreadInfo,
    /// When `info` was read. Thread ids are reused, so an entry expires.
    since: Instant,
    /// The request for which `info` was checked and `ancestors` were read.
    request: u64,
    ancestors: Option<Arc<[u32]>>,
    /// The thread's user, read from /proc. It is set only if the kernel withholds the user from requests.
    uid: Option<u32>,
}

impl Default for CallerProcessCache {
    fn default() -> Self {
        let at_least_one = |entries| NonZeroUsize::new(entries).unwrap_or(NonZeroUsize::MIN);
        let writers =
            (process::descriptor_limit() / FD_LIMIT_DIVISOR_FOR_STATM_FILES).min(MAX_OPEN_STATM_FILES);
        CallerProcessCache {
            threads: Mutex::new(LruCache::new(at_least_one(limits::THREADS_REMEMBERED))),
            writers: Mutex::new(LruCache::new(at_least_one(writers as usize))),
        }
    }
}

impl CallerProcessCache {
    /// The caller's process as cached. It may be outdated, which is good enough for statistics and saves system calls.
    pub(crate) fn unverified_process(&self, who: Caller) -> Process {
        self.cached_or_read_thread(who).info.process
    }

    /// The caller's user as cached. It may be outdated, so use it only for statistics.
    pub(crate) fn unverified_uid(&self, who: Caller) -> u32 {
        let CallerIdMapping::Withheld { .. } = who.ids else { return who.uid };
        let thread = self.cached_or_read_thread(who);
        thread.uid.unwrap_or_else(|| {
            let uid = idmap::filesystem_uid_and_gid_of(who.tid).map_or(UNKNOWN_ID, |(uid, _)| uid);
            self.remember(who, CachedThread { uid: Some(uid), ..thread });
            uid
        })
    }

    /// The caller's process, after checking that the cached thread id still belongs to it.
    pub(crate) fn verified_process(&self, who: Caller) -> Process {
        self.verified_thread(who).info.process
    }

    /// The caller's process and thread, by which eviction groups keys. `None` if it is outside the daemon's PID namespace.
    pub(crate) fn opener_for_eviction_order(&self, who: Caller) -> Option<Opener> {
        (who.tid != 0).then(|| Opener::from_pid_and_tid(self.unverified_process(who).pid, who.tid))
    }

    pub(crate) fn is_io_worker(&self, who: Caller) -> bool {
        self.cached_or_read_thread(who).info.is_io_worker
    }

    /// The ids of the processes whose descriptors the caller may have inherited.
    pub(crate) fn ancestors(&self, who: Caller) -> Arc<[u32]> {
        let thread = self.verified_thread(who);
        thread.ancestors.clone().unwrap_or_else(|| {
            let ancestors: Arc<[u32]> = process::ancestors(who.tid).collect();
            self.remember(who, CachedThread { ancestors: Some(Arc::clone(&ancestors)), ..thread });
            ancestors
        })
    }

    /// Reads whether a caller that closes a written file is exiting or killed. Its `statm` stays open for its next close.
    pub(crate) fn closing_process_state(&self, who: Caller) -> FileClosingThread {
        let read = |statm: OpenStatmFile| Some((statm.closing_thread_state()?, statm));
        let kept = self.writers.lock().pop(&who.tid);
        let Some((closer, statm)) = kept.and_then(read).or_else(|| read(OpenStatmFile::open(who.tid)?))
        else {
            return FileClosingThread::not_visible_in_proc(who.tid);
        };
        let _oldest = self.writers.lock().push(who.tid, statm);
        closer
    }

    /// Closes the cached `statm` files.
    pub(crate) fn close_statm_files(&self) {
        self.writers.lock().clear();
    }

    fn cached_or_read_thread(&self, who: Caller) -> CachedThread {
        let known = self.threads.lock().get(&who.tid).cloned();
        known
            .filter(|thread| thread.since.elapsed() < limits::THREAD_REMEMBERED)
            .unwrap_or_else(|| self.read_thread_from_proc(who))
    }

    fn verified_thread(&self, who: Caller) -> CachedThread {
        let thread = self.cached_or_read_thread(who);
        if thread.request == who.request || who.tid == 0 {
            thread
        } else if process::same_process(thread.info.process.pid, who.tid) {
            self.remember(who, CachedThread { request: who.request, ancestors: None, ..thread })
        } else {
            self.read_thread_from_proc(who)
        }
    }

    fn read_thread_from_proc(&self, who: Caller) -> CachedThread {
        let info = ThreadInfo::of(who.tid);
        let thread =
            CachedThread { info, since: Instant::now(), request: who.request, ancestors: None, uid: None };
        self.remember(who, thread)
    }

    fn remember(&self, who: Caller, thread: CachedThread) -> CachedThread {
        self.threads.lock().put(who.tid, thread.clone());
        thread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_thread_number_is_not_taken_for_its_old_process() {
        let processes = CallerProcessCache::default();
        let me = Caller::new(0, 0, std::process::id());
        let info = ThreadInfo::of(process::parent(me.tid).unwrap());
        processes.remember(
            me,
            CachedThread { info, since: Instant::now(), request: 1, ancestors: None, uid: None },
        );
        assert_eq!(processes.verified_process(Caller { request: 2, ..me }).pid, me.tid);
    }

    #[test]
    fn a_kept_descriptor_shows_that_its_writer_was_killed() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let processes = CallerProcessCache::default();
        let who = Caller::new(0, 0, child.id());
        assert_eq!(processes.closing_process_state(who).failure(), None);
        assert_eq!(processes.writers.lock().len(), 1);
        child.kill().unwrap();
        while process::has_memory(who.tid) == Some(true) {
            std::thread::yield_now();
        }
        assert_eq!(
            processes.closing_process_state(who).failure(),
            Some(process::Failure::Signal(libc::SIGKILL))
        );
        child.wait().unwrap();
        assert_eq!(processes.closing_process_state(who).failure(), None);
        assert!(processes.writers.lock().is_empty());
    }
}
