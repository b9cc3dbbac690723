//! `SpaceMeter` measures the space that a limit's usage does not show yet: that of open files, of values that cannot
//! be evicted, and of records whose size has changed. It owns no state.

pub(in crate::store) mod holdings;
pub(in crate::store) mod recount;
pub(in crate::store) mod samples;
pub(in crate::store) mod tally;
pub(in crate::store) mod verdict;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::quotas::Quotas;

/// Measures open files and records, and tallies the bytes that eviction cannot free.
pub(crate) struct SpaceMeter {
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl SpaceMeter {
    pub(in crate::store) fn new(base: &Arc<Base>, records: &Arc<Records>, quotas: &Arc<Quotas>) -> Self {
        SpaceMeter { quotas: Arc::clone(quotas), records: Arc::clone(records), base: Arc::clone(base) }
    }
}
