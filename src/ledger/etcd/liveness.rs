//! Finds out whether the daemon behind a session runs. A daemon that has died leaves its session until the
//! lease ends, but does not renew the lease.

use serde_json::json;
use uuid::Uuid;

use super::EtcdLedger;
use super::rows::{self, SessionRow};
use super::wire::{Int, TimeToLive};
use crate::config::limits;
use crate::error::Result;

/// What watching a daemon's session key and lease in etcd has shown about the daemon.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    /// The daemon is dead or cannot reach etcd. `session` is the revision of the session that it left, or 0.
    Silent { session: Int },
    /// The daemon has renewed its lease, or has written to the ledger.
    Running { host: String },
    /// The daemon has ended its session during the watch.
    Stopped { host: String },
}

impl EtcdLedger {
    /// Watches a store's session until its daemon shows that it runs, or a renewal is overdue. `before_pause` is called
    /// with the daemon's host before each sleep, and can end the watch by returning an error.
    pub(super) fn watch_session(
        &self,
        storage: Uuid,
        before_pause: &mut dyn FnMut(&str) -> Result<()>,
    ) -> Result<Liveness> {
        let session_key = self.keys.session(storage);
        let seen_key = self.keys.last_seen_key(storage);
        let [session, seen] = self.read_keys([&session_key, &seen_key])?;
        let Some(entry) = session.first_entry() else { return Ok(Liveness::Silent { session: Int(0) }) };
        let host = rows::parse_row::<SessionRow>(entry).map(|row| row.host).unwrap_or_default();
        let overdue_after =
            self.intervals_without_jitter().longest_time_to_lease_renewal().as_secs().cast_signed();
        let mut earlier = None;
        loop {
            let lease: TimeToLive =
                self.client.call("/v3/lease/timetolive", &json!({ "ID": entry.lease }))?;
            let [session_now, seen_now] = self.read_keys([&session_key, &seen_key])?;
            let has_written = seen_now.first_mod_revision() > seen.first_mod_revision()
                || session_now.first_mod_revision() > entry.mod_revision;
            if has_written && session_now.first_entry().is_none() {
                return Ok(Liveness::Stopped { host });
            }
            if has_written || earlier.is_some_and(|earlier| was_renewed(&earlier, &lease)) {
                return Ok(Liveness::Running { host });
            }
            let is_over = session_now.first_entry().is_none() || lease.seconds < Int(0);
            if is_over || lease.granted.0.saturating_sub(lease.seconds.0) > overdue_after {
                return Ok(Liveness::Silent { session: entry.mod_revision });
            }
            earlier = Some(lease);
            before_pause(&host)?;
            std::thread::sleep(limits::ETCD_LAST_PAUSE);
        }
    }
}

/// Whether the lease's daemon has renewed it between two answers. etcd extends all leases by itself when its
/// leader steps down (beyond their length), and when it elects a leader (in a new term).
fn was_renewed(earlier: &TimeToLive, later: &TimeToLive) -> bool {
    later.header.raft_term == earlier.header.raft_term
        && later.seconds > earlier.seconds
        && later.seconds <= later.granted
}
