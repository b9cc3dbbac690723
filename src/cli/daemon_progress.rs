//! Asks a daemon whether its long work advances, so that a command can wait for as long as it does.

use std::path::Path;
use std::time::{Duration, Instant};

use super::control_client::{ControlClient, Reply};
use super::patience::ANSWER_WAIT;
use super::progress::Progress;
use crate::error::Result;
use crate::long_step::Phase;

/// How often the daemon is asked. Work that is done sooner causes no question.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Follows some phases through the control file's `progress`, and shows the one that advances.
pub(super) struct DaemonProgress<'a> {
    mountpoint: &'a Path,
    phases: &'a [Phase],
    /// A descriptor of its own, since the command's may be waiting for a reply.
    control: Option<Result<ControlClient>>,
    asked_at: Instant,
    pub(super) shown: Progress,
}

impl<'a> DaemonProgress<'a> {
    pub(super) fn new(mountpoint: &'a Path, phases: &'a [Phase]) -> Self {
        DaemonProgress { mountpoint, phases, control: None, asked_at: Instant::now(), shown: Progress::new() }
    }

    /// Whether one of the phases advances. A daemon that is silent, or too old to tell, shows no progress.
    pub(super) fn advances(&mut self) -> bool {
        if self.asked_at.elapsed() < ASK_EVERY {
            return false;
        }
        let control = self.control.get_or_insert_with(|| ControlClient::open(self.mountpoint, ANSWER_WAIT));
        let reply = control.as_mut().ok().and_then(|control| control.ask("progress", ANSWER_WAIT).ok());
        self.asked_at = Instant::now();
        let count_of =
            |reply: &Reply, phase: Phase| Some((phase, reply.get("steps")?.get(phase.name())?.as_u64()));
        let advancing = reply.and_then(|reply| self.phases.iter().find_map(|phase| count_of(&reply, *phase)));
        // A removal shows its own count of deleted records.
        if let Some((phase, Some(count))) = advancing.filter(|(phase, _)| *phase != Phase::Deleting) {
            self.shown.update(phase.name(), count);
        }
        advancing.is_some()
    }
}
