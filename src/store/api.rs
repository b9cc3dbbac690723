//! The methods of [`Store`] that only pass a call to an owner.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use super::Store;
use super::index::NodeId;
use super::index::home::TenantEpoch;
use super::removal::remove::{ForgetNames, Removal, ScopeState};
use crate::error::{Error, Result};
use crate::key::{Key, Tenant};
use crate::os::{Timespec, XattrMode};
use crate::scope::{Generation, Scope};

impl Store {
    /// Entries of the attached directory that no removal takes, when one last looked, or the start did; `None` without such a
    /// directory.
    pub fn left_alone(&self) -> Option<u64> {
        self.removing().left_alone()
    }

    /// Whether removals keep the directories of the tenant whose directory this is.
    pub(crate) fn keeps_directories(&self, tenant_dir: NodeId) -> Result<bool> {
        self.removing().keeps_directories(tenant_dir)
    }

    /// Sets that, durably.
    pub(crate) fn set_keeps_directories(&self, tenant_dir: NodeId, keeps: bool) -> Result<()> {
        self.removing().set_keeps_directories(tenant_dir, keeps)
    }

    /// Proves that everything below a tenant's directory is that tenant's, or says what is not. A global scope needs
    /// no such proof: it never takes what is not a record either. Only what is known to hold values must be of a kind that
    /// can be cleared.
    ///
    /// # Errors
    /// [`Kind::UnprovenOwnership`], with the path; [`Kind::UnknownTenant`]; [`Kind::UnsupportedCleanup`], with the path.
    pub fn prove_ownership(&self, scope: &Scope) -> Result<()> {
        self.removing().prove_ownership(scope)
    }

    /// A removal is accepted. When this returns, nobody finds anything of its scope from before, by whatever name, and no
    /// mutation is admitted that it would take: such a one waits for the removal's end. Nothing is deleted yet.
    ///
    /// The fences are what hides: as long as one is closed, all that its tenant holds is from before (`Index::is_hidden`).
    /// So this takes no longer for many keys, and it cannot fail.
    pub fn accept_removal(&self, removal: &Removal) {
        self.removing().accept_removal(removal)
    }

    /// Whether a removal of this scope, up to this generation, was accepted and is not over.
    pub fn has_accepted(&self, removal: &Removal) -> bool {
        self.removing().has_accepted(removal)
    }

    /// Who is to forget names when a removal is accepted.
    pub fn on_accepted(&self, forget_names: ForgetNames) {
        self.removing().on_accepted(forget_names)
    }

    /// One attempt at a removal, up to the counters. May be repeated, also after a restart.
    ///
    /// # Errors
    /// Whatever the disk says, with the path; the scope stays closed and counted. [`Kind::Busy`] when the store is
    /// being closed.
    pub fn remove(&self, removal: &Removal) -> Result<()> {
        self.removing().remove(removal)
    }

    /// The removal is acknowledged: the scope is ready under its new epoch, unless a later removal holds it.
    pub fn open_scope(&self, scope: &Scope, generation: Generation) -> Result<()> {
        self.removing().open_scope(scope, generation)
    }

    /// Shows in the status that an attempt failed. One that did not get as far as the fence leaves the scope closed too:
    /// it is not ready until the removal is.
    pub fn note_removal_failed(&self, scope: &Scope, generation: Generation, error: &Error) {
        self.removing().note_removal_failed(scope, generation, error)
    }

    /// The scopes that are closed.
    pub fn closed_scopes(&self) -> Vec<(Scope, ScopeState)> {
        self.removing().closed_scopes()
    }

    /// The state of a scope that is closed.
    pub fn scope_state(&self, scope: &Scope) -> Option<ScopeState> {
        self.removing().scope_state(scope)
    }

    /// Records that the removal of a scope for this generation has deleted, so far or in all.
    pub fn removed_records(&self, scope: &Scope, generation: Generation) -> u64 {
        self.removing().removed_records(scope, generation)
    }

    /// Deletes what logical removals, and the crashes of others, left in the trash; whether something was there.
    /// What belongs to a scope that is closed is left to its removal.
    pub fn collect_trash(&self) -> Result<bool> {
        self.removing().collect_trash()
    }

    /// Has long work end where it is: the store is about to be closed.
    pub fn stop_removals(&self) {
        self.removing().stop_removals()
    }

    /// Whether long work is to end.
    pub fn is_stopping(&self) -> bool {
        self.removing().is_stopping()
    }

    /// Evicts until `percent` of the quota is used: the control file's `evict`. How many went.
    pub fn evict_to_percent(&self, percent: u8) -> u64 {
        self.capacity().evict_to_percent(percent)
    }

    /// Has the store leave so many bytes of the backing filesystem free for other programs.
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.capacity().set_min_free_bytes(bytes)
    }

    /// Room for a value that is being written to have so many bytes.
    #[deprecated(note = "the store checks the room for a staged value itself")]
    pub fn room_to_stage(&self, bytes: u64) -> Result<()> {
        self.capacity().room_to_stage(bytes)
    }

    /// Room for a value that is edited in place to end at `end`; where there is none it is lost, as what is evicted.
    pub fn room_to_edit(&self, id: NodeId, file: &File, end: u64) -> Result<()> {
        self.capacity().room_to_edit(id, file, end)
    }

    /// [`Kind::NoSpace`] where a value that is edited in place has outgrown the quota: then it is gone.
    pub fn keeps_edit(&self, id: NodeId) -> Result<()> {
        self.capacity().keeps_edit(id)
    }

    /// Whether a node's tenant never evicts: then [`Store::grant`] must be asked before its file grows.
    pub fn needs_grant(&self, id: NodeId) -> bool {
        self.capacity().needs_grant(id)
    }

    /// Grants a file that is open for writing the space up to `end`, and at least its length. `false` in a tenant that evicts,
    /// where nothing is granted.
    ///
    /// # Errors
    /// [`Kind::TenantQuota`]; [`Kind::NoSpace`] where the store or its disk has no room.
    pub fn grant(&self, id: NodeId, file: &File, end: u64) -> Result<bool> {
        self.capacity().grant(id, file, end)
    }

    /// Has `truncate` set the length of a file that is open for writing. Its grant, if it needs one, follows the length.
    pub fn resize(
        &self,
        id: NodeId,
        file: &File,
        size_bytes: u64,
        truncate: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.capacity().resize(id, file, size_bytes, truncate)
    }

    /// The store's quota in bytes.
    pub fn quota_bytes(&self) -> u64 {
        self.capacity().quota_bytes()
    }

    /// Most allocated bytes that one value can have: what eviction can free.
    #[deprecated(note = "the store refuses a larger value itself; see `Store::quota_bytes`")]
    pub fn largest_value_bytes(&self) -> u64 {
        self.capacity().largest_value_bytes()
    }

    /// Whether publishing `bytes` more would have to evict first.
    pub fn must_evict_for(&self, bytes: u64) -> bool {
        self.capacity().must_evict_for(bytes)
    }

    /// Counts again what a published value occupies.
    pub fn recount(&self, id: NodeId, file: &File) -> Result<()> {
        self.capacity().recount(id, file)
    }

    /// When a linked value's time is over; `None` while it lives for ever.
    pub fn deadline(&self, id: NodeId) -> Option<Timespec> {
        self.capacity().deadline(id)
    }

    /// How long a linked value lives yet; `None` while that is for ever.
    pub fn time_left(&self, id: NodeId) -> Option<Duration> {
        self.capacity().time_left(id)
    }

    /// Whether a linked value's time is over: it is there until the keeper comes, and nobody finds it.
    pub fn has_expired(&self, id: NodeId) -> bool {
        self.capacity().has_expired(id)
    }

    /// A key whose time is over gives way to what is made under its name.
    pub fn give_way(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        self.capacity().give_way(parent, name)
    }

    /// The same of a file that is no record yet, or none any more.
    pub fn set_ttl_of(&self, file: &File, seconds: Option<u64>) -> Result<bool> {
        self.capacity().set_ttl_of(file, seconds)
    }

    /// Allocated bytes and keys of the whole store, or of one tenant, with the quota that bounds them.
    pub fn usage(&self, tenant: Option<&Tenant>) -> (u64, u64, u64) {
        self.capacity().usage(tenant)
    }

    /// Refuses a write to a staged file that would take it past the quota. A write into allocated space needs no room.
    pub(crate) fn room_to_write_staged(&self, file: &File, offset: u64, bytes: u64) -> Result<()> {
        self.capacity().room_to_write_staged(file, offset, bytes)
    }

    /// The node of a key: its value, or the directory of its path.
    pub fn find_key(&self, tenant: &Tenant, key: &Key) -> Result<Option<NodeId>> {
        self.records().find_key(tenant, key)
    }

    /// Whether a linked value is served from the attached directory.
    pub fn is_attached(&self, id: NodeId) -> bool {
        self.records().is_attached(id)
    }

    /// The entry `name` of a directory; takes no reference.
    pub fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.records().child(parent, name)
    }

    /// Where a node stands, or stood when it lost its name.
    pub fn last_place(&self, id: NodeId) -> Result<(NodeId, Box<[u8]>)> {
        self.records().last_place(id)
    }

    /// Whether a node is a directory, or was one.
    pub fn is_directory(&self, id: NodeId) -> bool {
        self.records().is_directory(id)
    }

    /// Whether this is the directory of a tenant.
    pub fn is_tenant_dir(&self, id: NodeId) -> bool {
        self.records().is_tenant_dir(id)
    }

    /// Whether a node is a directory without a record.
    pub(crate) fn is_implied(&self, id: NodeId) -> bool {
        self.records().is_implied(id)
    }

    /// The home of a tenant by name.
    pub fn home(&self, tenant: &Tenant) -> Result<Arc<TenantEpoch>> {
        self.records().tenant_epoch(tenant)
    }

    /// The home, as of now, of the tenant that a node is of.
    pub fn home_of(&self, id: NodeId) -> Result<Arc<TenantEpoch>> {
        self.records().tenant_epoch_of(id)
    }

    /// Whether a linked node is pinned.
    pub fn is_pinned(&self, id: NodeId) -> bool {
        self.records().is_pinned(id)
    }

    /// Whether a value, all of which is written, is to be synced before it gets its name.
    pub fn syncs(&self, file: &File) -> Result<bool> {
        self.horizon.syncs(file)
    }

    /// A forecast of [`Store::syncs`] that needs no system call, for a file created at about this time.
    pub fn is_behind_horizon(&self, created: Timespec) -> bool {
        self.horizon.is_behind_horizon(created)
    }

    /// Makes everything durable that was done until now, and moves the horizon here: fsync of a directory. Those who come while that is
    /// under way share the next.
    pub fn sync_names(&self) -> Result<()> {
        self.horizon.sync_names()
    }

    /// The longest key that a tenant can have here, in bytes.
    #[deprecated(note = "use `Store::longest_name`")]
    pub fn longest_key(&self, tenant: &Tenant) -> usize {
        self.disk.longest_key(tenant)
    }

    /// Whether any record of the store may have an ACL: without one, nobody need look.
    pub fn has_acls(&self) -> bool {
        self.disk.has_acls()
    }

    /// From now on records of the store may have ACLs. Kept on disk, so that a restart knows.
    pub fn note_acls(&self) {
        self.disk.note_acls();
    }

    /// Writes an attribute that nobody counts yet. [`Kind::AttributesFull`] where there is no room for it and the disk has some.
    pub fn write_attribute(&self, file: &File, attribute: (&str, &[u8]), mode: XattrMode) -> Result<()> {
        let (name, value) = attribute;
        self.disk.write_attribute(file, name, value, mode)
    }

    /// Whether the disk had so much room at its last sample that no change of metadata needs an eviction.
    pub(crate) fn has_ample_room(&self) -> bool {
        self.disk.has_ample_room()
    }

    /// Shows in the status what went wrong beside an operation.
    pub fn note_error(&self, sentence: String) {
        self.errors.note_error(sentence)
    }

    /// The same of something that is done again and again: shown until it goes well. `what` begins the sentence: "cannot ...".
    pub fn note_work<T>(&self, what: &'static str, done: &Result<T>) {
        self.errors.note_work(what, done)
    }
}
