//! Names below the store's root. The only place that spells a path of the managed data.

use crate::key::{Digest, Epoch, Tenant};

/// The format file (JSON).
pub const SUPERBLOCK: &str = "FENCEFS";
/// Held with flock by the one daemon of the store; its text is that daemon's pid.
pub const LOCK: &str = "lock";
/// On [`LOCK`]: `0` while a daemon has the store, `1` once it has closed it in order.
pub const CLOSED_XATTR: &str = "user.fencefs.closed";
/// The attribute of the lock file that says how far a long start or stop is.
pub(crate) const PROGRESS_XATTR: &str = "user.fencefs.progress";
/// The attribute that opens a tenant's directories to its group. The mount shows its absence as `off`.
pub(crate) const GROUP_DIRECTORIES: &str = "user.fencefs.group_directories";
/// Eviction order at the last clean stop: a hint, never evidence that a key exists.
pub const ORDER: &str = "order";
/// What was known to be its tenant's at the last clean stop: a hint that spares looking into it.
pub const PROVEN: &str = "proven";
/// The index at the last clean stop: believed once, with its mark on the data.
pub const CHECKPOINT: &str = "checkpoint";
/// The retained keys of the checkpoint.
pub(crate) const RETENTIONS: &str = "retentions";
/// The files that programs have open: a hint for the next daemon.
pub(crate) const OPEN: &str = "open-files";
/// The tenants and upper directories: a hint for a stand-in.
pub(crate) const OUTLINE: &str = "outline";
/// The keys that programs wrote or unlinked while the store was being opened. Their stored values are outdated.
pub(crate) const SUPERSEDED: &str = "superseded";
/// While a legacy directory is attached: its path. Removals that are pending then are about it too.
pub const ATTACHED: &str = "attached";
/// On XFS and btrfs: free blocks that the store holds for a full disk. It has no content.
pub(crate) const SPARE: &str = "spare";
/// Storage identity, removal requests, applied markers: outside the managed data.
pub const LEDGER: &str = "ledger.redb";
/// The managed root. Whatever stands beside it is not touched.
pub const DATA: &str = "data";
/// Below [`DATA`]: values being written.
pub const STAGING: &str = ".staging";
/// Below [`DATA`]: scopes that a removal has fenced off.
pub const TRASH: &str = ".trash";
/// Below [`DATA`]: records that failed validation.
pub const QUARANTINE: &str = ".quarantine";
/// Below [`DATA`]: the tenants.
pub const TENANTS: &str = "t";

/// How the records of an epoch are spread over directories: two levels, each named by the next bits of the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shards {
    /// Bits that name a directory of either level.
    level_bits: u32,
}

impl Shards {
    /// `hh/hh`, 65,536 directories: of format 1, and of Mooncake's canonical layout.
    pub const MANY: Shards = Shards { level_bits: 8 };
    /// `h/h`, 256 directories, of format 2: so few that those of a store in use are in memory.
    pub const FEW: Shards = Shards { level_bits: 4 };

    /// Bits of a digest that name its shard.
    pub fn bits(self) -> u32 {
        2 * self.level_bits
    }

    /// How many directories the upper level can have.
    pub fn most_uppers(self) -> usize {
        1 << self.level_bits
    }

    /// The number of a digest's shard.
    pub fn of(self, digest: Digest) -> u16 {
        (digest.to_u128() >> (u128::BITS - self.bits())) as u16
    }

    /// The directories that lead to a digest's record, one in the other.
    pub fn levels(self, digest: Digest) -> [String; 2] {
        let number = self.of(digest);
        let digits = self.digits();
        [number >> self.level_bits, number & ((1 << self.level_bits) - 1)]
            .map(|level| format!("{level:0digits$x}"))
    }

    /// The same as a path below the epoch directory.
    pub fn path(self, digest: Digest) -> String {
        self.levels(digest).join("/")
    }

    /// The number of the shard whose two levels have these names.
    pub fn number(self, levels: [&[u8]; 2]) -> u16 {
        let [upper, lower] = levels.map(|name| self.level(name).unwrap_or_default());
        upper << self.level_bits | lower
    }

    /// Whether a directory of either level can have this name.
    pub fn is_level(self, name: &[u8]) -> bool {
        self.level(name).is_some()
    }

    /// The canonical path of a record, relative to the store.
    pub fn canonical_path(self, tenant: &Tenant, epoch: Epoch, digest: Digest) -> String {
        format!("{DATA}/{TENANTS}/{tenant}/{epoch}/{}/{digest}", self.path(digest))
    }

    fn digits(self) -> usize {
        self.level_bits.div_ceil(4) as usize
    }

    /// What the name of a level says: lowercase hex digits, as many as it takes.
    fn level(self, name: &[u8]) -> Option<u16> {
        let is_spelled =
            name.len() == self.digits() && name.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let number = std::str::from_utf8(name).ok().and_then(|name| u16::from_str_radix(name, 16).ok())?;
        (is_spelled && number < 1 << self.level_bits).then_some(number)
    }
}

/// Parses the name of an epoch directory: decimal without leading zeros.
pub fn parse_epoch(name: &[u8]) -> Option<Epoch> {
    let text = std::str::from_utf8(name).ok()?;
    let epoch = text.parse::<u64>().ok()?;
    (epoch.to_string() == text).then_some(Epoch(epoch))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::RecordKind;

    #[test]
    fn canonical_paths_follow_the_contract() {
        let tenant = Tenant::default_tenant();
        let digest = Digest::of(&tenant, b"a/b", RecordKind::File);
        let paths =
            [Shards::MANY, Shards::FEW].map(|shards| shards.canonical_path(&tenant, Epoch(3), digest));
        assert_eq!(
            paths,
            [
                "data/t/default/3/64/c7/64c719bce58a6a9d621f9888577b399c",
                "data/t/default/3/6/4/64c719bce58a6a9d621f9888577b399c"
            ]
        );
    }

    #[test]
    fn the_levels_of_a_shard_have_one_spelling() {
        for (shards, good, bad) in [
            (Shards::MANY, ["00", "a7", "ff"], ["0", "A7", "0g", "000", "+1"]),
            (Shards::FEW, ["0", "7", "f"], ["F", "00", "g", "+", ""]),
        ] {
            assert!(good.iter().all(|name| shards.is_level(name.as_bytes())), "{shards:?}");
            assert!(!bad.iter().any(|name| shards.is_level(name.as_bytes())), "{shards:?}");
        }
        let digest = Digest::from_u128(0xc7 << 120 | 0x5a << 112);
        for shards in [Shards::MANY, Shards::FEW] {
            let levels = shards.levels(digest);
            assert_eq!(shards.number([levels[0].as_bytes(), levels[1].as_bytes()]), shards.of(digest));
        }
    }

    #[test]
    fn epoch_names_have_one_spelling() {
        assert_eq!(parse_epoch(b"0"), Some(Epoch(0)));
        assert_eq!(parse_epoch(b"18446744073709551615"), Some(Epoch(u64::MAX)));
        for bad in [&b""[..], b"00", b"01", b"+1", b"-1", b"1a", b"18446744073709551616"] {
            assert_eq!(parse_epoch(bad), None);
        }
    }
}
