//! Decides which drives a job asks about a key, and what their answers mean.
//!
//! A key may be on any drive: it stays where it was put when the list, a quota or a drive's health changes. A job
//! therefore runs in rounds. It asks the key's preferred drive first, and all others before it reports a miss.

/// The call that a job serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobKind {
    Put,
    Get,
    Contains,
    BackgroundContains,
    Delete,
    Touch,
    /// Retains the keys for this many seconds. 0 releases them.
    Retain(u32),
}

/// What a drive does with its keys in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Find,
    Load,
    Put,
    Delete,
    Touch,
    Retain(u32),
}

/// What a job knows about one key on one drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Unasked,
    Pending,
    Absent,
    Present,
    /// The key's file has another length or is unreadable.
    Damaged,
    /// The key was touched, retained, released or deleted.
    Done,
    /// The value was read or written.
    Transferred,
    /// The drive has failed for this key, and is not asked about it again.
    Failed,
    /// A removal refused the put, so no other drive may take it.
    Fenced,
}

pub(crate) struct Round {
    pub(crate) step: Step,
    /// Whether all candidates are asked, rather than the preferred one.
    pub(crate) asks_all: bool,
    /// The answers that make a drive a candidate.
    pub(crate) candidates: &'static [Answer],
}

impl JobKind {
    pub(crate) fn round(self, number: usize, drives: usize) -> Round {
        use Answer::{Absent, Damaged, Present, Unasked};
        let (step, asks_all, candidates): (_, _, &[_]) = match (self, number) {
            (JobKind::Put, 0) if drives > 1 => (Step::Find, true, &[Unasked]),
            (JobKind::Put, _) => (Step::Put, false, &[Unasked, Absent, Present, Damaged]),
            (JobKind::Get, 0) => (Step::Load, false, &[Unasked]),
            (JobKind::Get, 1) => (Step::Find, true, &[Unasked]),
            (JobKind::Get, _) => (Step::Load, false, &[Present]),
            (JobKind::Contains | JobKind::BackgroundContains, _) => (Step::Find, number > 0, &[Unasked]),
            (JobKind::Touch, _) => (Step::Touch, number > 0, &[Unasked]),
            (JobKind::Delete, _) => (Step::Delete, true, &[Unasked]),
            // Each drive must get its keys in the order of the prompt, and so in one round.
            (JobKind::Retain(seconds), _) => (Step::Retain(seconds), true, &[Unasked]),
        };
        Round { step, asks_all, candidates }
    }

    /// The key's result, given the answers of all drives.
    pub(crate) fn has_succeeded(self, answers: &[Answer]) -> bool {
        match self {
            JobKind::Contains | JobKind::BackgroundContains => answers.contains(&Answer::Present),
            // A drive that failed may still have a copy.
            JobKind::Delete | JobKind::Retain(0) => {
                answers.contains(&Answer::Done) && !answers.contains(&Answer::Failed)
            }
            JobKind::Put | JobKind::Get | JobKind::Touch | JobKind::Retain(_) => {
                answers.contains(&Answer::Done) || answers.contains(&Answer::Transferred)
            }
        }
    }

    pub(crate) fn is_decided(self, answers: &[Answer]) -> bool {
        self.has_succeeded(answers) || answers.contains(&Answer::Fenced)
    }
}
