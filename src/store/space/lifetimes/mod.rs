//! `KeyLifetimes` knows when a key expires, and until when it is retained (protected from eviction). It owns the state of
//! both, but deletes nothing.

mod retain;
pub(crate) mod retention;
pub mod ttl;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::Result;
use crate::os::{self, XattrMode};
use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;

/// Keeps each key's time to live, and the deadline until which the key is protected from eviction (its retention).
pub(crate) struct KeyLifetimes {
    ttls: ttl::TtlTrackingState,
    /// Whether some record may have a retention, a deadline until which it is protected from eviction.
    has_had_retentions: AtomicBool,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

tables!(KeyLifetimes { ttls } except { meter, quotas, records, base });

impl KeyLifetimes {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
    ) -> Result<Self> {
        Ok(KeyLifetimes {
            ttls: ttl::TtlTrackingState::load_from_data_dir_xattr(base.disk.data_dir())?,
            has_had_retentions: AtomicBool::new(
                os::xattr_get(base.disk.data_dir(), retention::STORE_HAS_RETENTIONS_XATTR, 8)?.is_some(),
            ),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        })
    }

    /// Durably sets the attribute `name` on the data directory, unless `is_set` says that it is already there.
    fn set_data_dir_flag_once(&self, name: &str, is_set: &AtomicBool) -> Result<()> {
        if !is_set.load(Ordering::Relaxed) {
            crate::at_once::require_blocking_allowed("a sync")?;
            os::xattr_set(self.base.disk.data_dir(), name, b"1", XattrMode::Set)?;
            self.base.disk.data_dir().sync()?;
            is_set.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(in crate::store) fn ttl_tracking_state(&self) -> &ttl::TtlTrackingState {
        &self.ttls
    }
}
