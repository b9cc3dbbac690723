//! Locks by key. Moving, opening or deleting a record takes its key's lock, so that the index and the file
//! agree.
//!
//! Each key has its own lock, not one from a shared pool, so no tenant ever waits for another.

use crate::at_once::require_waiting_allowed;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::key::{Digest, RecordKind};
use crate::store::base::disk::record_file::RecordPath;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::sync::{Condvar, Mutex};

/// What a lock covers within its tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockTarget {
    /// The two keys of a rename, or one key given twice. A value and a directory of the same name share a
    /// lock, since only one of them can exist.
    Keys([Digest; 2]),
    /// Locks the progress of the tenant's directory rename, whose records have not all moved yet.
    Relocation,
    All,
    /// The two shards of a rename, or one shard given twice.
    Shards([u16; 2]),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KeyLockRequest {
    tenant: TenantNumber,
    cover: LockTarget,
}

impl KeyLockRequest {
    fn of_key(tenant_epoch: &TenantEpoch, place: &RecordPath) -> KeyLockRequest {
        KeyLockRequest { tenant: tenant_epoch.number, cover: LockTarget::Keys([place.name; 2]) }
    }

    fn overlaps(&self, other: &KeyLockRequest) -> bool {
        self.tenant == other.tenant
            && match (self.cover, other.cover) {
                (LockTarget::Keys(ours), LockTarget::Keys(theirs)) => {
                    ours.iter().any(|key| theirs.contains(key))
                }
                (LockTarget::Shards(ours), LockTarget::Shards(theirs)) => {
                    ours.iter().any(|it| theirs.contains(it))
                }
                (LockTarget::All, _) | (_, LockTarget::All) => true,
                (ours, theirs) => ours == theirs,
            }
    }
}

/// The locks that are held or waited for, in order of arrival. A lock is granted when no earlier one overlaps it.
/// A thread holds at most one.
#[derive(Default)]
pub(in crate::store) struct KeyLocks {
    queue: Mutex<LockQueue>,
    freed: Condvar,
}

tables!(KeyLocks { queue });

#[derive(Default)]
struct LockQueue {
    locks: Vec<(u64, KeyLockRequest)>,
    arrivals: u64,
}

tables!(LockQueue { locks });

impl LockQueue {
    fn has_earlier_overlapping_request(&self, number: u64, lock: &KeyLockRequest) -> bool {
        self.locks.iter().any(|(other, earlier)| *other < number && earlier.overlaps(lock))
    }
}

/// Holds a lock until it is dropped.
#[must_use = "the lock ends with its guard"]
pub(in crate::store) struct KeyGuard<'a> {
    locks: &'a KeyLocks,
    number: u64,
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.locks.queue.lock().locks.retain(|(number, _)| *number != self.number);
        self.locks.freed.notify_all();
    }
}

impl KeyLocks {
    /// Queues a request for a lock. Returns its guard, and whether the lock is granted already.
    fn enqueue_request(&self, lock: KeyLockRequest) -> (KeyGuard<'_>, bool) {
        let mut queue = self.queue.lock();
        queue.arrivals += 1;
        let number = queue.arrivals;
        queue.locks.push((number, lock));
        (KeyGuard { locks: self, number }, !queue.has_earlier_overlapping_request(number, &lock))
    }

    fn wait_for(&self, guard: &KeyGuard<'_>, lock: KeyLockRequest) {
        let mut queue = self.queue.lock();
        while queue.has_earlier_overlapping_request(guard.number, &lock) {
            self.freed.wait(&mut queue);
        }
    }

    fn acquire_blocking(&self, lock: KeyLockRequest) -> KeyGuard<'_> {
        let (guard, is_granted) = self.enqueue_request(lock);
        if !is_granted {
            self.wait_for(&guard, lock);
        }
        guard
    }

    pub(in crate::store) fn lock(&self, tenant_epoch: &TenantEpoch, place: &RecordPath) -> KeyGuard<'_> {
        self.acquire_blocking(KeyLockRequest::of_key(tenant_epoch, place))
    }

    /// Locks a key, or fails with `WouldWait` if it is taken and this thread may not wait.
    pub(super) fn lock_unless_would_wait(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<KeyGuard<'_>> {
        let lock = KeyLockRequest::of_key(tenant_epoch, place);
        let (guard, is_granted) = self.enqueue_request(lock);
        if !is_granted {
            require_waiting_allowed()?;
            self.wait_for(&guard, lock);
        }
        Ok(guard)
    }

    pub(super) fn exclude_directory_renames(&self, tenant_epoch: &TenantEpoch) -> KeyGuard<'_> {
        self.acquire_blocking(KeyLockRequest { tenant: tenant_epoch.number, cover: LockTarget::Relocation })
    }

    /// Locks the keys that a rename changes: the old and the new key, or all keys of the tenant if a directory is
    /// renamed.
    pub(in crate::store) fn lock_keys_for_rename(
        &self,
        tenant_epoch: &TenantEpoch,
        from: &RecordPath,
        to: &RecordPath,
    ) -> KeyGuard<'_> {
        let is_directory = from.kind == RecordKind::Directory;
        let cover = if is_directory { LockTarget::All } else { LockTarget::Keys([from.name, to.name]) };
        self.acquire_blocking(KeyLockRequest { tenant: tenant_epoch.number, cover })
    }
}

/// Locks on shard directories. They keep a rename from waiting for the disk while it holds the kernel's rename mutex.
///
/// Linux holds one mutex for the whole filesystem during a rename between directories. Under that mutex, the rename waits
/// for look-ups in both directories, and looks its own names up. So fencefs does both beforehand, under a shard lock.
#[derive(Default)]
pub(super) struct ShardLocks(KeyLocks);

tables!(ShardLocks { 0 });

impl ShardLocks {
    pub(super) fn lock(&self, tenant_epoch: &TenantEpoch, digests: [Digest; 2]) -> KeyGuard<'_> {
        let cover = LockTarget::Shards(digests.map(|digest| tenant_epoch.shards.of(digest)));
        self.0.acquire_blocking(KeyLockRequest { tenant: tenant_epoch.number, cover })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Tenant;

    fn keys(tenant: TenantNumber, names: [&str; 2]) -> KeyLockRequest {
        let name = Tenant::new(b"t").unwrap();
        KeyLockRequest {
            tenant,
            cover: LockTarget::Keys(names.map(|key| Digest::of(&name, key.as_bytes(), RecordKind::File))),
        }
    }

    #[test]
    fn a_lock_waits_only_for_earlier_ones_on_its_own_keys() {
        let locks = KeyLocks::default();
        let is_free = |lock| locks.enqueue_request(lock).1;
        let _held = locks.acquire_blocking(keys(TenantNumber(1), ["a", "b"]));
        assert!(!is_free(keys(TenantNumber(1), ["c", "b"])) && is_free(keys(TenantNumber(1), ["c", "d"])));
        let (rename, is_granted) =
            locks.enqueue_request(KeyLockRequest { tenant: TenantNumber(1), cover: LockTarget::All });
        assert!(!is_granted);
        assert!(!is_free(keys(TenantNumber(1), ["c", "d"])), "later locks do not starve a directory rename");
        assert!(
            is_free(keys(TenantNumber(2), ["a", "b"]))
                && is_free(KeyLockRequest { tenant: TenantNumber(2), cover: LockTarget::All })
        );
        drop(rename);
        assert!(is_free(keys(TenantNumber(1), ["c", "d"])));
    }
}
