//! Gives the store's components access to the store's counters.
//!
//! The counters are an exported field of `Store`, so they cannot have an `Arc` of their own. The components therefore keep
//! a weak reference to the `Store`, as a trait object that exposes only the counters.

use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};

use super::counters::Counters;
use crate::error::Shortage;

/// A type that gives access to the `Counters` of a store or a tenant.
pub(crate) trait HasCounters: Send + Sync {
    fn counters(&self) -> &Counters;
}

impl HasCounters for Counters {
    fn counters(&self) -> &Counters {
        self
    }
}

impl Deref for dyn HasCounters {
    type Target = Counters;

    fn deref(&self) -> &Counters {
        self.counters()
    }
}

/// A weak reference to the store's counters.
#[derive(Debug, Default)]
pub(crate) struct SharedCounters(OnceLock<Weak<dyn HasCounters>>);

impl SharedCounters {
    /// Makes [`SharedCounters::get`] return the counters of `owner`.
    pub(in crate::store) fn set_owner(&self, owner: &Arc<impl HasCounters + 'static>) {
        let owner = Arc::downgrade(owner);
        self.0.get_or_init(|| owner);
    }

    /// Returns the counters. Once their owner is gone, it returns new ones that nobody reads.
    pub(crate) fn get(&self) -> Arc<dyn HasCounters> {
        self.0.get().and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Counters::default()))
    }
}

/// Counts refused puts for a tenant and for its store.
#[derive(Debug)]
pub(in crate::store) struct RefusalCounter {
    pub(in crate::store) store: Arc<SharedCounters>,
    pub(in crate::store) tenant: Arc<Counters>,
}

impl RefusalCounter {
    pub(in crate::store) fn count(&self, cause: Shortage, is_published: bool) {
        self.store.get().refusals.count(cause, is_published);
        self.tenant.refusals.count(cause, is_published);
    }
}
