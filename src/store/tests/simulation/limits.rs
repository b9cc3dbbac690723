//! Makes each limit in turn the one that the store reaches first (the *binding* limit). Checks that eviction runs
//! before the limit is reached, is fair between tenants, and never lets a put fail that would fit.
//!
//! Before each step, the disk's free space or `--min-free` is adjusted, so that the store has the same room for values
//! however much space its shards and ledger take.

use std::os::unix::fs::DirEntryExt;

use super::Verdict;
use super::actions::node;
use super::checks::{Outcome, require};
use super::disk::files_below;
use super::model::{Entry, Model};
use super::open_files::HeldFile;
use super::skips::is_excused;
use super::steps::{Op, Path};
use super::world::{HIGH_WATERMARK_PERCENT, STORE_QUOTA_BYTES, World};
use crate::config::TenantEviction;
use crate::config::limits::{DISK_PART, FULL_DISK_BYTES};
use crate::error::Kind;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, free_inodes_kept_by_eviction};
use crate::store::base::index::directory_tally::DirectoryStorageCost;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::victims::Search;

/// The number of keys that the store has room for, in runs that limit keys or inodes.
pub(super) const MOST_KEYS: u64 = 24;
/// The length of the longest value that an ordinary put of the simulation writes.
pub(super) const LONGEST_VALUE: u64 = 50_000;
/// The usable free space that [`Op::Squeeze`] leaves, so little that the disk counts as full.
const SQUEEZED_BYTES: u64 = 128 << 10;

/// The limit that the store reaches first. Each limit on bytes is set so that the store has room for
/// `STORE_QUOTA_BYTES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Binding {
    Quota,
    MinFree,
    Disk,
    MaxKeys,
    Inodes,
}

impl Binding {
    pub(super) const ALL: [Binding; 5] =
        [Binding::Quota, Binding::MinFree, Binding::Disk, Binding::MaxKeys, Binding::Inodes];

    pub(super) fn counts_keys(self) -> bool {
        matches!(self, Binding::MaxKeys | Binding::Inodes)
    }

    pub(super) fn quota_bytes(self) -> u64 {
        if self == Binding::Quota { STORE_QUOTA_BYTES } else { 8 * STORE_QUOTA_BYTES }
    }
}

/// The keys of a tenant that its own writes may evict.
fn evictable<'a>(model: &'a Model, name: &'a str) -> impl Iterator<Item = &'a Path> {
    let evicts = model.limits_of(name).evict == TenantEviction::Auto;
    let is_key = move |path: &&Path| {
        evicts
            && path.tenant == name
            && model.tree[*path] != Entry::Dir
            && !model.value(path).is_some_and(|v| v.is_protected())
    };
    model.tree.keys().filter(is_key)
}

impl World<'_> {
    /// Adjusts the disk or `--min-free` so that the limit under test leaves the store its fixed amount of room or, after
    /// [`Op::Squeeze`], almost none.
    pub(super) fn adjust_room(&self) {
        let store = self.store();
        let stored = store.index.lock().charged();
        let space = store.disk.data_dir().space().unwrap();
        let free_for = |floor: u64| {
            if self.is_squeezed {
                SQUEEZED_BYTES
            } else {
                (STORE_QUOTA_BYTES + floor).saturating_sub(stored.bytes)
            }
        };
        match self.binding {
            Binding::Quota | Binding::MaxKeys => return,
            Binding::MinFree => {
                // The free space that eviction keeps depends on the space above `--min-free`, and the right `--min-free`
                // depends on that free space, so iterate.
                for _ in 0..4 {
                    let floor = free_bytes_kept_by_eviction(&store.disk.usable_space().unwrap());
                    store.quotas.set_min_free_bytes(space.available_bytes - free_for(floor));
                }
            }
            Binding::Disk => self.disk.leave_bytes(free_for(free_bytes_kept_by_eviction(&space))),
            Binding::Inodes => self
                .disk
                .leave_inodes((MOST_KEYS + free_inodes_kept_by_eviction(&space)).saturating_sub(stored.keys)),
        }
        // Sample the disk's free space now, as a real daemon's background thread would within milliseconds.
        store.quotas.sample_disk(0).unwrap();
    }

    /// The size of the limit that this run reaches first, and what the store uses of it, in keys or in bytes.
    pub(super) fn binding_use(&self) -> (u64, u64) {
        let stored = self.store().index.lock().charged();
        if self.binding.counts_keys() { (MOST_KEYS, stored.keys) } else { (STORE_QUOTA_BYTES, stored.bytes) }
    }

    pub(super) fn check_limits(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        let has_victim = match outcome.op {
            Op::Put { path, .. } => {
                self.beyond_held(path.tenant, evictable(seen, path.tenant).filter(|it| *it != path)) > 0
            }
            _ => true,
        };
        let excuses = [
            (outcome.is_faulted, "a fault"),
            (self.is_full, "a full disk"),
            (outcome.was_moving, "a directory rename"),
            (!self.in_buckets_is_empty(), "attached buckets"),
            (
                outcome.result.is_err() && outcome.tenant.is_some_and(|name| self.hoards(name)),
                "too many deleted files",
            ),
            (
                outcome.result.is_err() && outcome.tenant.is_some_and(|name| self.has_too_many_open(name)),
                "too many open files",
            ),
            (!has_victim, "a tenant without a key to evict"),
        ];
        match outcome.op {
            Op::Put { path, data, pinned: false } if !is_excused("a put that fits succeeds", &excuses) => {
                self.check_put(outcome, seen, path, data.length as u64)?
            }
            Op::Background if !is_excused("the keeper is ahead", &excuses) => self.check_background(seen)?,
            _ => return Ok(()),
        }
        self.check_shares(outcome, seen)
    }

    /// The keys that are kept open and whose eviction is forbidden, or would free nothing under the limit being tested.
    pub(super) fn held_keys(&self) -> impl Iterator<Item = HeldFile> {
        let is_of_disk = !matches!(self.binding, Binding::Quota | Binding::MaxKeys);
        self.held_files().into_iter().filter(move |it| !it.is_deleted && (it.edits || is_of_disk))
    }

    /// How many of these keys of a tenant are certainly not kept open.
    fn beyond_held<'p>(&self, name: &str, keys: impl Iterator<Item = &'p Path>) -> usize {
        keys.count().saturating_sub(self.held_keys().filter(|it| it.tenant == name).count())
    }

    /// The bytes of the deleted and removed files that are still open, of one tenant or of all.
    pub(super) fn deleted_open_bytes(&self, name: Option<&str>) -> u64 {
        let in_trash = files_below(&self.disk.store().join("data/.trash"));
        let has_no_key =
            |file: &HeldFile| file.is_deleted || in_trash.iter().any(|it| it.ino() == file.inode);
        let deleted = self.held_files().into_iter().filter(has_no_key);
        deleted.filter(|file| name.is_none_or(|name| file.tenant == name)).map(|file| file.bytes).sum()
    }

    /// Whether the deleted open files exceed the store's quota, or this tenant has open files and exceeds its own. The tenant's new values
    /// may then be refused.
    pub(super) fn hoards(&self, name: &str) -> bool {
        let own = self.deleted_open_bytes(Some(name));
        let stored = self.accounts.get(name).map_or(0, |account| account.bytes);
        self.deleted_open_bytes(None) > self.binding.quota_bytes()
            || self.held_files().iter().any(|file| file.tenant == name)
                && self.model.limits_of(name).quota_bytes.is_some_and(|quota| stored + own > quota)
    }

    /// Whether a tenant with a quota has an eighth of the few inodes open, which is the least that it is allowed.
    fn has_too_many_open(&self, name: &str) -> bool {
        let held = self.held_files().into_iter().filter(|file| file.tenant == name).count() as u64;
        self.binding == Binding::Inodes
            && self.model.limits_of(name).quota_bytes.is_some()
            && held >= MOST_KEYS / 8
    }

    pub(super) fn in_buckets_is_empty(&self) -> bool {
        self.in_buckets.keys().all(|path| path.key.is_empty())
    }

    /// Checks that a put succeeds if its value fits, and does not take the store further past the limit.
    fn check_put(&self, outcome: &Outcome<'_>, seen: &Model, path: &Path, length: u64) -> Verdict {
        let retained = self.retained(None);
        let own_retained = self.retained(Some(path.tenant));
        let index = self.store().index.lock();
        let Some(own) =
            index.tenants().iter().find(|t| t.live && t.tenant_epoch.tenant.as_str() == path.tenant)
        else {
            return Ok(());
        };
        // Count all directories' bytes as needed, since a put cannot rely on directories becoming empty and being deleted.
        let directories: u64 = index.directories().values().map(|tally| tally.bytes).sum();
        let needs = length
            + seen.value(path).map_or(0, |old| old.bytes.len() as u64)
            + 4 * GRANT_BLOCK_BYTES
            + outcome.protected_bytes
            + if own.reserve_bytes > 0 || !self.is_under_pressure { directories } else { 0 };
        // On a nearly full disk, only eviction outside all tenants' reserves makes room. A reserve may end within a value.
        let own_reserve = self.accounts[path.tenant].bytes.min(own.reserve_bytes + LONGEST_VALUE);
        // Eviction for a value that is being written also leaves a part of the disk to the stored keys.
        let on_disk = self.accounts.values().map(|a| a.bytes).sum::<u64>() + SQUEEZED_BYTES;
        let stays = (on_disk / DISK_PART).max(if own.reserve_bytes > 0 { own_reserve } else { 0 });
        let room = match self.is_squeezed {
            true => on_disk.saturating_sub(FULL_DISK_BYTES + stays),
            // A put may exceed the quota by the bytes of the keys that are protected until a deadline.
            false if self.binding == Binding::Quota => STORE_QUOTA_BYTES + retained.bytes,
            false => STORE_QUOTA_BYTES,
        };
        // Another tenant keeps the whole of a key that its reserved bytes cover only in part.
        let others = self.accounts.iter().filter(|(name, _)| **name != path.tenant);
        let surplus =
            others.filter_map(|(name, it)| it.bytes.checked_sub(seen.limits_of(name).reserve_bytes?));
        let remainders: u64 = surplus.map(|bytes| bytes.min(LONGEST_VALUE + 2 * GRANT_BLOCK_BYTES)).sum();
        let needs = needs + index.usage_promised_to_open_files().bytes;
        let fits = needs + index.bytes_unevictable_for_tenant(own.number()) + remainders <= room
            && own.quota_bytes.is_none_or(|quota| needs + own.pinned_bytes <= quota + own_retained.bytes);
        let is_within_reserve = own.charged_bytes() <= own.guaranteed_bytes();
        drop(index);
        match &outcome.result {
            Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::TenantQuota) => {
                require!(!fits, "a put that fits is refused while its tenant has keys to evict: {e}");
            }
            // A put within a reserve succeeds even if the others' pins leave nothing to evict.
            Ok(()) if is_within_reserve && self.binding == Binding::Quota => {}
            Ok(()) if !self.is_squeezed && (length > 0 || self.binding.counts_keys()) => {
                let (size, used) = self.binding_use();
                let before: u64 = self
                    .accounts
                    .values()
                    .map(|a| if self.binding.counts_keys() { a.keys } else { a.bytes })
                    .sum();
                // Allow one extra block, which the checksum may take when the file is released.
                let slack = match self.binding {
                    Binding::MaxKeys | Binding::Inodes => 0,
                    // Allow the value's length too if the disk is short of space, or two new shard directories make it so.
                    // An earlier put may then have evicted keys for this put.
                    Binding::MinFree | Binding::Disk if before + 2 * GRANT_BLOCK_BYTES > size => {
                        GRANT_BLOCK_BYTES + length
                    }
                    _ => GRANT_BLOCK_BYTES,
                };
                let passable = if self.binding == Binding::MaxKeys { retained.keys } else { 0 };
                require!(
                    used <= (size + passable).max(before) + slack,
                    "a put passes the limit: {used} of {size}, {:?}",
                    self.binding
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that after a round of background eviction, no limit's usage is above its high watermark, and empty
    /// directories take no more than their allowed share.
    fn check_background(&self, seen: &Model) -> Verdict {
        let high = |size: u64| size * u64::from(HIGH_WATERMARK_PERCENT) / 100;
        let (size, used) = self.binding_use();
        for (name, account) in self.read_accounts().into_iter().filter(|(name, _)| !self.is_closed(name)) {
            let limits = seen.limits_of(name);
            // Require at least two evictable keys, because background eviction spares the newest key.
            if limits.reserve_bytes.is_none() && self.beyond_held(name, evictable(seen, name)) > 1 {
                require!(used <= high(size), "the keeper is not ahead: {used} of {size}, {:?}", self.binding);
                require!(
                    limits.quota_bytes.is_none_or(|quota| account.bytes <= high(quota)),
                    "the keeper is not ahead of a tenant's quota: {name} has {account:?}"
                );
            }
            let number = self
                .store()
                .tenant_epoch(&crate::store::tests::tenant(name))
                .map_err(|e| e.to_string())?
                .number;
            let empty = self
                .store()
                .index
                .lock()
                .directories()
                .get(&number)
                .map_or(0, |tally| tally.empty_directory_count(DirectoryStorageCost::Block) as u64);
            let is_full = !self.binding.counts_keys()
                && self.accounts.values().map(|a| a.bytes).sum::<u64>() > size / 10 * 8;
            let floor = if self.binding == Binding::Quota {
                0
            } else {
                free_bytes_kept_by_eviction(&self.store().disk.usable_space().unwrap())
            };
            let are_idle = self.is_under_pressure && limits.evict == TenantEviction::Auto;
            require!(
                !(is_full && are_idle) || empty * GRANT_BLOCK_BYTES <= size.max(floor) / 4,
                "empty directories are not reclaimed: {name} has {empty}"
            );
        }
        Ok(())
    }

    /// The keys that the policy may choose for a put under `--max-keys`: its next victim, and the just-closed values, whose
    /// protection can end at any moment.
    pub(super) fn next_victim(&self, op: &Op) -> Vec<Path> {
        if self.binding != Binding::MaxKeys || !matches!(op, Op::Put { .. }) {
            return Vec::new();
        }
        let keys = self.model.tree.keys().filter_map(|path| Some((path, node(self.store(), path).ok()?)));
        let keys = keys.collect::<Vec<_>>();
        let mut index = self.store().index.lock();
        let Search::Found(next) = index.victim_of(None, None, &[]) else { return Vec::new() };
        let may_go = keys.into_iter().filter(|(_, id)| *id == next || index.order.is_young(id.slot()));
        may_go.map(|(path, _)| path.clone()).collect()
    }

    /// Checks that eviction is fair when the number of keys is the limit. While one tenant has more than its share of
    /// the keys, a tenant without a quota loses no key. While none has, a quota changes nothing for a tenant within its share.
    fn check_shares(&self, outcome: &Outcome<'_>, seen: &Model) -> Verdict {
        if !self.binding.counts_keys() || outcome.evictions.for_room == 0 {
            return Ok(());
        }
        let accounts = self.read_accounts();
        let beyond_share = |model: &Model, name: &str| {
            let share = model.limits_of(name).quota_bytes.map_or(u64::MAX, |quota| {
                (MOST_KEYS * quota / self.binding.quota_bytes()).max(MOST_KEYS / 4)
            });
            let is_key = |path: &&Path| path.tenant == name && model.tree[*path] != Entry::Dir;
            (model.tree.keys().filter(is_key).count() as u64).saturating_sub(share)
        };
        let has_more_keys_than_share = |name: &str| {
            let share =
                seen.limits_of(name).quota_bytes.map(|quota| MOST_KEYS * quota / self.binding.quota_bytes());
            share.is_some_and(|share| self.accounts[name].keys > share)
        };
        if let Op::Put { path, data, .. } = outcome.op
            && !outcome.next_victim.is_empty()
            && !has_more_keys_than_share(path.tenant)
            && !self.model.tree.contains_key(path)
            && outcome.evictions.for_room == 1
            && self.accounts.iter().all(|(name, account)| {
                let adds = if *name == path.tenant { data.length as u64 + 2 * GRANT_BLOCK_BYTES } else { 0 };
                let quota = seen.limits_of(name).quota_bytes.unwrap_or(u64::MAX);
                let used = account.bytes + self.deleted_open_bytes(Some(name));
                beyond_share(&self.model, name) == 0 && used + adds <= quota
            })
        {
            let lost = self
                .model
                .tree
                .keys()
                .find(|path| self.model.value(path).is_some() && !seen.tree.contains_key(path));
            require!(
                lost.is_none_or(|lost| outcome.next_victim.contains(lost)),
                "a quota costs its tenant a key: {lost:?} is evicted, and not one of {:?}",
                outcome.next_victim
            );
        }
        let is_above = |name: &&&str| {
            beyond_share(seen, name) > 1
                && seen.limits_of(name).reserve_bytes.is_none()
                && self.beyond_held(name, evictable(seen, name)) > 1
        };
        let Some(above) = accounts.keys().filter(|name| !self.is_closed(name)).find(is_above) else {
            return Ok(());
        };
        // Look for a lost key only in tenants without a quota. Such a tenant is always within its share, and has no
        // quota of its own that could explain the eviction.
        let paid = self.model.tree.keys().find(|path| {
            seen.limits_of(path.tenant).quota_bytes.is_none()
                && self.model.value(path).is_some()
                && !seen.tree.contains_key(path)
        });
        require!(
            paid.is_none(),
            "the wrong tenant pays for keys: {paid:?}, although {above} is above its share"
        );
        Ok(())
    }
}
