//! A call of fallocate(2).

use crate::os::Attr;

/// A range that a program wants space for, by fallocate(2).
#[derive(Debug, Clone, Copy)]
pub struct Allocation {
    /// Raw mode bits.
    pub mode: i32,
    /// Where it begins.
    pub offset: u64,
    /// How long it is.
    pub length: u64,
}

impl Allocation {
    /// What a file has allocated afterwards, at most: some of the range may be there already.
    pub(in crate::store) fn leaves(&self, attr: &Attr) -> u64 {
        let has = attr.allocated_bytes();
        let end = self.offset.saturating_add(self.length).max(attr.size_bytes);
        let behind = has.saturating_sub(attr.size_bytes);
        has.saturating_add(self.length).min(end.saturating_add(behind)).max(has)
    }
}
