//! Asks a daemon whether its long work advances, so that a command can wait for as long as it does.

use std::path::Path;
use std::time::{Duration, Instant};

use super::control_client;
use super::progress::Progress;
use crate::control::status::Status;
use crate::long_step::LongStepKind;

/// How often the daemon's status is read. Work that ends sooner causes no read at all.
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the given phases of a daemon's work through its status, and shows the one that advances. The control file cannot
/// be asked, because the kernel blocks every write to it until a long command has returned.
pub(in crate::cli) struct DaemonProgress<'a> {
    mountpoint: &'a Path,
    phases: &'a [LongStepKind],
    /// Set if only the work for this tenant counts.
    tenant: Option<&'a str>,
    asked_at: Instant,
    pub(in crate::cli) progress_line: Progress,
}

impl<'a> DaemonProgress<'a> {
    pub(in crate::cli) fn new(
        mountpoint: &'a Path,
        phases: &'a [LongStepKind],
        tenant: Option<&'a str>,
    ) -> Self {
        DaemonProgress {
            mountpoint,
            phases,
            tenant,
            asked_at: Instant::now(),
            progress_line: Progress::new(),
        }
    }

    /// Whether one of the phases advances. A daemon that is silent shows no progress.
    pub(in crate::cli) fn poll_has_advanced(&mut self) -> bool {
        if self.asked_at.elapsed() < STATUS_POLL_INTERVAL {
            return false;
        }
        let status: Status = control_client::status(self.mountpoint).unwrap_or_default();
        self.asked_at = Instant::now();
        let steps = match self.tenant {
            Some(tenant) => status.tenant_steps.as_ref().and_then(|steps| steps.get(tenant)),
            None => Some(&status.steps),
        };
        let count_of = |phase: &LongStepKind| Some((*phase, *steps?.get(phase.name())?));
        let advancing = self.phases.iter().find_map(count_of);
        // Do not show the phase `Deleting`, since `remove-all` shows its own count of deleted records.
        if let Some((phase, Some(count))) = advancing.filter(|(phase, _)| *phase != LongStepKind::Deleting) {
            self.progress_line.update(phase.name(), count);
        }
        advancing.is_some()
    }
}
