//! Numbers that the kernel keeps: of inodes and of open files, and which daemon of the connection gave them.
//!
//! A connection may outlive its daemon (`fuse/takeover/`). What the kernel still has of an earlier one must never be
//! taken for something of this one's, so each number has its daemon's in it.
//!
//! Seven bits tell 128 daemons apart, which make one *lap*. The kernel can keep a number for longer, as it does for a bind mount.
//! So a later lap also flips the highest bits of a node's slot and of its generation, which a store does not reach. With 16 million
//! keys, the slots of 256 laps are all different. After that, two numbers meet only if a slot is also reused a certain, large number
//! of times.

use crate::error::{Error, Kind};

/// Bit of the inode numbers of virtual files.
pub(in crate::fuse) const VIRTUAL_BIT: u64 = 1 << 63;
/// Where the daemon's number stands: below it is a slot and its generation, or a count of handles.
const SHIFT: u32 = 56;
const MASK: u64 = Incarnation::LAST.0 << SHIFT;
/// The highest bits that a lap flips. Only a node's number has bits of its own there.
const LAP_MASK: u64 = 0x7f << 48;

/// Which daemon of its connection this one is: the first is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Incarnation(pub(in crate::fuse) u64);

impl Incarnation {
    /// The last one of the first lap. A supervisor up to version 0.4 can start no later one.
    pub const LAST: Incarnation = Incarnation(0x7f);

    /// The one of this number in the first lap, if there can be one.
    pub fn new(number: u8) -> Option<Self> {
        (u64::from(number) <= Self::LAST.0).then_some(Incarnation(number.into()))
    }

    /// Its number within its lap.
    pub fn number(self) -> u8 {
        (self.0 & Self::LAST.0) as u8
    }

    /// The one after it in the first lap; none after the last.
    pub fn next(self) -> Option<Self> {
        Some(self.following()).filter(|next| next.is_in_first_lap())
    }

    /// The one after it, in whichever lap.
    pub(in crate::fuse) fn following(self) -> Self {
        Incarnation(self.0.wrapping_add(1))
    }

    /// One for an interim daemon, if this one is the next to be given out. Other supervisors count only the regular daemons.
    /// So it takes a number that those have passed, in a `random` lap whose slots are as far as can be from theirs.
    pub(in crate::fuse) fn for_interim(self, random: u16) -> Self {
        let passed = self.0.saturating_sub(2);
        let lap = u64::from(random >> 1) << 8 | 0xff;
        Incarnation(passed ^ lap << 7)
    }

    pub(in crate::fuse) fn is_in_first_lap(self) -> bool {
        self.0 <= Self::LAST.0
    }

    /// The bits that it flips in every number. The lap's bits are reversed, so that they begin at the top of each field.
    fn flipped(self) -> u64 {
        let lap = u64::from(((self.0 >> 7) as u32).reverse_bits());
        u64::from(self.number()) << SHIFT | lap >> 9 << 32 | lap
    }

    /// The number as this daemon gives it to the kernel.
    pub(in crate::fuse) fn mark(self, number: u64) -> u64 {
        debug_assert!(number & MASK == 0, "{number:#x} has no room for the daemon's number");
        number ^ self.flipped()
    }

    /// The handle, cookie or virtual file that this daemon gave; `None` for what an earlier one did.
    pub(in crate::fuse) fn unmark(self, number: u64) -> Option<u64> {
        self.unmark_node(number).filter(|number| number & LAP_MASK == 0)
    }

    /// Like [`Incarnation::unmark`], for a node. A number of another lap may give a slot far beyond those in use.
    pub(in crate::fuse) fn unmark_node(self, number: u64) -> Option<u64> {
        Some(number ^ self.flipped()).filter(|number| number & MASK == 0)
    }
}

/// What a handle, a directory or a file of an earlier daemon's is.
pub(in crate::fuse) fn of_an_earlier_daemon() -> Error {
    Error::new(Kind::Stale, "the file was opened before the daemon restarted (open it again)")
}

/// The inode number by which a loop is told to rest: the kernel has no such inode.
pub(in crate::fuse) const REST: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_daemon_knows_its_own_numbers_only() {
        let first = Incarnation::default();
        let last = Incarnation::LAST;
        let second = first.next().unwrap();
        assert_eq!((last.next(), second.number(), Incarnation::new(128)), (None, 1, None));
        for number in [0, 1, (1 << SHIFT) - 1, VIRTUAL_BIT | 7] {
            assert_eq!(first.mark(number), number);
            for (a, b) in [(first, second), (second, last), (last, first)] {
                assert_eq!(a.unmark_node(a.mark(number)), Some(number));
                assert_eq!(b.unmark_node(a.mark(number)), None);
            }
        }
    }

    #[test]
    fn later_laps_repeat_no_number() {
        assert_eq!(Incarnation::LAST.following(), Incarnation(128));
        let laps = |count: u64| (0..count).map(|lap| Incarnation(lap << 7 | 5));
        for (a, b) in laps(128).flat_map(|a| laps(128).map(move |b| (a, b))) {
            for number in [3, 1 << 47, 1 << 55 | 9, VIRTUAL_BIT | 7] {
                assert_eq!(b.unmark(a.mark(number)), (a == b).then_some(number));
                assert_eq!(
                    a.mark(number) & 1 << 55,
                    number & 1 << 55,
                    "a later daemon reads this bit of a handle"
                );
            }
        }
        let slot_ranges: std::collections::HashSet<_> = laps(256).map(|it| it.mark(0) as u32 >> 24).collect();
        assert_eq!(slot_ranges.len(), 256);
    }
}
