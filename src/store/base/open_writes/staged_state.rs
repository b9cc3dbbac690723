//! The shared state of a value that is being written, in staging or in place. The thread that samples file sizes (the write
//! watch) may mark the value as failed and truncate it, or a publication may claim it.
//!
//! INVARIANT: only one of the two succeeds, so no value is truncated while it is being published.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::growth_history::{FileSizeSample, GrowthHistory, LastGrowth};
use crate::error::{Error, Kind, Result, Shortage};
use crate::os;
use crate::store::base::disk::allocation::Allocation;
use crate::store::base::disk::headroom::{AmpleFreeSpaceToken, FreeSpaceSampleState};
use crate::store::counters::RefusalCounter;
use crate::sync::{self, AtomicU8, Mutex};

const FLAG_DATA_LOST: u8 = 1;
const FLAG_CLAIMED_FOR_PUBLICATION: u8 = 2;
const FLAG_BEING_TRUNCATED: u8 = 4;
const FLAG_PUBLISHED: u8 = 8;
/// The value has failed but its file was not truncated, for example because a descriptor could still read it.
const FLAG_TRUNCATION_SKIPPED: u8 = 16;

/// Tracks whether a value that is being written has lost data. No lock in it is held for long, so other threads can
/// use it during a sync or a publication.
#[derive(Debug, Default)]
pub(crate) struct StagedState {
    marks: AtomicU8,
    history: Mutex<GrowthHistory>,
    /// The moment from which passthrough writes to the value were allowed.
    unseen_since: OnceLock<AmpleFreeSpaceToken>,
    /// The kind of the first error that lost data.
    loss: OnceLock<Kind>,
    /// The error kind of the first request for more space that was refused. Unlike `loss`, such a refusal lost no data.
    refusal: OnceLock<Kind>,
    /// The length of the prefix that fallocate has reserved on the disk.
    preallocated_bytes: AtomicU64,
    /// The length for which a close has found room.
    accepted_bytes: AtomicU64,
    /// The value is open through a descriptor that can read it back.
    is_readable: AtomicBool,
    /// The extended attributes whose last change was made by the value's own writer.
    own_attributes: Mutex<BTreeSet<String>>,
    /// Set for a put, but not for the edit of an existing value.
    refusals: Option<RefusalCounter>,
    is_counted_as_refused: AtomicBool,
}

impl StagedState {
    pub(in crate::store) fn of_put(refusals: RefusalCounter) -> StagedState {
        StagedState { refusals: Some(refusals), ..StagedState::default() }
    }

    /// Counts this put as refused for `cause`, unless it is counted already.
    pub(in crate::store) fn count_refusal(&self, cause: Shortage) {
        if let Some(refusals) = &self.refusals
            && !self.is_counted_as_refused.swap(true, Ordering::AcqRel)
        {
            refusals.count(cause, self.is_published());
        }
    }

    /// Counts this put as refused if `error` is a lack of room.
    pub(crate) fn count_if_refused(&self, error: &Error) {
        error.shortage().into_iter().for_each(|cause| self.count_refusal(cause));
    }

    /// Marks the value as incomplete. Later reads, writes, syncs and closes fail with the errno of the first cause.
    pub(crate) fn mark_failed_with_cause(&self, cause: &Error) {
        self.count_if_refused(cause);
        if !self.has_failed() {
            self.loss.get_or_init(|| match cause.kind() {
                kind @ (Kind::NoSpace | Kind::TenantQuota) => kind,
                // Only the errno is kept: a kind such as Busy or NotFound would make callers retry.
                _ => Kind::Io(cause.errno()),
            });
        }
        self.mark_failed();
    }

    /// Marks the value as incomplete for lack of room, unless a publication has claimed it.
    pub(in crate::store) fn fail_for_no_space_unless_claimed(&self, cause: &Error) {
        if self.marks.load(Ordering::Acquire) & FLAG_CLAIMED_FOR_PUBLICATION == 0 {
            self.count_if_refused(cause);
            self.loss.get_or_init(|| cause.kind());
            self.mark_failed_unless_claimed();
        }
    }

    /// Records that a request to extend the value was refused for lack of space. The value can still be published,
    /// unless its writer leaves it empty.
    pub(crate) fn note_growth_refused(&self, cause: &Error) {
        self.count_if_refused(cause);
        if matches!(cause.kind(), Kind::NoSpace | Kind::TenantQuota) && !self.has_failed() {
            self.refusal.get_or_init(|| cause.kind());
        }
    }

    /// Returns whether the value has lost data or was refused space.
    pub(crate) fn has_failed_or_was_refused_space(&self) -> bool {
        self.refusal.get().is_some() || self.has_failed()
    }

    pub(crate) fn is_published(&self) -> bool {
        self.marks.load(Ordering::Acquire) & FLAG_PUBLISHED != 0
    }

    /// Fails if the value is unpublished and may have lost data.
    pub(crate) fn require_no_data_lost(&self) -> Result<()> {
        if self.is_published() || !self.has_failed() { Ok(()) } else { Err(self.failure_error()) }
    }

    /// Returns the error that says why the value cannot be published.
    pub(crate) fn failure_error(&self) -> Error {
        let kind = if self.has_failed() { self.loss.get() } else { self.refusal.get() };
        let kind = kind.copied().unwrap_or(Kind::NoSpace);
        let lost = Error::new(
            kind,
            "the value was discarded: it is larger than the quota, a write to it failed, or it could \
                 not be published",
        );
        match kind {
            // Report a disk error with the system's own message, which the status shows.
            Kind::Io(errno) if lost.is_of_disk() => {
                Error::os("the value is lost", std::io::Error::from_raw_os_error(errno))
            }
            _ => lost,
        }
    }

    /// Records a successful fallocate. The daemon may not see a write fail on a full disk, so it discards values that were
    /// written during a shortage, except within a preallocated range. If a write may be lost already, the range is not marked
    /// as preallocated.
    pub(in crate::store) fn note_allocation(
        &self,
        range: Allocation,
        size_before: u64,
        headroom: &FreeSpaceSampleState,
    ) {
        if range.mode & !(libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_ZERO_RANGE) != 0 {
            return self.note_deallocation(range.offset);
        }
        let is_adjacent = range.offset <= self.preallocated_bytes.load(Ordering::Acquire);
        if is_adjacent && !self.may_have_lost_write_to_full_disk(size_before, headroom) {
            self.preallocated_bytes.fetch_max(range.offset.saturating_add(range.length), Ordering::AcqRel);
        }
    }

    /// Records that blocks from `offset` on may have been freed.
    pub(crate) fn note_deallocation(&self, offset: u64) {
        self.preallocated_bytes.fetch_min(offset, Ordering::AcqRel);
    }

    /// Returns whether fallocate has reserved the first `size_bytes` of the value, so that no write within them can
    /// fail on a full disk.
    pub(in crate::store) fn is_preallocated(&self, size_bytes: u64) -> bool {
        size_bytes.max(1) <= self.preallocated_bytes.load(Ordering::Acquire)
    }

    /// Records that a close has found room for `size_bytes`, so that a later shortage does not cost the value. 0 ends that.
    pub(in crate::store) fn set_accepted_bytes(&self, size_bytes: u64) {
        self.accepted_bytes.store(size_bytes, Ordering::Release);
    }

    pub(in crate::store) fn is_accepted(&self, size_bytes: u64) -> bool {
        size_bytes.max(1) <= self.accepted_bytes.load(Ordering::Acquire)
    }

    /// Records that the value is open for reading too. Returns whether that is new.
    pub(in crate::store) fn mark_open_for_reading(&self) -> bool {
        !self.is_readable.swap(true, Ordering::AcqRel)
    }

    /// Notes that this value's writer made the last change to the extended attribute `name`. The publication then keeps
    /// that change instead of inheriting the attribute from the replaced value.
    pub(crate) fn note_xattr_changed_by_writer(&self, name: &str) {
        self.own_attributes.lock().insert(name.to_owned());
    }

    pub(crate) fn note_xattr_changed_by_other(&self, name: &str) {
        self.own_attributes.lock().remove(name);
    }

    pub(in crate::store) fn is_xattr_changed_by_writer(&self, name: &str) -> bool {
        self.own_attributes.lock().contains(name)
    }

    pub(in crate::store) fn is_readable(&self) -> bool {
        self.is_readable.load(Ordering::Acquire)
    }

    /// Marks the value as incomplete, so that it is never published.
    pub(in crate::store) fn mark_failed(&self) {
        self.marks.fetch_or(FLAG_DATA_LOST, Ordering::AcqRel);
    }

    /// Marks the value as incomplete, unless a publication has claimed it. Returns true if the value was marked; only
    /// then may the caller truncate the file.
    pub(in crate::store) fn mark_failed_unless_claimed(&self) -> bool {
        let unclaimed = |marks| (marks & FLAG_CLAIMED_FOR_PUBLICATION == 0).then_some(marks | FLAG_DATA_LOST);
        self.marks.try_update(Ordering::AcqRel, Ordering::Acquire, unclaimed).is_ok()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.marks.load(Ordering::Acquire) & FLAG_DATA_LOST != 0
    }

    pub(in crate::store) fn allow_passthrough(&self, headroom: &FreeSpaceSampleState) {
        if let Some(now) = headroom.token_if_space_is_ample() {
            self.unseen_since.get_or_init(|| now);
        }
    }

    pub(crate) fn allows_passthrough(&self) -> bool {
        self.unseen_since.get().is_some()
    }

    /// Returns whether a passthrough write to a value of this length may have failed on a full disk, unnoticed.
    pub(in crate::store) fn may_have_lost_write_to_full_disk(
        &self,
        size_bytes: u64,
        headroom: &FreeSpaceSampleState,
    ) -> bool {
        !self.is_preallocated(size_bytes)
            && self.unseen_since.get().is_some_and(|&since| headroom.was_nearly_full_since(since))
    }

    /// Adds a periodic measurement of the file's size to the value's history of growth.
    pub(in crate::store) fn add_size_sample_to_growth_history(&self, found: FileSizeSample) {
        let has_failed = self.has_failed();
        self.history.lock().add_sample(found, has_failed);
    }

    pub(in crate::store) fn last_growth(&self) -> LastGrowth {
        self.history.lock().last
    }

    /// Returns whether the value's file is being truncated at this moment.
    pub(in crate::store) fn is_being_truncated(&self) -> bool {
        self.marks.load(Ordering::Acquire) & FLAG_BEING_TRUNCATED != 0
    }

    /// Returns whether the failed value's file was left untruncated, for example because a descriptor could read it.
    pub(in crate::store) fn was_truncation_skipped(&self) -> bool {
        self.marks.load(Ordering::Acquire) & FLAG_TRUNCATION_SKIPPED != 0
    }

    /// Marks a value as failed and truncates its file, unless a publication has claimed it. The writer gets the
    /// error when it closes the file. `may_truncate` is called first, to hide the value from readers; if it
    /// returns false, the file is kept.
    ///
    /// On a busy disk the truncation takes long, and blocks the value's writer but no other. With
    /// `in_background` it runs on a new thread, and this call returns at once.
    pub(in crate::store) fn fail_and_truncate_unless_claimed(
        self: &Arc<Self>,
        file: &Arc<File>,
        in_background: bool,
        may_truncate: impl Fn() -> bool + Clone + Send + 'static,
    ) {
        if !self.mark_failed_unless_claimed()
            || self.marks.fetch_or(FLAG_BEING_TRUNCATED, Ordering::AcqRel) & FLAG_BEING_TRUNCATED != 0
        {
            return;
        }
        let run = {
            let state = Arc::clone(self);
            let file = Arc::clone(file);
            move || {
                stall!("staged.empty");
                if !may_truncate() {
                    state.marks.fetch_or(FLAG_TRUNCATION_SKIPPED, Ordering::AcqRel);
                } else if let Err(e) = os::truncate(&*file, 0) {
                    log::warn!("cannot truncate a discarded value: {e}");
                }
                state.marks.fetch_and(!FLAG_BEING_TRUNCATED, Ordering::AcqRel);
            }
        };
        if !in_background || sync::spawn("fencefs-empty", run.clone()).is_err() {
            run();
        }
    }

    /// Claims the value for a publication, so that it cannot be truncated. `None` if the value has failed.
    pub(in crate::store) fn claim_for_publication(self: &Arc<Self>) -> Option<PublicationClaim> {
        let whole = |marks| (marks & FLAG_DATA_LOST == 0).then_some(marks | FLAG_CLAIMED_FOR_PUBLICATION);
        self.marks.try_update(Ordering::AcqRel, Ordering::Acquire, whole).ok()?;
        Some(PublicationClaim { state: Arc::clone(self) })
    }
}

/// A publication's claim on a staged value, which keeps the value from being discarded and truncated. Dropping the claim
/// without calling [`PublicationClaim::mark_published`] returns the value to the ordinary staged state.
pub(in crate::store) struct PublicationClaim {
    state: Arc<StagedState>,
}

impl PublicationClaim {
    /// Marks the value as published, which makes the claim permanent.
    pub(in crate::store) fn mark_published(self) {
        self.state.marks.fetch_or(FLAG_PUBLISHED, Ordering::AcqRel);
    }
}

impl Drop for PublicationClaim {
    fn drop(&mut self) {
        if !self.state.is_published() {
            self.state.marks.fetch_and(!FLAG_CLAIMED_FOR_PUBLICATION, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::scheduled::{self, allow_thread_switch};

    #[test]
    fn what_is_claimed_is_not_emptied_and_what_is_emptied_is_not_claimed() {
        let state = Arc::new(StagedState::default());
        let claim = state.claim_for_publication().expect("it is whole");
        assert!(!state.mark_failed_unless_claimed() && !state.has_failed());
        drop(claim);
        assert!(
            state.mark_failed_unless_claimed()
                && state.has_failed()
                && state.claim_for_publication().is_none()
        );
        assert!(state.mark_failed_unless_claimed(), "what is lost may be emptied again");
        let state = Arc::new(StagedState::default());
        state.claim_for_publication().expect("it is whole").mark_published();
        assert!(!state.mark_failed_unless_claimed());
    }

    /// Races a publication against a thread that truncates the value, which must be published whole or not at all.
    fn publication_beside_the_watch(claim: fn(&Arc<StagedState>) -> Option<PublicationClaim>) {
        let state = Arc::new(StagedState::default());
        let file = Arc::new(tempfile::tempfile().unwrap());
        os::truncate(&*file, 5).unwrap();
        let watch = shuttle::thread::spawn({
            let state = Arc::clone(&state);
            let file = Arc::clone(&file);
            move || state.fail_and_truncate_unless_claimed(&file, true, || true)
        });
        let published = claim(&state).map(|claim| {
            allow_thread_switch();
            claim.mark_published();
        });
        watch.join().unwrap();
        let left = os::stat(&*file).unwrap().size_bytes;
        assert_eq!(left, if published.is_some() { 5 } else { 0 }, "published and emptied, or neither");
    }

    #[test]
    fn in_every_order_a_value_is_published_whole_or_not_at_all() {
        scheduled::explore_interleavings(1000, || {
            publication_beside_the_watch(StagedState::claim_for_publication)
        });
    }

    #[test]
    fn a_claim_that_looks_before_it_takes_is_found() {
        let look_and_take = |state: &Arc<StagedState>| {
            let whole = !state.has_failed();
            whole.then(|| {
                state.marks.fetch_or(FLAG_CLAIMED_FOR_PUBLICATION, Ordering::AcqRel);
                PublicationClaim { state: Arc::clone(state) }
            })
        };
        let found =
            scheduled::find_failing_interleaving(1000, move || publication_beside_the_watch(look_and_take));
        assert!(found.contains("published and emptied"), "{found}");
    }
}
