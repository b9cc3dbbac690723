//! The arguments of fallocate(2).

use crate::os::Attr;

/// A range that a program wants space for, by fallocate(2).
#[derive(Debug, Clone, Copy)]
pub struct Allocation {
    /// The `mode` argument of fallocate(2): `FALLOC_FL_*` bits.
    pub mode: i32,
    /// The start of the range, in bytes.
    pub offset: u64,
    /// The length of the range, in bytes.
    pub length: u64,
}

impl Allocation {
    /// An upper bound on the bytes allocated to the file described by `attr` after this fallocate call. It is only
    /// a bound because part of the range may be allocated already.
    pub(in crate::store) fn max_allocated_bytes_after(&self, attr: &Attr) -> u64 {
        let has = attr.allocated_bytes();
        let end = self.offset.saturating_add(self.length).max(attr.size_bytes);
        let behind = has.saturating_sub(attr.size_bytes);
        has.saturating_add(self.length).min(end.saturating_add(behind)).max(has)
    }

    /// An upper bound on the bytes that this fallocate call adds to the file described by `attr`.
    pub(in crate::store) fn max_added_bytes(&self, attr: &Attr) -> u64 {
        self.max_allocated_bytes_after(attr) - attr.allocated_bytes()
    }
}
