//! Reservations: bytes and keys that count against the limits before their value is published.

use super::Quotas;
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::store::base::index::Index;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::base::index::tenant_entry::Usage;

/// The bytes and the key that publishing a value, symlink or directory adds to the store's usage.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct SpaceRequest {
    /// Allocated bytes.
    pub(in crate::store) bytes: u64,
    /// Whether the publication counts as a key: true for a value or symlink, false for a directory.
    pub(in crate::store) key: bool,
    /// Whether the bytes are a value's content. If so, the publication is refused on a full disk, where some of the
    /// writes may have failed unnoticed.
    pub(in crate::store) is_content: bool,
}

/// Space promised to one publication. Dropping it releases the space, so keep it until the index counts the value.
pub(in crate::store) struct Reservation<'a> {
    lock: &'a CheckedIndexLock,
    tenant: TenantNumber,
    bytes: u64,
    keys: u64,
}

impl<'a> Reservation<'a> {
    /// Adds a reservation to the index's totals. The caller must have checked the quotas, and kept `index` locked since
    /// that check.
    pub(in crate::store) fn new(
        lock: &'a CheckedIndexLock,
        index: &mut Index,
        tenant: TenantNumber,
        Usage { bytes, keys }: Usage,
    ) -> Self {
        index.begin_reservation(tenant, Usage { bytes, keys });
        Reservation { lock, tenant, bytes, keys }
    }

    /// Keeps the room reserved until [`StagedValueReservation::end`].
    pub(in crate::store) fn into_staged_value_reservation(self) -> StagedValueReservation {
        let reservation = std::mem::ManuallyDrop::new(self);
        StagedValueReservation {
            tenant: reservation.tenant,
            bytes: reservation.bytes,
            keys: reservation.keys,
        }
    }
}

/// A reservation that a staged value keeps until the index counts the value.
#[derive(Debug)]
#[must_use]
pub(in crate::store) struct StagedValueReservation {
    tenant: TenantNumber,
    bytes: u64,
    keys: u64,
}

impl StagedValueReservation {
    pub(in crate::store) fn covers(&self, needs: SpaceRequest) -> bool {
        needs.bytes <= self.bytes
    }

    /// Ends the reservation. The caller has the index locked.
    pub(in crate::store) fn end(self, index: &mut Index) {
        index.end_reservation(self.tenant, Usage { bytes: self.bytes, keys: self.keys });
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        StagedValueReservation { tenant: self.tenant, bytes: self.bytes, keys: self.keys }
            .end(&mut self.lock.lock());
    }
}

impl Quotas {
    /// In a tenant that never evicts, reserves `bytes` for the growth of records' attributes. The call evicts nothing, so
    /// the caller may hold a key's lock.
    pub(in crate::store) fn reserve_for_attributes(
        &self,
        number: TenantNumber,
        bytes: u64,
    ) -> Result<Option<Reservation<'_>>> {
        let mut index = self.base.index.lock();
        let tenant = index.tenant(number);
        if bytes == 0 || !tenant.never_evicts() {
            return Ok(None);
        }
        if tenant.quota_bytes.is_some_and(|quota| index.bytes_against_tenant_quota(number) + bytes > quota) {
            let name = &tenant.tenant_epoch.tenant;
            let sentence = format!(
                "tenant {name} never evicts, and has no {bytes} bytes left for longer keys or attributes; raise its quota"
            );
            return Err(Error::new(Kind::TenantQuota, sentence));
        }
        Ok(Some(Reservation::new(&self.base.index, &mut index, number, Usage { bytes, keys: 0 })))
    }

    /// Ends a staged value's reservation.
    pub(in crate::store) fn release_staged_reservation(&self, room: StagedValueReservation) {
        room.end(&mut self.base.index.lock());
    }
}
