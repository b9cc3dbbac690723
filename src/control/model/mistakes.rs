//! (tests) Mistakes that the protocol exists to prevent. Each test plants one mistake in a configuration that is correct
//! without it, and expects the named invariant to fail.

use super::invariants::*;
use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mistake {
    /// `ledger.poll` returns each request only once.
    DestructivePoll,
    /// Submitting the same id again makes a new request.
    RepeatIsNew,
    /// `publish.commit` writes into the tenant's current epoch directory, whatever epoch the writer was told.
    NoEpochCheck,
    /// The removal is acknowledged (`ledger.ack`) before the store has recorded it as applied (`removal.marker`).
    AckBeforeMarker,
    /// The removal is recorded as applied (`removal.marker`) before the files are deleted (`removal.delete`).
    MarkerBeforeDelete,
    /// The tenants take writes again (`removal.open`) before the removal is acknowledged (`ledger.ack`).
    OpenBeforeAck,
    /// The files move to the trash (`removal.trash`) before their names leave the index (`removal.hide`).
    TrashBeforeHide,
    /// The caller is answered before the scope's values are hidden (`removal.accept`), which happens only later.
    AnswersFirst,
    /// The removal does not sync its deletions to the disk (`removal.sync`).
    NoSync,
    /// The removal does not wait for the writes that are being published (`removal.drain`).
    NoDrain,
    /// A failure of `removal.delete` is ignored, and `removal.verify` does not check for remaining records.
    NoVerify,
    /// Staged values are neither deleted nor checked by `removal.verify`.
    StagedStays,
    /// A removal deletes and verifies only its own `.trash/<generation>`, not its tenants' trash from earlier removals.
    OwnTrashAlone,
    /// A request for one tenant removes all tenants.
    GlobalInstead,
    /// A failed removal sets the tenant's usage counters to zero.
    CountersOnFailure,
    /// After a start, a pending scope reports zero usage although its records were never counted.
    UncountedIsZero,
    /// A start loads the records of every epoch directory, even those of removed epochs.
    Revives,
    /// A start takes a tenant's epoch from the names of its directories.
    EpochFromNames,
    /// A starting daemon loads and serves the tenants of a removal that is still unfinished.
    ScansPending,
    /// Each scope has its own sequence of generations.
    CountersPerScope,
    /// A global acknowledgement covers the tenants' later requests.
    AckTooFar,
    /// A scope's pending entry takes the mode of its latest request, although an earlier request is physical.
    ModeOfTheFloor,
    /// A removal of all tenants that only hides keys also settles a tenant's pending removal that must delete its files.
    ModeOfOneScope,
    /// `removal.open` also reopens the tenants that a later removal has closed.
    OpensForAll,
    /// `removal.open` trusts the tenant's epoch, which after a start may be that of an unacknowledged removal.
    OpensByEpoch,
}

macro_rules! mistakes {
    ($($test:ident: $mistake:ident in $protocol:ident breaks $invariant:ident;)*) => {
        $(#[test]
        fn $test() {
            breaks($protocol(), Mistake::$mistake, $invariant);
        })*
    };
}

mistakes! {
    a_destructive_poll: DestructivePoll in tenant_and_global breaks NEVER_LOST;
    a_repeat_that_is_new: RepeatIsNew in two_crashes_and_lost_answers breaks ONE_REQUEST;
    no_epoch_check: NoEpochCheck in one_tenant breaks NOTHING_STALE;
    an_ack_before_the_marker: AckBeforeMarker in tenant_and_global breaks MARKER_FIRST;
    a_marker_before_the_deletion: MarkerBeforeDelete in tenant_and_global breaks EMPTY_FIRST;
    open_before_the_ack: OpenBeforeAck in tenant_and_global breaks READY_LAST;
    trash_before_hide: TrashBeforeHide in writers_and_failure breaks OUT_OF_SIGHT;
    an_answer_before_the_fence_closes: AnswersFirst in tenant_and_global breaks BOUNDARY;
    no_sync: NoSync in tenant_and_global breaks LEFT_NOTHING;
    no_drain: NoDrain in writers_and_failure breaks NOTHING_STALE;
    no_verification: NoVerify in writers_and_failure breaks EMPTY_FIRST;
    staged_values_that_stay: StagedStays in one_tenant breaks LEFT_NOTHING;
    trash_of_one_generation_alone: OwnTrashAlone in logical_tenant_and_global breaks LEFT_NOTHING;
    a_global_removal_instead: GlobalInstead in one_tenant breaks NO_OTHER_VALUE;
    counters_zeroed_on_failure: CountersOnFailure in writers_and_failure breaks COUNTERS;
    uncounted_is_zero: UncountedIsZero in tenant_and_global breaks COUNTERS;
    a_revived_epoch: Revives in logical_tenant_and_global breaks NOTHING_STALE;
    an_epoch_from_names: EpochFromNames in tenant_and_global breaks NOTHING_STALE;
    a_scan_of_a_pending_scope: ScansPending in tenant_and_global breaks READY_LAST;
    a_sequence_per_scope: CountersPerScope in tenant_and_global breaks GLOBAL_DOMINATES;
    an_ack_that_goes_too_far: AckTooFar in tenant_and_global breaks GLOBAL_DOMINATES;
    a_logical_floor_over_a_physical: ModeOfTheFloor in tenant_both_ways breaks LOGICAL_APART;
    a_logical_global_over_a_physical_tenant: ModeOfOneScope in tenant_and_logical_global breaks LOGICAL_APART;
    open_for_all: OpensForAll in tenant_and_global breaks READY_LAST;
    open_by_the_epoch: OpensByEpoch in tenant_and_global breaks READY_LAST;
}
