//! The checks after every step: the operation's result, every tenant's values, the quotas, and whether the counters
//! match the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::Verdict;
use super::actions::{LONG_AGO, epoch_attributes, node};
use super::disk::{bytes_below, is_count_right};
use super::limits::{Binding, MOST_KEYS};
use super::model::{Answer, Entry, Model, PERIOD_SECONDS, TENANTS, Tree, Value};
use super::skips::is_excused;
use super::steps::{Op, Path};
use super::world::{LOW_WATERMARK_PERCENT, STORE_QUOTA_BYTES, WRITERS, World};
use crate::config::{Checksum, TenantEviction};
use crate::error::{Kind, Result};
use crate::key::RecordKind;
use crate::key::TenantNumber;
use crate::os::RenameHow;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::counters::Reason;
use crate::store::records::open::OpenValue;
use crate::store::service::recovery::fsck::{self, FsckIssue};
use crate::store::space::lifetimes::ttl::own_ttl;
use crate::store::tests::fsck::{Heard, LOOK};
use crate::store::tests::{names_in, tenant};
use crate::store::values::reader::get::ReadFrom;
use crate::store::{NodeId, Store};

const BLOCK_BYTES: u64 = 4096;

macro_rules! require {
    ($holds:expr, $($failure:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($failure)+));
        }
    };
}
pub(super) use require;

/// What the store counts for a tenant.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Account {
    pub(super) bytes: u64,
    pub(super) keys: u64,
    /// The part of `bytes` that is in the attached Mooncake directory.
    pub(super) attached_bytes: u64,
}

/// The store's counters of evictions.
pub(super) struct Evictions {
    pub(super) for_room: u64,
    pub(super) bytes: u64,
    expired: u64,
    failed: u64,
}

impl Evictions {
    pub(super) fn since(&self, then: &Evictions) -> Evictions {
        Evictions {
            for_room: self.for_room - then.for_room,
            bytes: self.bytes - then.bytes,
            expired: self.expired - then.expired,
            failed: self.failed - then.failed,
        }
    }
}

/// The expected and the observed result of one step.
pub(super) struct Outcome<'a> {
    pub(super) op: &'a Op,
    pub(super) tenant: Option<&'static str>,
    pub(super) answer: Answer,
    pub(super) result: Result<()>,
    /// The state that the model has if the operation took effect.
    pub(super) after: Model,
    pub(super) evictions: Evictions,
    /// Whether a quota or the disk may have had too little room, so that the step may be refused or may evict.
    pub(super) is_tight: bool,
    /// An error was injected.
    pub(super) is_faulted: bool,
    pub(super) restarts: bool,
    /// Before the step, a directory rename still had records to move to their new keys.
    pub(super) was_moving: bool,
    pub(super) has_disk_failed: bool,
    /// The keys that the policy could choose next before the step, if the step is a put under `--max-keys`.
    pub(super) next_victim: Vec<Path>,
    /// The staged values that the step removes, if it is a removal that runs at once.
    pub(super) staged: Vec<NodeId>,
    /// Bytes of keys open before the step. The step may evict a key whose descriptor a client holds, which frees no space.
    pub(super) protected_bytes: u64,
    /// Before the step, clients may have had deleted records open. Their tenant stays in memory until the next poll.
    pub(super) had_loans: bool,
    /// The bytes on disk before the step, for each tenant whose usage an error during an open edit may have falsified.
    pub(super) doubted_bytes: BTreeMap<&'static str, u64>,
}

impl World<'_> {
    pub(super) fn check(&mut self, mut outcome: Outcome<'_>) -> Verdict {
        self.check_answer(&outcome)?;
        let seen = self.observe().map_err(|e| format!("the store cannot be read: {e}"))?;
        if let (Op::MakeTenant(_) | Op::RemoveTenant(_) | Op::SetLimits(..) | Op::RetryLimits, Err(_)) =
            (outcome.op, &outcome.result)
            && (outcome.is_faulted || self.is_full && !matches!(outcome.op, Op::MakeTenant(_)))
        {
            self.in_doubt.extend(outcome.tenant);
        }
        self.expect_kept_directories(&mut outcome, &seen);
        self.expect_left_in_buckets(&mut outcome, &seen);
        let accounts = self.read_accounts();
        let mut verdicts = self
            .allowed_states(&outcome, &seen)
            .into_iter()
            .map(|state| self.compare(&outcome, &state, &seen, &accounts));
        let first = verdicts.next().expect("one state is always allowed");
        if first.is_err() && !verdicts.any(|verdict| verdict.is_ok()) {
            return first.map_err(|failure| format!("{failure} (the answer was {:?})", outcome.result));
        }
        self.check_counters(&outcome, &seen)?;
        self.check_quotas(&outcome, &seen)?;
        self.check_limits(&outcome, &seen)?;
        self.check_isolation(&outcome, &seen)?;
        self.check_open_files(&outcome)?;
        self.check_survivors(&outcome)?;
        if outcome.restarts {
            self.in_doubt.clear();
        }
        (self.model, self.accounts) = (seen, self.read_accounts());
        self.check_get(outcome.op)
    }

    pub(super) fn evictions(&self) -> Evictions {
        let counters = &self.store().counters;
        let expired = counters.evictions[Reason::Expired as usize].load(Ordering::Relaxed);
        Evictions {
            for_room: counters.evicted_keys() - expired,
            bytes: counters.evicted_bytes.load(Ordering::Relaxed),
            expired,
            failed: counters.eviction_errors.load(Ordering::Relaxed),
        }
    }

    pub(super) fn read_accounts(&self) -> BTreeMap<&'static str, Account> {
        let account = |name: &'static str| {
            let number = self.store().tenant_epoch(&tenant(name)).ok()?.number;
            let index = self.store().index.lock();
            let attached = index
                .linked_slots()
                .filter(|&s| index.at(s).tenant == number && index.is_attached(index.id_of(s)));
            let attached_bytes =
                attached.map(|s| index.at(s).bytes()).sum::<u64>() + index.attached.shadow_bytes(number);
            let entry = index.tenant(number);
            Some((
                name,
                Account {
                    bytes: entry.charged_bytes(),
                    keys: entry.usage.keys - entry.hidden.keys,
                    attached_bytes,
                },
            ))
        };
        TENANTS.into_iter().filter_map(account).collect()
    }

    /// Returns whether space is so short that the operation may be refused, or may evict. The estimate errs by a few blocks
    /// towards true.
    pub(super) fn is_tight(&self, op: &Op) -> bool {
        let length_of = |path: &Path| self.model.value(path).map_or(0, |value| value.bytes.len() as u64);
        // Allow for a full copy of each value: an attached Mooncake value is copied into the store before it changes.
        let cost_of =
            |path: &Path| self.model.within(path).map(|path| length_of(path) + 2 * BLOCK_BYTES).sum::<u64>();
        let adds = match op {
            Op::Put { data, .. } | Op::Open { data, .. } | Op::OpenUnnamed { data, .. } => data.length as u64,
            Op::Edit { path, offset, data } => cost_of(path) + (offset + data.length) as u64,
            Op::Truncate { path, length } => cost_of(path) + *length as u64,
            Op::Rename { from, to, .. } => cost_of(from) + cost_of(to),
            Op::Pin(path, _)
            | Op::Retain(path, _)
            | Op::SetTtl(path, _)
            | Op::Age(path)
            | Op::Hold { path, .. } => cost_of(path),
            // Background eviction starts to delete empty directories when usage is within a tenth of a limit.
            Op::Background => STORE_QUOTA_BYTES / 10,
            _ => 0,
        };
        let written: u64 =
            self.writers.iter().flatten().map(|writer| writer.data.length as u64 + 2 * BLOCK_BYTES).sum();
        let moving: usize = self
            .store()
            .index
            .lock()
            .tenants()
            .iter()
            .filter_map(|t| t.tenant_epoch.relocation.record_moves_left())
            .sum();
        let needs = adds + written + (3 + moving as u64) * BLOCK_BYTES;
        let low = |size: u64| size * u64::from(LOW_WATERMARK_PERCENT) / 100;
        let is_near_quota = |(name, account): (&&str, &Account)| {
            let is_involved = self.tenant_of(op).is_none_or(|own| own == *name);
            is_involved
                && self.model.limits_of(name).quota_bytes.is_some_and(|quota| {
                    account.bytes + self.deleted_open_bytes(Some(name)) + needs > low(quota)
                })
        };
        // A tenant with a quota is sure of empty keys only up to an eighth of all keys.
        let has_many_empty_keys = |name: &'static str| {
            let is_empty = |path: &&Path| {
                path.tenant == name && self.model.value(path).is_some_and(|it| it.bytes.is_empty())
            };
            self.model.limits_of(name).quota_bytes.is_some()
                && self.model.tree.keys().filter(is_empty).count() as u64 >= MOST_KEYS / 8
        };
        let used: u64 = self.accounts.values().map(|account| account.bytes).sum();
        self.is_full
            || matches!(op, Op::Evict { .. })
            || self.is_squeezed
            || self.store().index.lock().unlinked_bytes() > STORE_QUOTA_BYTES
            || used + needs + if self.is_under_pressure { written } else { 0 } > low(STORE_QUOTA_BYTES)
            || self.binding.counts_keys() && self.binding_use().1 + WRITERS as u64 + 2 > low(MOST_KEYS)
            || self.binding.counts_keys() && self.tenant_of(op).is_some_and(has_many_empty_keys)
            || self.accounts.iter().any(is_near_quota)
            || matches!(op, Op::Close { writer } if self.writers[*writer].as_ref().is_some_and(|w| w.staged.is_doomed()))
    }

    /// Whether an operation only frees space, so that no lack of room may stop it.
    fn only_frees(&self, op: &Op) -> bool {
        let is_own = |path: &Path| self.accounts[path.tenant].attached_bytes == 0;
        match op {
            Op::Truncate { path, length } => {
                is_own(path) && self.model.value(path).is_some_and(|v| *length < v.bytes.len())
            }
            // An empty put stands for an open with O_TRUNC. Only short keys qualify, because a longer key's record
            // needs a block.
            Op::Put { path, data, pinned: false } if data.length == 0 && path.key.len() <= 20 => {
                let is_within_quota = self
                    .model
                    .limits_of(path.tenant)
                    .quota_bytes
                    .is_none_or(|quota| self.accounts[path.tenant].bytes <= quota);
                // An empty value, or one that is all hole, has no block to free.
                let has_data =
                    self.model.value(path).is_some_and(|value| value.bytes.iter().any(|b| *b != 0));
                is_own(path) && has_data && is_within_quota && !self.is_moving()
            }
            Op::Pin(path, false) | Op::Retain(path, 0) => is_own(path),
            Op::Get(_) | Op::Unlink(_) | Op::Supersede(_) | Op::RemoveDir(_) | Op::RemoveTenant(_) => true,
            Op::Remove { .. } | Op::FinishRemovals | Op::CollectTrash => true,
            _ => false,
        }
    }

    fn check_answer(&self, outcome: &Outcome<'_>) -> Verdict {
        let Outcome { op, answer, result, is_faulted, is_tight, evictions, .. } = outcome;
        require!(
            *is_faulted || evictions.failed == 0,
            "an eviction fails on a sound disk: {:?}",
            self.store().reporter.status().last_error
        );
        require!(
            *is_faulted || *is_tight || evictions.for_room == 0,
            "keys are evicted although there is room"
        );
        let Err(e) = result else {
            require!(
                !matches!(answer, Answer::Refused(_)),
                "an operation succeeds that must not: {answer:?}"
            );
            return Ok(());
        };
        // A value that lost data in an earlier step reports that error at its close.
        let is_lost = matches!(op, Op::Close { .. }) && *is_tight && self.has_met_errors;
        if is_excused("an error is justified", &[(*is_faulted, "a fault"), (is_lost, "an earlier error")])
            || [Answer::Refused(e.kind()), Answer::DoneOrRefused(e.kind())].contains(answer)
        {
            return Ok(());
        }
        // The operation may have evicted its own key, or its directory, to make room.
        let lacks_room = matches!(e.kind(), Kind::NoSpace | Kind::TenantQuota)
            || e.kind() == Kind::NotFound && evictions.for_room > 0;
        require!(lacks_room, "an operation fails that should not: {e}; expected {answer:?}");
        require!(!self.only_frees(op), "lack of room blocks what frees space: {e}");
        // A nearly full disk refuses a tenant with too many deleted files open ("Writes in progress", docs/capacity.md).
        let is_disk_short = matches!(self.binding, Binding::MinFree | Binding::Disk);
        let is_hoarding = is_disk_short && outcome.tenant.is_some_and(|name| self.hoards(name));
        if is_excused("a refusal is for lack of room", &[(is_hoarding && !is_tight, "hoarded files")]) {
            return Ok(());
        }
        require!(*is_tight, "an operation is refused although there is room: {e}");
        Ok(())
    }

    /// Reads everything that the store serves, without counting it as used.
    fn observe(&self) -> Result<Model> {
        let mut seen = Model::default();
        for name in TENANTS {
            let Ok(top) = self.store().tree.tenant_node(&tenant(name)) else { continue };
            seen.limits.insert(name, self.store().tree.tenant_limits(&tenant(name))?);
            read_tree(self.store(), top, Path::top(name), &mut seen.tree)?;
            // Every key should have a path. Add any that has none with a `?` prefix, so that the comparison fails and names
            // it.
            for entry in
                self.store().tree.list(self.store().tree.pathless_dir(&tenant(name))?, 0, usize::MAX)?.iter()
            {
                seen.tree.insert(
                    Path::top(name).join(&format!("?{}", entry.name.escape_ascii())),
                    Entry::Link(Vec::new()),
                );
            }
        }
        Ok(seen)
    }

    /// Some tenants are set to keep their directories, so a removal recreates them. This adds those directories to the
    /// expected state. If the whole removal ran in this step without a fault, every directory that had a record must
    /// exist. After any other removal, only the directories that the store actually has (`seen`) are expected.
    fn expect_kept_directories(&mut self, outcome: &mut Outcome<'_>, seen: &Model) {
        let is_undisturbed = matches!(outcome.op, Op::Remove { .. }) && !outcome.is_faulted;
        let (waiting, done): (BTreeSet<_>, _) =
            std::mem::take(&mut self.kept_dirs).into_iter().partition(|dir| self.is_closed(dir.tenant));
        self.kept_dirs = waiting;
        for dir in done {
            let is_owed = is_undisturbed && self.model.is_dir(&dir) && !self.unrecorded_dirs.contains(&dir);
            if is_owed || seen.is_dir(&dir) {
                outcome.after.tree.insert(dir, Entry::Dir);
            }
        }
    }

    /// After an error, an evicted value may remain in its Mooncake bucket file and reappear at the next start. This adds
    /// such values to the expected state, unless their key was written or removed after the eviction.
    fn expect_left_in_buckets(&mut self, outcome: &mut Outcome<'_>, seen: &Model) {
        let is_removed = |path: &Path| match outcome.op {
            Op::Remove { tenant, .. } => tenant.is_none_or(|name| name == path.tenant),
            _ if outcome.result.is_err() => false,
            Op::RemoveTenant(name) => *name == path.tenant,
            Op::RemoveDir(dir) => path.is_within(dir),
            Op::Rename { from, to, .. } => from != to && path.is_within(from),
            _ => false,
        };
        self.left_in_buckets.retain(|path| !is_removed(path) && !self.model.tree.contains_key(path));
        if outcome.restarts {
            for path in std::mem::take(&mut self.left_in_buckets) {
                if seen.tree.get(&path) != self.in_buckets.get(&path) {
                    continue;
                }
                for tree in [&mut self.model.tree, &mut outcome.after.tree] {
                    tree.entry(path.parent()).or_insert(Entry::Dir);
                    tree.entry(path.clone()).or_insert_with(|| self.in_buckets[&path].clone());
                }
            }
        } else if outcome.is_faulted {
            let expected = if outcome.result.is_ok() { &outcome.after } else { &self.model };
            let evicted = self.in_buckets.iter().filter(|(path, entry)| {
                **entry != Entry::Dir
                    && expected.tree.get(path) == Some(entry)
                    && !seen.tree.contains_key(path)
            });
            if outcome.evictions.for_room + outcome.evictions.expired > 0 {
                self.left_in_buckets.extend(evicted.map(|(path, _)| path.clone()));
            }
        }
    }

    /// Returns the states that the store may be in, given the operation's result and ignoring evictions.
    fn allowed_states(&self, outcome: &Outcome<'_>, seen: &Model) -> Vec<Model> {
        let before = self.model.clone();
        let mut after = outcome.after.clone();
        // A value that grows in place may exceed its tenant's limit on protected bytes, and then loses its protection.
        if let Op::Edit { path, .. } | Op::Truncate { path, .. } = outcome.op
            && let (Some(old), Some(now)) = (before.value(path), seen.value(path))
            && let Some(Entry::Value(expected)) = after.tree.get_mut(path)
            && (now.bytes.len() > old.bytes.len() || old.bytes.contains(&0))
            && now.retained == 0
        {
            expected.retained = 0;
        }
        // A value inherits a retention only within that limit too, and only if the disk has room for the attribute.
        let replaced = match outcome.op {
            Op::Rename { from, to, how: RenameHow::Replace } => Some((to.clone(), before.value(from))),
            Op::Put { path, .. } | Op::Name { path, .. } => Some((path.clone(), None)),
            Op::Close { .. } => {
                let is_new = |path: &&Path| {
                    before.value(path).map(|it| &it.bytes) != after.value(path).map(|it| &it.bytes)
                };
                after.tree.keys().find(is_new).map(|path| (path.clone(), None))
            }
            _ => None,
        };
        if let Some((path, source)) = replaced
            && let (Some(old), Some(now)) = (before.value(&path), seen.value(&path))
            && let Some(Entry::Value(expected)) = after.tree.get_mut(&path)
            && (now.bytes.len() > old.bytes.len()
                || old.bytes.contains(&0)
                || outcome.is_tight
                || self.is_full)
            && now.retained == source.map_or(0, |source| source.retained)
        {
            expected.retained = now.retained;
        }
        match outcome.op {
            _ if outcome.result.is_ok() => vec![after],
            // A removal hides its keys as soon as it is accepted, even if a later step fails.
            Op::Remove { .. } | Op::FinishRemovals => vec![after],
            Op::Edit { path, .. } if self.is_write_cut => {
                let mut cut = before;
                cut.tree.extend(seen.tree.get(path).map(|entry| (path.clone(), entry.clone())));
                vec![cut]
            }
            // An edit can fail at its close, for an exceeded quota, after its write has already taken effect.
            Op::Edit { .. } => vec![before, after],
            // A failed rename may have protected its source already. One by a copy leaves both keys if it cannot delete the old one.
            Op::Rename { from, to, .. }
                if outcome.is_faulted && before.tree.get(from).is_some_and(|entry| *entry != Entry::Dir) =>
            {
                let mut protected = before.clone();
                if let Some(Entry::Value(value)) = protected.tree.get_mut(from) {
                    value.inherit(before.value(to));
                }
                let both = [&before, &protected].map(|state| {
                    let mut both = after.clone();
                    both.tree.entry(from.clone()).or_insert_with(|| state.tree[from].clone());
                    both
                });
                [before, after, protected].into_iter().chain(both).collect()
            }
            _ if outcome.is_faulted => vec![before, after],
            _ => vec![before],
        }
    }

    /// Checks that the store holds exactly the `expected` state. A key may be missing only if eviction or expiry was
    /// allowed to delete it, and the store's counters show the deletion.
    fn compare(
        &self,
        outcome: &Outcome<'_>,
        expected: &Model,
        seen: &Model,
        accounts: &BTreeMap<&str, Account>,
    ) -> Verdict {
        let is_in_doubt = |name: &str| outcome.restarts && self.in_doubt.contains(name);
        for (path, entry) in &seen.tree {
            let wanted = expected.tree.get(path);
            let is_doubtful_tenant = path.key.is_empty() && is_in_doubt(path.tenant);
            require!(
                wanted == Some(entry) || is_doubtful_tenant,
                "a key has the wrong content: {path:?} is {entry:?}, not {wanted:?}"
            );
        }
        for (name, limits) in seen.limits.iter().filter(|(name, _)| !is_in_doubt(name)) {
            require!(
                *limits == expected.limits_of(name),
                "a tenant has the wrong limits: {name} has {limits:?}"
            );
        }
        let mut evicted = 0;
        let mut expired = 0;
        for (path, entry) in expected.tree.iter().filter(|(path, _)| !seen.tree.contains_key(path)) {
            let limits = expected.limits_of(path.tenant);
            if *entry == Entry::Dir {
                // Match the directory by its last name only, since the step may have renamed a directory above it.
                let is_it = |dir: &Path| dir.tenant == path.tenant && dir.name() == path.name();
                let is_implied = outcome.restarts && self.unrecorded_dirs.iter().any(is_it);
                // With so few inodes, a tenant's allowance of directories is tiny.
                let is_short = outcome.is_tight || self.binding == Binding::Inodes;
                let is_reclaimed = is_short && limits.evict == TenantEviction::Auto && !path.key.is_empty();
                require!(
                    is_implied || is_reclaimed || path.key.is_empty() && is_in_doubt(path.tenant),
                    "a directory is lost: {path:?}"
                );
            } else if expected.is_expired(path) {
                expired += 1;
            } else {
                evicted += 1;
                // If an in-place edit makes a value larger than every quota, the value is evicted even if it is
                // otherwise protected.
                if matches!(outcome.op, Op::Edit { path: edited, .. } if edited == path)
                    && limits.evict == TenantEviction::Auto
                {
                    continue;
                }
                require!(
                    limits.evict == TenantEviction::Auto,
                    "a tenant that never evicts loses a key: {path:?}"
                );
                require!(
                    !expected.value(path).is_some_and(Value::is_protected),
                    "a pinned or retained key is lost: {path:?}"
                );
                let before = self.accounts[path.tenant].bytes;
                let now = accounts[path.tenant].bytes;
                let is_own_pressure = outcome.tenant == Some(path.tenant)
                    || limits.quota_bytes.is_some_and(|quota| before > quota);
                let has_expiry = expected
                    .tree
                    .keys()
                    .any(|other| other.tenant == path.tenant && expected.is_expired(other));
                let excuses = [
                    (has_expiry && outcome.evictions.expired > 0, "an expiry"),
                    (outcome.was_moving, "a directory rename"),
                    (outcome.is_faulted, "a fault"),
                ];
                let keeps_reserve = now >= limits.reserve_bytes.unwrap_or(0);
                require!(
                    is_own_pressure || is_excused("a reserve is kept", &excuses) || keeps_reserve,
                    "a reserve is broken: {path:?} is evicted"
                );
            }
        }
        let Evictions { for_room, expired: counted_expired, failed, .. } = outcome.evictions;
        require!(
            evicted <= for_room + failed && evicted + expired <= for_room + counted_expired + failed,
            "keys are lost that were not evicted: {:?}",
            expected.tree.keys().filter(|path| !seen.tree.contains_key(path)).collect::<Vec<_>>()
        );
        Ok(())
    }

    fn records_of(&self, name: &str) -> PathBuf {
        self.store().path().join("data/t").join(name)
    }

    /// Whether, after an error, the tenant's usage may miss a block of an open in-place edit until that edit ends.
    fn is_count_in_doubt(&self, name: &str) -> bool {
        (self.has_met_errors || self.has_inherited_errors) && self.is_editing(Some(name))
    }

    pub(super) fn doubted_bytes(&self) -> BTreeMap<&'static str, u64> {
        let doubted = self.accounts.iter().filter(|(name, _)| self.is_count_in_doubt(name));
        doubted
            .map(|(name, account)| (*name, bytes_below(&self.records_of(name)) + account.attached_bytes))
            .collect()
    }

    fn check_counters(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        let store = self.store();
        require!(
            store.tree.check_index_consistency().is_empty(),
            "the index is inconsistent: {:?}",
            store.tree.check_index_consistency()
        );
        // Measure the scheduled records again now, as the background thread would within milliseconds.
        store.meter.remeasure_all_scheduled_value_sizes();
        let accounts = self.read_accounts();
        for (name, account) in accounts.iter().filter(|(name, _)| !self.is_closed(name)) {
            let keys = seen
                .tree
                .iter()
                .filter(|(path, entry)| path.tenant == *name && **entry != Entry::Dir)
                .count();
            require!(account.keys == keys as u64, "keys are miscounted: {name} has {keys}, {account:?}");
            let on_disk = bytes_below(&self.records_of(name));
            let excuses = [(self.is_count_in_doubt(name), "an open edit after an error")];
            require!(
                is_excused("a tenant's usage equals the disk", &excuses)
                    || is_count_right(
                        &self.records_of(name),
                        account.bytes - account.attached_bytes,
                        on_disk
                    ),
                "usage differs from the disk: {name} has {on_disk}, {account:?}"
            );
            let is_new = matches!(outcome.op, Op::Remove { tenant, .. } if tenant.is_none_or(|t| t == *name));
            let left = if is_new { epoch_attributes(store, name) } else { Vec::new() };
            require!(left.is_empty(), "a removal leaves something behind: {name} has {left:?}");
        }
        let excuses =
            [(self.has_met_errors, "an earlier error"), (!self.pending.is_empty(), "a pending removal")];
        if !is_excused("nothing is left over between steps", &excuses) {
            let used = store.quotas.usage(None).0;
            let trash = names_in(&store.path().join("data/.trash"));
            let of_tenants: u64 = accounts.values().map(|account| account.bytes).sum();
            require!(
                !trash.is_empty() || used == of_tenants,
                "the store counts what no tenant has: {used} and {of_tenants}"
            );
            let staged = names_in(&store.path().join("data/.staging"));
            let writers = self.writers.iter().flatten().count();
            let values = staged.iter().filter(|name| !name.starts_with("ready.")).count();
            require!(values <= writers, "staging is not emptied: {staged:?}");
            require!(store.index.lock().reserved().bytes == 0, "room stays reserved");
        }
        if matches!(outcome.op, Op::Background)
            && self.writers.iter().all(Option::is_none)
            && self.open_files.holds_nothing()
            && !is_excused("removed tenants leave memory", &[(outcome.had_loans, "records that may be lent")])
        {
            let entries = store.index.lock().tenants_in_use();
            // A file that is open from before a crash refers to its tenant, as any open file does.
            let allowed = accounts.len()..=accounts.len() + store.survivors.all().len();
            require!(allowed.contains(&entries), "removed tenants stay in memory: {entries} entries");
        }
        Ok(())
    }

    /// The usage of a tenant's or all keys that are protected until a deadline. A put may pass a limit by that much.
    pub(super) fn retained(&self, name: Option<&str>) -> Usage {
        let number = name.map(|name| {
            self.store()
                .tenant_epoch(&tenant(name))
                .map_or(TenantNumber::NONE, |tenant_epoch| tenant_epoch.number)
        });
        self.store().index.lock().retentions.usage(number)
    }

    fn check_quotas(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        if is_excused("the quotas hold", &[(outcome.is_faulted, "a fault")]) {
            return Ok(());
        }
        let accounts = self.read_accounts();
        let publishes =
            matches!(outcome.op, Op::Put { .. } | Op::Close { .. } | Op::MakeDir(_) | Op::MakeLink(..))
                && !outcome.was_moving;
        // A rename to a key that is no longer than the old key must not use more space. Attached values are exempt,
        // because a rename first copies them into the store.
        if let Op::Rename { from, to, how } = outcome.op
            && *how != crate::os::RenameHow::Exchange
            && to.key.len() <= from.key.len()
            && !outcome.was_moving
            && self.model.value(from).is_some()
            && let (Some(before), Some(now)) = (self.accounts.get(from.tenant), accounts.get(from.tenant))
        {
            require!(
                before.attached_bytes > 0 || now.bytes <= before.bytes,
                "a rename takes space: {before:?}, then {now:?}"
            );
        }
        // Allow one block over the quota: the checksum is added when the file is released, and may take a block.
        // Background eviction makes up for that block later.
        let slack = if self.store().settings().checksum == Checksum::On { BLOCK_BYTES } else { 0 };
        for (name, account) in &accounts {
            let limits = seen.limits_of(name);
            let (Some(quota), Some(before)) = (limits.quota_bytes, self.accounts.get(name)) else { continue };
            let is_hard = limits.evict == TenantEviction::Never;
            let bytes_before = before.bytes.max(outcome.doubted_bytes.get(name).copied().unwrap_or(0));
            let holds = account.bytes
                <= (quota + if is_hard { 0 } else { self.retained(Some(name)).bytes }).max(bytes_before)
                    + if is_hard { 0 } else { slack };
            let has_only_kept_directories =
                matches!(outcome.op, Op::Remove { .. } | Op::FinishRemovals) && account.keys == 0;
            let excuses = [(has_only_kept_directories, "directories that a removal keeps")];
            require!(
                !is_hard && !publishes || is_excused("a tenant's quota holds", &excuses) || holds,
                "a tenant passes its quota: {name} has {} of {quota} bytes",
                account.bytes
            );
            let can_evict = |(path, entry): (&Path, &Entry)| {
                path.tenant == *name
                    && *entry != Entry::Dir
                    && !seen.value(path).is_some_and(Value::is_protected)
            };
            let is_stuck = account.bytes > quota
                && !is_hard
                && !self.is_editing(Some(name))
                && seen.tree.iter().any(can_evict);
            require!(
                !(matches!(outcome.op, Op::Background) && is_stuck),
                "a tenant stays over its quota: {name}"
            );
        }
        let sum =
            |accounts: &BTreeMap<&str, Account>| accounts.values().map(|account| account.bytes).sum::<u64>();
        let is_within_reserve = outcome.tenant.is_some_and(|name| {
            accounts.get(name).is_some_and(|own| own.bytes <= seen.limits_of(name).guaranteed_bytes() + slack)
        });
        require!(
            !publishes
                || is_within_reserve
                || sum(&accounts)
                    <= (self.binding.quota_bytes() + self.retained(None).bytes).max(sum(&self.accounts))
                        + slack,
            "the store passes its quota"
        );
        Ok(())
    }

    /// Checks that a get of the operation's key returns its value, unless the value has expired.
    fn check_get(&self, op: &Op) -> Verdict {
        let (Op::Get(path) | Op::Age(path) | Op::Put { path, .. } | Op::Rename { to: path, .. }) = op else {
            return Ok(());
        };
        let Some(value) = self.model.value(path) else { return Ok(()) };
        let read_bytes = || {
            let index = self.store().index.lock();
            index
                .tenants()
                .iter()
                .map(|t| index.traffic.traffic_of_tenant(t.number()).read_bytes)
                .sum::<u64>()
        };
        let read_before = read_bytes();
        let opened = node(self.store(), path)
            .and_then(|id| self.store().reader.open_value(id, None, ReadFrom::PageCache));
        let got = opened.map_err(|e| format!("a get fails: {e}"))?.map(|opened| content(&opened));
        require!(
            got.as_ref() == (!self.model.is_expired(path)).then_some(&*value.bytes),
            "a get is wrong: {path:?}"
        );
        let counted = read_bytes() - read_before;
        require!(counted == got.map_or(0, |got| got.len() as u64), "a get counts {counted} bytes: {path:?}");
        Ok(())
    }

    /// Checks that fsck finds no errors other than the leftovers of a crash or of a pending removal.
    pub(super) fn check_with_fsck(&self) -> Verdict {
        // Skip the check while removals are pending: the simulation keeps them in memory, not in the ledger that fsck
        // reads.
        if is_excused("fsck finds no error", &[(!self.pending.is_empty(), "a pending removal")]) {
            return Ok(());
        }
        let heard = Heard::default();
        // Retry while the store is locked: a child process that another test is starting may briefly inherit the lock.
        while fsck::check(&self.disk.store(), LOOK, &heard).is_err_and(|e| e.kind() == Kind::Locked) {}
        let mut findings = heard.0.into_inner();
        findings.retain(|f| {
            f.what.is_error()
                && ![FsckIssue::Staging, FsckIssue::Trash, FsckIssue::Unsettled].contains(&f.what)
        });
        require!(findings.is_empty(), "fsck finds errors: {findings:?}");
        Ok(())
    }
}

fn content(OpenValue { file, attr, span }: &OpenValue) -> Vec<u8> {
    let mut bytes = vec![0; attr.size_bytes as usize];
    file.read_exact_at(&mut bytes, span.map_or(0, |span| span.offset)).unwrap();
    bytes
}

fn read_tree(store: &Store, dir: NodeId, at: Path, tree: &mut Tree) -> Result<()> {
    for entry in store.tree.list(dir, 0, usize::MAX)?.iter() {
        let path = at.join(&String::from_utf8_lossy(entry.name));
        if entry.kind == RecordKind::Directory {
            read_tree(store, entry.node, path, tree)?;
            continue;
        }
        let Some(locked) = store.records.lock_key(entry.node)? else { continue };
        let Some(opened) = store.records.open_value_of_locked_key(&locked)? else { continue };
        let found = match entry.kind {
            RecordKind::Symlink => Entry::Link(content(&opened)),
            _ => Entry::Value(Value {
                bytes: content(&opened).into(),
                pinned: store.node(entry.node).is_pinned,
                retained: store
                    .lifetimes
                    .retention_seconds_left(entry.node)
                    .map_or(0, |left| left.div_ceil(PERIOD_SECONDS)),
                has_ttl: own_ttl(&opened.file)?.is_some(),
                is_aged: opened.attr.mtime == LONG_AGO,
            }),
        };
        tree.insert(path, found);
    }
    tree.insert(at, Entry::Dir);
    Ok(())
}
