//! The names of the files and directories in a store. No other module spells a path of the store's data.
//!
//! On ext4 the directories take about 1 MiB for each tenant, and 60 to 90 bytes for each key.

use crate::key::{Digest, Epoch, Tenant};

/// The format file (JSON).
pub const SUPERBLOCK: &str = "FENCEFS";
/// The file that the store's one daemon locks with flock. It contains that daemon's pid.
pub const LOCK: &str = "lock";
/// An attribute of [`LOCK`]: `0` while a daemon has the store open, and `1` once it has closed the store cleanly.
pub const CLOSED_XATTR: &str = "user.fencefs.closed";
/// The attribute of the lock file in which the daemon reports the progress of a long start or stop.
pub(crate) const START_STOP_PROGRESS_XATTR: &str = "user.fencefs.progress";
/// The attribute that makes a tenant's directories accessible to its Unix group. The mount shows its absence as `off`.
pub(crate) const GROUP_DIRECTORIES_XATTR: &str = "user.fencefs.group_directories";
/// Eviction order at the last clean stop: a hint, never evidence that a key exists.
pub const ORDER: &str = "order";
/// The file with checksums, as of the last clean stop, over the records that are known to belong to their tenant.
/// A removal compares them with directory listings, so that it need not open each record.
pub const PROVEN: &str = "proven";
/// The index as of the last clean stop. A start uses it once, and only if the data directory has that stop's random mark.
pub const CHECKPOINT: &str = "checkpoint";
/// The file beside the checkpoint that lists the keys that are protected from eviction until a deadline.
pub(crate) const RETENTION_DEADLINES_FILE: &str = "retentions";
/// The files that programs have open: a hint for the next daemon.
pub(crate) const OPEN_FILES_HINT_FILE: &str = "open-files";
/// The unfinished puts in several opens, for the next mount.
pub(crate) const PUTS_FILE: &str = "puts";
/// A file with the tenants and their upper directories. A temporary store shows them while this store cannot serve.
pub(crate) const DIRECTORY_SKELETON_FILE: &str = "outline";
/// The keys that programs wrote or unlinked while the store was being opened. Their stored values are outdated.
pub(crate) const SUPERSEDED_KEYS_FILE: &str = "superseded";
/// Holds the path of the Mooncake directory that is served in place, so that removals pending at a start clear it too.
pub const ATTACHED: &str = "attached";
/// On ext4, XFS and btrfs, a file without content that reserves blocks, which the store frees when the disk is full.
pub(crate) const RESERVED_BLOCKS_FILE: &str = "spare";
/// The database of the store's identity and its requested and applied removals. It is outside `DATA`, which removals clear.
pub const LEDGER: &str = "ledger.redb";
/// The directory of all records. A removal changes nothing in the store outside this directory.
pub const DATA: &str = "data";
/// Below [`DATA`]: values being written.
pub const STAGING: &str = ".staging";
/// Ends the name of a staged file that its writer has closed. A start after a crash publishes it.
pub const CLOSED_SUFFIX: &str = ".closed";
/// Ends the name of a closed staged file that another descriptor still holds. A start after a crash deletes the old value.
pub const HELD_SUFFIX: &str = ".held";

/// Whether a staged file's name says that its writer has closed it.
pub fn is_closed_or_held(name: &[u8]) -> bool {
    [CLOSED_SUFFIX, HELD_SUFFIX].iter().any(|suffix| name.ends_with(suffix.as_bytes()))
}

/// Below [`DATA`]: the old epoch directories that a removal has yet to delete.
pub const TRASH: &str = ".trash";
/// Below [`DATA`]: records that failed validation.
pub const QUARANTINE: &str = ".quarantine";
/// Below [`DATA`]: the tenants.
pub const TENANTS: &str = "t";

/// How the records of an epoch are spread over directories: two levels, each named by the next bits of the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shards {
    /// How many bits of the digest name a directory at each of the two levels.
    level_bits: u32,
}

impl Shards {
    /// `hh/hh`, which gives 65,536 directories. Format 1 and the layout that Mooncake's RFC proposes use it.
    pub const MANY: Shards = Shards { level_bits: 8 };
    /// `h/h`, which gives 256 directories. Format 2 uses it, because so few directories stay in the kernel's cache.
    pub const FEW: Shards = Shards { level_bits: 4 };

    /// How many leading bits of a digest select its shard.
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

    /// The names of the upper and the lower directory that hold a digest's record.
    pub fn levels(self, digest: Digest) -> [String; 2] {
        let number = self.of(digest);
        let digits = self.hex_digits_per_level();
        [number >> self.level_bits, number & ((1 << self.level_bits) - 1)]
            .map(|level| format!("{level:0digits$x}"))
    }

    /// The path of a digest's shard, relative to the epoch directory.
    pub fn path(self, digest: Digest) -> String {
        self.levels(digest).join("/")
    }

    /// The number of the shard whose two levels have these names.
    pub fn number(self, levels: [&[u8]; 2]) -> u16 {
        let [upper, lower] = levels.map(|name| self.parse_directory_name(name).unwrap_or_default());
        upper << self.level_bits | lower
    }

    /// Whether a directory of either level can have this name.
    pub fn is_level(self, name: &[u8]) -> bool {
        self.parse_directory_name(name).is_some()
    }

    /// The canonical path of a record, relative to the store.
    pub fn canonical_path(self, tenant: &Tenant, epoch: Epoch, digest: Digest) -> String {
        format!("{DATA}/{TENANTS}/{tenant}/{epoch}/{}/{digest}", self.path(digest))
    }

    fn hex_digits_per_level(self) -> usize {
        self.level_bits.div_ceil(4) as usize
    }

    /// Parses the name of a shard directory, which must have exactly the level's number of lowercase hex digits.
    fn parse_directory_name(self, name: &[u8]) -> Option<u16> {
        let is_spelled = name.len() == self.hex_digits_per_level()
            && name.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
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
