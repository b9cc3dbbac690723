//! Marks inode numbers and file handles with the daemon that gave them to the kernel.
//!
//! A connection may outlive its daemon (`fuse/takeover/`). A number that the kernel got from an earlier daemon must never
//! be mistaken for one of this daemon's, so each number contains its daemon's *incarnation*.
//!
//! Seven bits number the daemons, and wrap around after 128. The kernel can keep an inode number for longer, as for a bind
//! mount. So each wraparound also flips the highest bits of the node's slot and generation, which a store never uses. With
//! 16 million keys, the slots stay distinct for 256 wraparounds. After that, two inode numbers collide only if a slot is
//! also reused a certain, large number of times.

use crate::error::{Error, Kind};

/// Bit of the inode numbers of virtual files.
pub(in crate::fuse) const VIRTUAL_FILE_INODE_BIT: u64 = 1 << 63;
/// The position of the daemon's number. The bits below it hold a node's slot and generation, or a count of handles.
const DAEMON_NUMBER_SHIFT: u32 = 56;
const DAEMON_NUMBER_MASK: u64 = Incarnation::LAST.0 << DAEMON_NUMBER_SHIFT;
/// The highest inode number bits that change when the 7-bit daemon number wraps. Only nodes' inode numbers use them.
const DAEMON_WRAP_COUNT_MASK: u64 = 0x7f << 48;

/// The sequence number of a daemon among those that have served one connection. The first is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Incarnation(pub(in crate::fuse) u64);

impl Incarnation {
    /// The last daemon number before the first wraparound.
    pub const LAST: Incarnation = Incarnation(0x7f);

    /// The daemon with this sequence number. `None` if the number does not fit into 7 bits.
    #[cfg(test)]
    pub fn new(number: u8) -> Option<Self> {
        (u64::from(number) <= Self::LAST.0).then_some(Incarnation(number.into()))
    }

    /// The daemon's sequence number modulo 128, which is the part that its inode numbers carry.
    pub fn number(self) -> u8 {
        (self.0 & Self::LAST.0) as u8
    }

    /// The next daemon's sequence number, even if its low 7 bits wrap around.
    pub(in crate::fuse) fn next_with_wraparound(self) -> Self {
        Incarnation(self.0.wrapping_add(1))
    }

    /// The sequence number for a temporary daemon that serves until daemon `self` is ready. Other supervisors do not count
    /// it, so it reuses an earlier daemon's low 7 bits. `random` high bits keep its inode numbers apart.
    pub(in crate::fuse) fn for_interim_daemon(self, random: u16) -> Self {
        let passed = self.0.saturating_sub(2);
        let lap = u64::from(random >> 1) << 8 | 0xff;
        Incarnation(passed ^ lap << 7)
    }

    pub(in crate::fuse) fn is_before_first_wraparound(self) -> bool {
        self.0 <= Self::LAST.0
    }

    /// The XOR mask that tags this daemon's inode numbers and handles. Wraparounds of the daemon count flip its high bits.
    fn xor_mask(self) -> u64 {
        let lap = u64::from(((self.0 >> 7) as u32).reverse_bits());
        u64::from(self.number()) << DAEMON_NUMBER_SHIFT | lap >> 9 << 32 | lap
    }

    /// Mixes this daemon's sequence number into an inode number or handle that is about to go to the kernel.
    pub(in crate::fuse) fn tag_inode_or_handle_number(self, number: u64) -> u64 {
        debug_assert!(number & DAEMON_NUMBER_MASK == 0, "{number:#x} has no room for the daemon's number");
        number ^ self.xor_mask()
    }

    /// Removes this daemon's tag from a handle, readdir cookie or virtual inode. `None` if an earlier daemon issued it.
    pub(in crate::fuse) fn untag_own_number(self, number: u64) -> Option<u64> {
        self.untag_node_number(number).filter(|number| number & DAEMON_WRAP_COUNT_MASK == 0)
    }

    /// Removes this daemon's tag from a node's number. A number from 128 daemons earlier may pass, but then names no node.
    pub(in crate::fuse) fn untag_node_number(self, number: u64) -> Option<u64> {
        Some(number ^ self.xor_mask()).filter(|number| number & DAEMON_NUMBER_MASK == 0)
    }
}

/// The ESTALE error for a handle, a readdir cookie or an inode that an earlier daemon gave out.
pub(in crate::fuse) fn earlier_daemon_error() -> Error {
    Error::new(Kind::Stale, "the file was opened before the daemon restarted (open it again)")
}

/// A FORGET of this inode number tells an event loop to stop reading during a hand-over. No real inode has it.
pub(in crate::fuse) const FAKE_INODE_THAT_PAUSES_EVENT_LOOP: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_daemon_knows_its_own_numbers_only() {
        let first = Incarnation::default();
        let last = Incarnation::LAST;
        let second = first.next_with_wraparound();
        assert_eq!((second.number(), Incarnation::new(128)), (1, None));
        for number in [0, 1, (1 << DAEMON_NUMBER_SHIFT) - 1, VIRTUAL_FILE_INODE_BIT | 7] {
            assert_eq!(first.tag_inode_or_handle_number(number), number);
            for (a, b) in [(first, second), (second, last), (last, first)] {
                assert_eq!(a.untag_node_number(a.tag_inode_or_handle_number(number)), Some(number));
                assert_eq!(b.untag_node_number(a.tag_inode_or_handle_number(number)), None);
            }
        }
    }

    #[test]
    fn later_laps_repeat_no_number() {
        assert_eq!(Incarnation::LAST.next_with_wraparound(), Incarnation(128));
        let laps = |count: u64| (0..count).map(|lap| Incarnation(lap << 7 | 5));
        for (a, b) in laps(128).flat_map(|a| laps(128).map(move |b| (a, b))) {
            for number in [3, 1 << 47, 1 << 55 | 9, VIRTUAL_FILE_INODE_BIT | 7] {
                assert_eq!(
                    b.untag_own_number(a.tag_inode_or_handle_number(number)),
                    (a == b).then_some(number)
                );
                assert_eq!(
                    a.tag_inode_or_handle_number(number) & 1 << 55,
                    number & 1 << 55,
                    "a later daemon reads this bit of a handle"
                );
            }
        }
        let slot_ranges: std::collections::HashSet<_> =
            laps(256).map(|it| it.tag_inode_or_handle_number(0) as u32 >> 24).collect();
        assert_eq!(slot_ranges.len(), 256);
    }
}
