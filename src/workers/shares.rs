//! Shares threads and buffers among tenants.
//!
//! A running job takes a *slot*. A tenant that is alone gets the *depth*, enough slots to keep the drive busy. A thread
//! that waits for the disk cannot be taken back, so twice that many slots exist, for tenants that come later. A tenant gets
//! another slot while it has fewer than are free. Busy tenants thus end with equal shares, and leave one share free.

use crate::key::TenantNumber;
use std::collections::{BTreeMap, VecDeque};

/// A tenant may use one transfer buffer for each so many bytes of the daemon's memory limit.
const MEMORY_LIMIT_PER_BUFFER: u64 = 64 << 20;

/// How many threads and buffers one tenant may use at once on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantConcurrency {
    pub(crate) threads: usize,
    /// The number of transfers, of up to 1 MiB each, that the daemon copies at once.
    pub(crate) buffers: usize,
    /// The memory for the copies of writes that are under way, of all tenants together.
    pub(crate) write_bytes: usize,
}

impl TenantConcurrency {
    pub(crate) fn of_host() -> TenantConcurrency {
        fail::fail_point!("workers.little_memory", |_| TenantConcurrency::new(1, 0));
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        TenantConcurrency::new(processors, crate::os::memory::limit().map_or(u64::MAX, |limit| limit.bytes))
    }

    fn new(processors: usize, memory_bytes: u64) -> TenantConcurrency {
        let threads = (8 * processors).clamp(64, 256);
        let buffers = (memory_bytes / MEMORY_LIMIT_PER_BUFFER).clamp(16, threads as u64) as usize;
        let write_bytes = (memory_bytes / 8).clamp(32 << 20, 2 << 30) as usize;
        TenantConcurrency { threads, buffers, write_bytes }
    }
}

/// Whether a tenant that has `own` of the `taken` job slots gets another.
pub(crate) fn may_tenant_take_slot(slots_of_lone_tenant: usize, own: usize, taken: usize) -> bool {
    own + taken < 2 * slots_of_lone_tenant
}

/// Shares the slots for running one kind of job among the tenants, and queues the jobs that wait for a slot.
pub(super) struct FairJobSlots<Job> {
    depth: usize,
    taken: usize,
    arrivals: u64,
    tenants: BTreeMap<Option<TenantNumber>, TenantJobSlots<Job>>,
}

struct TenantJobSlots<Job> {
    taken: usize,
    /// The jobs that wait for a slot, each with its sequence number of arrival.
    held: VecDeque<(u64, Job)>,
}

impl<Job> FairJobSlots<Job> {
    pub(super) fn new(depth: usize) -> Self {
        FairJobSlots { depth, taken: 0, arrivals: 0, tenants: BTreeMap::new() }
    }

    pub(super) fn taken_slot_count(&self) -> usize {
        self.taken
    }

    /// Returns the job if it gets a slot to run now, and otherwise queues it.
    pub(super) fn admit_or_queue(&mut self, tenant: Option<TenantNumber>, job: Job) -> Option<Job> {
        let share =
            self.tenants.entry(tenant).or_insert_with(|| TenantJobSlots { taken: 0, held: VecDeque::new() });
        if !may_tenant_take_slot(self.depth, share.taken, self.taken) {
            self.arrivals += 1;
            share.held.push_back((self.arrivals, job));
            return None;
        }
        share.taken += 1;
        self.taken += 1;
        Some(job)
    }

    /// Frees a tenant's slot. Returns the job that gets it: the oldest queued job of the tenant with the fewest slots.
    pub(super) fn release_and_admit_next(&mut self, tenant: Option<TenantNumber>) -> Option<Job> {
        let share = self.tenants.get_mut(&tenant)?;
        share.taken -= 1;
        self.taken -= 1;
        if share.taken == 0 && share.held.is_empty() {
            self.tenants.remove(&tenant);
        }
        let is_due = |share: &&mut TenantJobSlots<Job>| {
            !share.held.is_empty() && may_tenant_take_slot(self.depth, share.taken, self.taken)
        };
        let next =
            self.tenants.values_mut().filter(is_due).min_by_key(|share| (share.taken, share.held[0].0))?;
        next.taken += 1;
        self.taken += 1;
        next.held.pop_front().map(|(_, job)| job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_depth_follows_the_processors_and_the_memory() {
        for (processors, mib, threads, buffers, write_mib) in [
            (2, 24_000, 64, 64, 2048),
            (16, 2048, 128, 32, 256),
            (384, 1 << 20, 256, 256, 2048),
            (384, 128, 256, 16, 32),
        ] {
            let write_bytes = write_mib << 20;
            assert_eq!(
                TenantConcurrency::new(processors, mib << 20),
                TenantConcurrency { threads, buffers, write_bytes }
            );
        }
    }

    #[test]
    fn busy_tenants_come_to_equal_shares_and_leave_room_for_another() {
        let mut shares = FairJobSlots::new(12);
        let mut running = VecDeque::new();
        let places =
            |running: &VecDeque<u32>| [0, 1, 2].map(|n| running.iter().filter(|it| **it == n).count());
        for tenant in 0..3 {
            running
                .extend((0..100).filter_map(|_| shares.admit_or_queue(Some(TenantNumber(tenant)), tenant)));
        }
        assert_eq!(places(&running), [12, 6, 3]);
        for ended in 0..300 {
            if ended == 100 {
                assert_eq!(places(&running), [6, 6, 6]);
            }
            let tenant = running.pop_front().unwrap();
            running.extend(shares.release_and_admit_next(Some(TenantNumber(tenant))));
            assert!(may_tenant_take_slot(12, 0, shares.taken_slot_count()));
        }
        assert!(running.is_empty() && shares.tenants.is_empty());
    }
}
