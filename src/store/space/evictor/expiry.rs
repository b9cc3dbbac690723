//! Deletes the keys whose time to live has passed.

use std::time::Duration;

use super::Evictor;
use crate::config::limits;
use crate::error::{Kind, Result};
use crate::os::Timespec;
use crate::store::base::index::NodeId;
use crate::store::base::index::expiry::time_between;
use crate::store::base::threads::turn::Turn;
use crate::store::counters::Reason;

impl Evictor {
    /// Deletes the key of this name if it has expired, so that the name can be created again.
    pub(in crate::store) fn delete_entry_if_expired(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        if !self.lifetimes.ttl_tracking_state().is_any_ttl_in_use() {
            return Ok(());
        }
        match self.base.child(parent, name).filter(|id| self.lifetimes.has_expired(*id)) {
            Some(id) => self.evict(id, Reason::Expired).map(drop),
            None => Ok(()),
        }
    }

    /// Scans one batch of keys for times to live, and deletes one batch of expired keys, each for one time slice at most.
    /// Returns the time until there is more to do.
    pub(in crate::store) fn scan_deadlines_and_delete_expired(&self, turn: Turn) -> Duration {
        if !self.lifetimes.ttl_tracking_state().is_any_ttl_in_use() || !self.base.settings.evicts {
            return Duration::MAX;
        }
        let looks_on = self.lifetimes.scan_for_deadlines(turn);
        if self.delete_batch_of_expired_keys(turn.restart()) || looks_on {
            return Duration::ZERO;
        }
        let next = self.base.index.lock().deadlines.next_due_time();
        next.map_or(Duration::MAX, |turn| time_between(Timespec::now(), turn))
    }

    /// Deletes one batch of expired keys, the earliest first. Returns whether more may be due.
    fn delete_batch_of_expired_keys(&self, turn: Turn) -> bool {
        let now = Timespec::now();
        let due = self.base.index.lock().deadlines.due_keys(now, limits::EXPIRED_AT_ONCE);
        let _batch = self.records.batch_deletions();
        for id in &due {
            let closed = {
                let index = self.base.index.lock();
                index.linked(*id).is_ok_and(|node| index.is_tenant_closed_by_removal(node.tenant))
            };
            // Skip a tenant that a removal has closed, since the removal deletes the key. `Busy` only means that the store
            // is stopping, so it is not logged.
            if !closed
                && let Err(e) = self.evict(*id, Reason::Expired)
                && e.kind() != Kind::Busy
            {
                log::warn!("cannot delete an expired key: {e}");
            }
            let until = Timespec { sec: now.sec.saturating_add(limits::EXPIRE_AGAIN_SECONDS), ..now };
            self.base.index.lock().deadlines.postpone(*id, now, until);
            if turn.is_over() {
                return true;
            }
        }
        due.len() == limits::EXPIRED_AT_ONCE
    }
}
