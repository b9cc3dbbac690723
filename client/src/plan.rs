//! Decides which drives a job asks about a key, and what their answers mean.
//!
//! A key may be on any drive: it stays where it was put when the list of drives, a quota or a drive's health changes. A job
//! therefore runs in rounds. It asks the key's preferred drive first, and all others before it reports a miss.

/// The call that a job serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobKind {
    Put,
    /// A put that keeps a usable value.
    Add,
    Get,
    Contains,
    BackgroundContains,
    Delete,
    Touch,
    /// Protects the keys from eviction and expiry for this many seconds. 0 ends the protection.
    Retain(u32),
}

/// What a drive does with its keys in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoundOperation {
    Find,
    Load,
    Put,
    Delete,
    Touch,
    Retain(u32),
}

/// One drive's result for one key of a job (a batch operation on keys), or that there is no result yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DriveAnswer {
    Unasked,
    Pending,
    Absent,
    Present,
    /// The key's file has another length, is unreadable or differs from its checksum.
    Damaged,
    /// The key was touched, retained, released or deleted, or an add found that it has a value already.
    Done,
    /// The value was read or written.
    Transferred,
    /// The drive has failed for this key, and is not asked about it again.
    Failed,
    /// The drive has failed to store a key of which it has no older value.
    FailedWithoutValue,
    /// A removal refused the put, so no other drive may take it.
    Fenced,
}

pub(crate) struct DriveQueryRoundPlan {
    pub(crate) step: RoundOperation,
    /// Whether all candidate drives are asked in this round, rather than only the best one.
    pub(crate) asks_all: bool,
    /// A drive may be asked about a key in this round if its answer so far is one of these.
    pub(crate) candidates: &'static [DriveAnswer],
}

/// The answers after which a drive may be asked to store a key.
const MAY_STORE: &[DriveAnswer] =
    &[DriveAnswer::Unasked, DriveAnswer::Absent, DriveAnswer::Present, DriveAnswer::Damaged];
/// The answers of a drive that still has the value which a put replaces.
const HAS_OLD_VALUE: &[DriveAnswer] = &[DriveAnswer::Present, DriveAnswer::Damaged];

fn has_any(answers: &[DriveAnswer], wanted: &[DriveAnswer]) -> bool {
    answers.iter().any(|answer| wanted.contains(answer))
}

impl JobKind {
    pub(crate) fn writes(self) -> bool {
        matches!(self, JobKind::Put | JobKind::Add)
    }

    /// `keys` has each key's answers so far.
    pub(crate) fn plan_round<'a>(
        self,
        number: usize,
        drives: usize,
        mut keys: impl Iterator<Item = &'a [DriveAnswer]>,
    ) -> DriveQueryRoundPlan {
        use DriveAnswer::{Present, Unasked};
        let is_unwritten =
            |answers| !self.is_key_outcome_final(answers, RoundOperation::Put) && has_any(answers, MAY_STORE);
        let (step, asks_all, candidates): (_, _, &[_]) = match (self, number) {
            (JobKind::Put | JobKind::Add, 0) if drives > 1 => (RoundOperation::Find, true, &[Unasked]),
            // A get could find a copy on another drive first.
            (JobKind::Put, _) if !keys.any(is_unwritten) => (RoundOperation::Delete, true, HAS_OLD_VALUE),
            (JobKind::Put | JobKind::Add, _) => (RoundOperation::Put, false, MAY_STORE),
            (JobKind::Get, 0) => (RoundOperation::Load, false, &[Unasked]),
            (JobKind::Get, 1) => (RoundOperation::Find, true, &[Unasked]),
            (JobKind::Get, _) => (RoundOperation::Load, false, &[Present]),
            (JobKind::Contains | JobKind::BackgroundContains, _) => {
                (RoundOperation::Find, number > 0, &[Unasked])
            }
            (JobKind::Touch, _) => (RoundOperation::Touch, number > 0, &[Unasked]),
            (JobKind::Delete, _) => (RoundOperation::Delete, true, &[Unasked]),
            // Each drive must get its keys in the order of the prompt, and so in one round.
            (JobKind::Retain(seconds), _) => (RoundOperation::Retain(seconds), true, &[Unasked]),
        };
        DriveQueryRoundPlan { step, asks_all, candidates }
    }

    /// The key's result, given the answers of all drives.
    pub(crate) fn has_succeeded(self, answers: &[DriveAnswer]) -> bool {
        match self {
            JobKind::Contains | JobKind::BackgroundContains => answers.contains(&DriveAnswer::Present),
            // A delete or release succeeds only if no drive failed, because such a drive may still have a copy.
            JobKind::Delete | JobKind::Retain(0) => {
                answers.contains(&DriveAnswer::Done) && !answers.contains(&DriveAnswer::Failed)
            }
            // So does a put, since the older value would come back with that drive.
            JobKind::Put => {
                answers.contains(&DriveAnswer::Transferred) && !answers.contains(&DriveAnswer::Failed)
            }
            JobKind::Add | JobKind::Get | JobKind::Touch | JobKind::Retain(_) => {
                answers.contains(&DriveAnswer::Done) || answers.contains(&DriveAnswer::Transferred)
            }
        }
    }

    /// Whether a round of `step` has nothing left to do for the key.
    pub(crate) fn is_key_outcome_final(self, answers: &[DriveAnswer], step: RoundOperation) -> bool {
        let is_done = match self {
            JobKind::Put => {
                answers.contains(&DriveAnswer::Transferred)
                    && !(step == RoundOperation::Delete && has_any(answers, HAS_OLD_VALUE))
            }
            _ => self.has_succeeded(answers),
        };
        is_done || answers.contains(&DriveAnswer::Fenced)
    }
}
