//! The caller of a request, and the cache of what /proc says about callers.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Instant;

use lru::LruCache;

use super::writes::ticket::{Arrival, Call};
use crate::config::limits;
use crate::os::idmap::{self, Container, UNKNOWN_ID};
use crate::os::process::{self, Process, ThreadInfo};
use crate::store::Opener;
use crate::sync::Mutex;

/// The credentials and the thread of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) ids: Ids,
    /// 0 in a foreign PID namespace.
    pub(crate) tid: u32,
    /// The kernel's number of the request.
    pub(crate) request: u64,
    pub(crate) call: Call,
    pub(crate) arrival: Arrival,
}

/// What a caller's `uid` and `gid` are (`identify.rs`).
#[derive(Debug, Clone, Copy)]
pub(crate) enum Ids {
    OfHost,
    /// Unknown, or the owner of the file that the request creates.
    Withheld {
        connection: u32,
    },
    /// The host's. The container's mounts of this connection may translate them.
    InContainer {
        container: Container,
        connection: u32,
    },
}

impl Caller {
    pub(crate) const fn new(uid: u32, gid: u32, tid: u32) -> Caller {
        Caller { uid, gid, ids: Ids::OfHost, tid, request: 0, call: Call::Other, arrival: Arrival::First }
    }
}

/// The process of each recent thread. /proc is read at most once a request for each fact, and never under the lock.
pub(crate) struct Processes(Mutex<LruCache<u32, Thread>>);

#[derive(Clone)]
struct Thread {
    info: ThreadInfo,
    /// Thread ids are reused, so an entry expires.
    since: Instant,
    /// The request for which `info` was checked and `ancestors` were read.
    request: u64,
    ancestors: Option<Arc<[u32]>>,
    /// Only where the kernel withholds it.
    uid: Option<u32>,
}

impl Default for Processes {
    fn default() -> Self {
        let capacity = NonZeroUsize::new(limits::THREADS_REMEMBERED).unwrap_or(NonZeroUsize::MIN);
        Processes(Mutex::new(LruCache::new(capacity)))
    }
}

impl Processes {
    /// The caller's process as last seen: good enough for counting, and free of system calls.
    pub(crate) fn recent(&self, who: Caller) -> Process {
        self.thread(who).info.process
    }

    /// The caller's user as last seen: only for counting.
    pub(crate) fn recent_user(&self, who: Caller) -> u32 {
        let Ids::Withheld { .. } = who.ids else { return who.uid };
        let thread = self.thread(who);
        thread.uid.unwrap_or_else(|| {
            let uid = idmap::ids_of(who.tid).map_or(UNKNOWN_ID, |(uid, _)| uid);
            self.remember(who, Thread { uid: Some(uid), ..thread });
            uid
        })
    }

    /// The caller's process, checked against the kernel.
    pub(crate) fn of(&self, who: Caller) -> Process {
        self.checked(who).info.process
    }

    /// A caller as the eviction order knows it; `None` for one outside the daemon's PID namespace.
    pub(crate) fn opener(&self, who: Caller) -> Option<Opener> {
        (who.tid != 0).then(|| Opener::thread_of(self.recent(who).pid, who.tid))
    }

    pub(crate) fn is_io_worker(&self, who: Caller) -> bool {
        self.thread(who).info.is_io_worker
    }

    /// The ids of the processes whose descriptors the caller may have inherited.
    pub(crate) fn ancestors(&self, who: Caller) -> Arc<[u32]> {
        let thread = self.checked(who);
        thread.ancestors.clone().unwrap_or_else(|| {
            let ancestors: Arc<[u32]> = process::ancestors(who.tid).collect();
            self.remember(who, Thread { ancestors: Some(Arc::clone(&ancestors)), ..thread });
            ancestors
        })
    }

    fn thread(&self, who: Caller) -> Thread {
        let known = self.0.lock().get(&who.tid).cloned();
        known
            .filter(|thread| thread.since.elapsed() < limits::THREAD_REMEMBERED)
            .unwrap_or_else(|| self.read(who))
    }

    fn checked(&self, who: Caller) -> Thread {
        let thread = self.thread(who);
        if thread.request == who.request || who.tid == 0 {
            thread
        } else if process::same_process(thread.info.process.pid, who.tid) {
            self.remember(who, Thread { request: who.request, ancestors: None, ..thread })
        } else {
            self.read(who)
        }
    }

    fn read(&self, who: Caller) -> Thread {
        let info = ThreadInfo::of(who.tid);
        self.remember(
            who,
            Thread { info, since: Instant::now(), request: who.request, ancestors: None, uid: None },
        )
    }

    fn remember(&self, who: Caller, thread: Thread) -> Thread {
        self.0.lock().put(who.tid, thread.clone());
        thread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_thread_number_is_not_taken_for_its_old_process() {
        let (processes, me) = (Processes::default(), Caller::new(0, 0, std::process::id()));
        let info = ThreadInfo::of(process::parent(me.tid).unwrap());
        processes
            .remember(me, Thread { info, since: Instant::now(), request: 1, ancestors: None, uid: None });
        assert_eq!(processes.of(Caller { request: 2, ..me }).pid, me.tid);
    }
}
