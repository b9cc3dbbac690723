//! `Lifetimes` owns the state of expiry and of retentions. It knows when a key expires and until when it is retained,
//! but deletes nothing.
//!
//! It may call `SpaceMeter`, `Quotas` and `Records`.

mod retain;
pub(crate) mod retention;
pub mod ttl;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::config::StoreSettings;
use crate::error::Result;
use crate::os::{self, XattrMode};
use crate::store::base::BaseParts;
use crate::store::disk::Disk;
use crate::store::index::check::Checked;
use crate::store::metering::SpaceMeter;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::report::events::Events;

/// Keeps each key's time to live and retention.
pub(crate) struct Lifetimes {
    ttls: ttl::Ttls,
    /// Whether some record may have a retention.
    has_had_retentions: AtomicBool,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    index: Arc<Checked>,
    events: Arc<Events>,
    settings: Arc<StoreSettings>,
}

tables!(Lifetimes { ttls } except { meter, quotas, records, disk, index, settings });

impl Lifetimes {
    pub(super) fn new(
        base: &BaseParts,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
    ) -> Result<Self> {
        Ok(Lifetimes {
            ttls: ttl::Ttls::read(base.disk.data())?,
            has_had_retentions: AtomicBool::new(
                os::xattr_get(base.disk.data(), retention::MARK_XATTR, 8)?.is_some(),
            ),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            events: Arc::clone(&base.events),
            settings: Arc::clone(&base.settings),
        })
    }

    /// Durably sets the attribute `name` on the data directory, unless `is_set` says that it is already there.
    fn set_mark(&self, name: &str, is_set: &AtomicBool) -> Result<()> {
        if !is_set.load(Ordering::Relaxed) {
            crate::at_once::may_block("a sync")?;
            os::xattr_set(self.disk.data(), name, b"1", XattrMode::Set)?;
            self.disk.data().sync()?;
            is_set.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) fn ttls(&self) -> &ttl::Ttls {
        &self.ttls
    }
}
