//! A prefetch reads values into the page cache, hottest first, within limits on bytes, time and its share of the disk.
//!
//! It reads the values instead of using fadvise, because only a read shows how long the disk took. It has a thread of its
//! own, because the command that starts it would otherwise keep the control file open and the mount busy.

use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::error::{Error, Kind, Result, invalid};
use crate::key::Tenant;
use crate::store::values::reader::ValueReader;
use crate::store::{NodeId, ROOT, Store};
use crate::sync::Mutex;

/// How long a prefetch may run unless told otherwise.
pub const DEFAULT_TIME: Duration = Duration::from_secs(60);
/// The default percentage of its time that a prefetch spends reading. It pauses for the rest.
pub const DEFAULT_SHARE_PERCENT: u8 = 50;
/// Most bytes of one read. The bounds are checked between reads.
const MAX_BYTES_PER_READ: u64 = 1 << 20;
/// How long a prefetch reads before it pauses. Shorter bursts would need shorter sleeps, which are inexact.
const READ_BURST_DURATION: Duration = Duration::from_millis(10);

/// The bounds of one prefetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefetchBounds {
    /// The most bytes to read. `None` means half of the available memory.
    pub bytes: Option<u64>,
    /// The longest time that the prefetch may take, pauses included.
    pub time: Duration,
    /// The share of the time spent reading, 1 to 100.
    pub share_percent: u8,
}

/// Whether a prefetch runs, or why it has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum PrefetchState {
    #[default]
    Idle,
    Running,
    Complete,
    ByteLimit,
    TimeLimit,
    Stopped,
}

/// The progress of the latest prefetch.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct PrefetchProgress {
    state: PrefetchState,
    /// Values read to their end.
    keys: u64,
    /// Values that could not be read.
    errors: u64,
    bytes: u64,
    limit_bytes: u64,
}

/// Runs one prefetch at a time.
#[derive(Debug, Default)]
pub struct Prefetcher {
    progress: Arc<Mutex<PrefetchProgress>>,
    /// The tenant that the latest prefetch reads; `None` for the whole store.
    tenant: Mutex<Option<Tenant>>,
    /// The thread stops when the sender is dropped.
    thread: Mutex<Option<(Sender<()>, JoinHandle<()>)>>,
}

impl Prefetcher {
    /// Starts reading the value of a node, or all values below a directory.
    pub fn start(&self, store: &Arc<Store>, at: NodeId, bounds: PrefetchBounds) -> Result<()> {
        let mut thread = self.thread.lock();
        if self.progress().state == PrefetchState::Running {
            let sentence =
                "another prefetch is running; wait for it, or stop it (fencefs prefetch MOUNTPOINT --stop)";
            return Err(Error::new(Kind::Busy, sentence));
        }
        let limit_bytes = bounds.bytes.map_or_else(|| available_memory_bytes().map(|bytes| bytes / 2), Ok)?;
        let (stop, stopped) = channel();
        let now = Instant::now();
        let mut reader = PacedReader {
            reader: Arc::clone(&store.reader),
            progress: Arc::clone(&self.progress),
            bounds,
            stopped,
            began: now,
            burst_began: now,
            buffer: vec![0; MAX_BYTES_PER_READ as usize],
        };
        *self.tenant.lock() = store
            .tenant_epoch_of(at)
            .ok()
            .filter(|_| at != ROOT)
            .map(|tenant_epoch| tenant_epoch.tenant.clone());
        // Keep the progress locked until it is reset, so that the new thread cannot see the previous prefetch's counts.
        let mut progress = self.progress.lock();
        let spawned =
            std::thread::Builder::new().name("fencefs-prefetch".into()).spawn(move || reader.run(at));
        *thread = Some((stop, spawned.map_err(|e| Error::os("cannot start the prefetch thread", e))?));
        *progress =
            PrefetchProgress { state: PrefetchState::Running, limit_bytes, ..PrefetchProgress::default() };
        Ok(())
    }

    /// Stops a running prefetch, and waits for its current read.
    pub fn stop(&self) {
        let Some((stop, thread)) = self.thread.lock().take() else { return };
        drop(stop);
        if thread.join().is_err() {
            self.progress.lock().state = PrefetchState::Stopped;
        }
    }

    /// Whether the latest prefetch reads only this tenant's keys.
    pub(super) fn is_limited_to_tenant(&self, tenant: &Tenant) -> bool {
        self.tenant.lock().as_ref() == Some(tenant)
    }

    /// Returns the progress of the latest prefetch.
    pub fn progress(&self) -> PrefetchProgress {
        *self.progress.lock()
    }
}

struct PacedReader {
    reader: Arc<ValueReader>,
    progress: Arc<Mutex<PrefetchProgress>>,
    bounds: PrefetchBounds,
    stopped: Receiver<()>,
    began: Instant,
    burst_began: Instant,
    buffer: Vec<u8>,
}

impl PacedReader {
    fn run(&mut self, at: NodeId) {
        let ended = self.reader.values_hottest_first(at).into_iter().try_for_each(|id| self.read_value(id));
        self.progress.lock().state = ended.break_value().unwrap_or(PrefetchState::Complete);
    }

    fn read_value(&mut self, id: NodeId) -> ControlFlow<PrefetchState> {
        self.pause_and_size_next_read()?;
        let value = match self.reader.open_uncounted(id) {
            Ok(Some(value)) => value,
            Ok(None) => return ControlFlow::Continue(()),
            Err(e) => return self.count_unreadable_value(&e),
        };
        let mut offset = value.span.map_or(0, |span| span.offset);
        let end = offset.saturating_add(value.attr.size_bytes);
        while offset < end {
            let length = self.pause_and_size_next_read()?.min(end - offset) as usize;
            let read = match value.file.read_at(&mut self.buffer[..length], offset) {
                // The value was truncated meanwhile.
                Ok(0) => break,
                Ok(read) => read as u64,
                Err(e) => return self.count_unreadable_value(&Error::os("cannot read a value", e)),
            };
            offset += read;
            self.progress.lock().bytes += read;
        }
        self.progress.lock().keys += 1;
        ControlFlow::Continue(())
    }

    /// Counts a value that cannot be read. Only the first is logged: a failing disk would fill the log.
    fn count_unreadable_value(&self, error: &Error) -> ControlFlow<PrefetchState> {
        if self.progress.lock().errors == 0 {
            log::warn!("prefetch skips a value: {error}");
        }
        self.progress.lock().errors += 1;
        ControlFlow::Continue(())
    }

    /// Pauses if that is due, then says how much may be read next, or why the prefetch ends.
    fn pause_and_size_next_read(&mut self) -> ControlFlow<PrefetchState, u64> {
        let PrefetchProgress { bytes, limit_bytes, .. } = *self.progress.lock();
        if bytes >= limit_bytes {
            return ControlFlow::Break(PrefetchState::ByteLimit);
        }
        let pause = pause_after(self.burst_began.elapsed(), self.bounds.share_percent);
        if self.began.elapsed() + pause >= self.bounds.time {
            return ControlFlow::Break(PrefetchState::TimeLimit);
        }
        if self.stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return ControlFlow::Break(PrefetchState::Stopped);
        }
        if !pause.is_zero() {
            self.burst_began = Instant::now();
        }
        ControlFlow::Continue(MAX_BYTES_PER_READ.min(limit_bytes - bytes))
    }
}

/// The pause that keeps a burst of reading at its share of the time.
fn pause_after(burst: Duration, share_percent: u8) -> Duration {
    // This fail point lets a test make the prefetch's first pause last until the prefetch is stopped.
    fail::fail_point!("prefetch.pause", |_| Duration::from_secs(1800));
    let share = u32::from(share_percent.clamp(1, 100));
    if burst < READ_BURST_DURATION { Duration::ZERO } else { burst * (100 - share) / share }
}

fn available_memory_bytes() -> Result<u64> {
    let sentence = "/proc/meminfo does not say how much memory is available; give --bytes (bytes=SIZE in \
                    the control file)";
    crate::os::memory::available_bytes().ok_or_else(|| invalid(sentence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_leave_the_disk_the_rest_of_the_time() {
        assert_eq!(
            [10, 50, 100].map(|share| pause_after(READ_BURST_DURATION, share)),
            [READ_BURST_DURATION * 9, READ_BURST_DURATION, Duration::ZERO]
        );
        assert_eq!(pause_after(READ_BURST_DURATION / 2, 10), Duration::ZERO);
    }
}
