//! The file `retentions`, which goes with the checkpoint and names its retained keys. The checkpoint lists these keys as not
//! pinned, since a release that knows no retentions would keep them for ever.

use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::Dir;
use crate::store::epoch::evidence::take_first_bytes;
use crate::store::index::retentions::RetentionEndUnixSeconds;
use crate::store::root::root_file::{read_root_file, write_root_file};

const MAGIC: &[u8; 16] = b"FENCEFS-RETAIN1\n";

/// The number of an entry in the checkpoint, and the end of its retention.
pub(super) type RetainedEntry = (u32, RetentionEndUnixSeconds);

fn encode(stop: u128, entries: &[RetainedEntry]) -> Vec<u8> {
    let mut bytes = [*MAGIC, stop.to_le_bytes()].concat();
    bytes.extend(entries.iter().flat_map(|&(entry, until)| [entry, until]).flat_map(u32::to_le_bytes));
    let sum = xxh3_64(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Returns `None` if the file is damaged, or of another stop.
fn decode(bytes: &[u8], stop: u128) -> Option<Vec<RetainedEntry>> {
    let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| **sum == xxh3_64(body).to_le_bytes())?;
    let mut rest = body.strip_prefix(MAGIC)?.strip_prefix(&stop.to_le_bytes())?;
    let mut entries = Vec::new();
    while !rest.is_empty() {
        entries.push((
            u32::from_le_bytes(take_first_bytes(&mut rest)?),
            u32::from_le_bytes(take_first_bytes(&mut rest)?),
        ));
    }
    Some(entries)
}

/// Saves the retentions of the checkpoint that the stop `stop` writes.
pub(super) fn write(root: &Dir, stop: u128, entries: &[RetainedEntry], is_durable: bool) -> Result<()> {
    write_root_file(root, layout::RETAINED_KEYS_FILE, &encode(stop, entries), is_durable)
}

/// Reads the retentions of the checkpoint of `stop`. Fails if they are unknown, so that the start scans the
/// records for them.
pub(super) fn read(root: &Dir, stop: u128) -> Result<Vec<RetainedEntry>> {
    let bytes = read_root_file(root, layout::RETAINED_KEYS_FILE, "its retentions")?.unwrap_or_default();
    let why = "its retentions are missing or damaged, as after a stop of an earlier release";
    decode(&bytes, stop).ok_or_else(|| Error::new(Kind::Corrupt, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_version_is_read_and_any_damage_is_noticed() {
        let bytes = include_bytes!("../../../mount-tests/fixtures/retentions-1");
        let entries = [(2, 1 << 31), (0, 9)];
        assert_eq!((&*encode(7, &entries), decode(bytes, 7)), (&bytes[..], Some(entries.to_vec())));
        assert_eq!(decode(bytes, 8), None);
        for at in 0..bytes.len() {
            let mut flipped = *bytes;
            flipped[at] ^= 1;
            assert_eq!((decode(&bytes[..at], 7), decode(&flipped, 7)), (None, None), "byte {at}");
        }
    }
}
