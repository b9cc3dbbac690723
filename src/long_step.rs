//! Progress of work that takes time in proportion to the store.
//!
//! A [`LongStep`] counts its items. The counts go to the log, to a listener that tells the service manager and waiting
//! commands, and to the status. They belong to the process, which serves one store.
//!
//! # Long steps (docs/reference/operations.md)
//!
//! In a large cache, a start, a stop, a reload, `fencefs remove-all` and `fencefs status --check` can take long.
//! Their progress shows on a terminal, in the unit's status, and in the log at the level `info`.
//! While they make progress, they are not ended by systemd, `--watchdog`, `--take-over`, `--reload`
//! or the DaemonSet's probes.
//! `fencefs umount` and `fencefs remove-all` keep waiting too, unless you give `--timeout`.
//!
//! A very slow sync of the disk reports no progress, so it can exceed the 90 seconds that the unit allows for a stop.
//! The DaemonSet allows a fixed ten minutes for a stop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How often a long step logs its progress.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// How often the listener is told of progress. Work that ends sooner is not reported.
const NOTIFY_EVERY: Duration = Duration::from_millis(500);
/// How long a step counts as advancing after its last item.
const RECENT_PROGRESS_WINDOW: Duration = Duration::from_secs(3);

/// What a long-running step does, such as scanning records, saving the index or deleting a tenant's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LongStepKind {
    Sweeping,
    ReadingOrder,
    Reading,
    ReadingLegacy,
    FindingDirectories,
    Indexing,
    CountingRemoved,
    Declaring,
    Inheriting,
    SavingDirectories,
    SavingOrder,
    SavingCheckpoint,
    Checking,
    Proving,
    Hiding,
    Deleting,
}

/// A phase, and the name of its tenant if the step works on a single tenant.
type PhaseAndTenant = (LongStepKind, Option<Arc<str>>);

/// When each piece of work last advanced, and to what count.
static LATEST_PROGRESS: Mutex<BTreeMap<PhaseAndTenant, (Instant, u64)>> = Mutex::new(BTreeMap::new());
static LISTENER: Mutex<Option<ProgressListener>> = Mutex::new(None);

impl LongStepKind {
    /// A description of the items that the phase counts, for logs and progress messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            LongStepKind::Sweeping => "cached inodes invalidated",
            LongStepKind::ReadingOrder => "keys of the eviction order read",
            LongStepKind::Reading => "records",
            LongStepKind::ReadingLegacy => "legacy records",
            LongStepKind::FindingDirectories => "paths of keys indexed",
            LongStepKind::Indexing => "keys indexed",
            LongStepKind::CountingRemoved => "removed records counted",
            LongStepKind::Declaring => "tenants set up",
            LongStepKind::Inheriting => "cached directories taken over",
            LongStepKind::SavingDirectories => "directories saved",
            LongStepKind::SavingOrder => "keys of the eviction order saved",
            LongStepKind::SavingCheckpoint => "keys saved",
            LongStepKind::Checking => "checked",
            LongStepKind::Proving => "proven",
            LongStepKind::Hiding => "hidden",
            LongStepKind::Deleting => "deleted",
        }
    }
}

/// Counts and reports the progress of one long-running step. Several threads may advance it.
#[derive(Debug)]
pub(crate) struct LongStep {
    phase: LongStepKind,
    tenant: Option<Arc<str>>,
    began: Instant,
    count: AtomicU64,
    /// How many intervals of [`LOG_EVERY`] had passed when the step last wrote to the log.
    logged: AtomicU64,
}

impl LongStep {
    pub(crate) fn begin(phase: LongStepKind) -> LongStep {
        let (count, logged) = Default::default();
        LongStep { phase, tenant: None, began: Instant::now(), count, logged }
    }

    /// Begins counting the progress of a step in one tenant's removal.
    pub(crate) fn begin_for_tenant(phase: LongStepKind, tenant: &str) -> LongStep {
        LATEST_PROGRESS.lock().retain(|_, (at, _)| at.elapsed() < RECENT_PROGRESS_WINDOW);
        LongStep { tenant: Some(tenant.into()), ..LongStep::begin(phase) }
    }

    /// Counts `items` more. It may write to the log, so do not call it under a lock that clients wait for.
    pub(crate) fn advance(&self, items: usize) {
        let count = self.count.fetch_add(items as u64, Ordering::Relaxed) + items as u64;
        let now = Instant::now();
        if let Some(mut latest) = LATEST_PROGRESS.try_lock() {
            latest.insert((self.phase, self.tenant.clone()), (now, count));
        }
        let seconds = now.duration_since(self.began).as_secs();
        let due = seconds / LOG_EVERY.as_secs();
        if due > 0 && self.logged.fetch_max(due, Ordering::Relaxed) < due {
            log::info!("{}: {count} after {seconds} s", self.phase.name());
        }
        if let Some(Some(listener)) = LISTENER.try_lock().as_deref_mut()
            && now >= listener.due
        {
            listener.due = now + NOTIFY_EVERY;
            (listener.hear)(self.phase.name(), count);
        }
    }

    /// Raises the total to `count` items. Use it only if a single thread reports the step's progress.
    pub(crate) fn raise_count_to(&self, count: u64) {
        self.advance(count.saturating_sub(self.count.load(Ordering::Relaxed)) as usize);
    }
}

/// A step that has advanced in the last few seconds.
pub(crate) struct RecentlyAdvancedStep {
    pub(crate) phase: LongStepKind,
    tenant: Option<Arc<str>>,
    pub(crate) count: u64,
}

impl RecentlyAdvancedStep {
    pub(crate) fn is_for_tenant(&self, tenant: &str) -> bool {
        self.tenant.as_deref() == Some(tenant)
    }
}

pub(crate) fn recently_advanced_steps() -> Vec<RecentlyAdvancedStep> {
    let latest = LATEST_PROGRESS.lock();
    let recent = latest.iter().filter(|(_, (at, _))| at.elapsed() < RECENT_PROGRESS_WINDOW);
    recent
        .map(|((phase, tenant), (_, count))| RecentlyAdvancedStep {
            phase: *phase,
            tenant: tenant.clone(),
            count: *count,
        })
        .collect()
}

struct ProgressListener {
    hear: Box<ProgressCallback>,
    due: Instant,
}

type ProgressCallback = dyn FnMut(&str, u64) + Send;

/// Calls `hear` with the phase and count of any step that advances, on that step's thread, until the result is dropped.
pub(crate) fn listen_to_progress(hear: impl FnMut(&str, u64) + Send + 'static) -> ProgressListenerGuard {
    *LISTENER.lock() = Some(ProgressListener { hear: Box::new(hear), due: Instant::now() + NOTIFY_EVERY });
    ProgressListenerGuard(())
}

/// Dropping this unregisters the callback that [`listen_to_progress`] has installed.
#[must_use]
pub(crate) struct ProgressListenerGuard(());

impl Drop for ProgressListenerGuard {
    fn drop(&mut self) {
        *LISTENER.lock() = None;
    }
}
