//! The file `retentions`, which goes with the checkpoint and names the keys that are protected from eviction until a
//! deadline. The checkpoint lists them as not pinned, since a release without such deadlines would keep them for ever.

use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::Dir;
use crate::store::base::epoch::evidence::take_first_bytes;
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::root::root_file::{read_root_file, write_root_file};

const MAGIC: &[u8; 16] = b"FENCEFS-RETAIN1\n";

/// The number of an entry in the checkpoint, and the time until which its key is protected from eviction.
pub(super) type EntryNumberAndPinDeadline = (u32, RetentionEndUnixSeconds);

fn encode(stop: u128, entries: &[EntryNumberAndPinDeadline]) -> Vec<u8> {
    let mut bytes = [*MAGIC, stop.to_le_bytes()].concat();
    bytes.extend(entries.iter().flat_map(|&(entry, until)| [entry, until]).flat_map(u32::to_le_bytes));
    let sum = xxh3_64(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Parses the file `retentions`. Returns `None` if it is damaged, or was written by a stop with an ID other than `stop`.
fn decode(bytes: &[u8], stop: u128) -> Option<Vec<EntryNumberAndPinDeadline>> {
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

/// Saves the deadlines of the timed pins in a file. `stop` is the ID of the clean shutdown that writes the checkpoint.
pub(super) fn write(
    root: &Dir,
    stop: u128,
    entries: &[EntryNumberAndPinDeadline],
    is_durable: bool,
) -> Result<()> {
    write_root_file(root, layout::RETENTION_DEADLINES_FILE, &encode(stop, entries), is_durable)
}

/// Reads until when keys are protected from eviction, for the checkpoint of the stop with the ID `stop`. Fails if that is
/// unknown, so that the start scans the records for these deadlines.
pub(super) fn read(root: &Dir, stop: u128) -> Result<Vec<EntryNumberAndPinDeadline>> {
    let bytes = read_root_file(root, layout::RETENTION_DEADLINES_FILE, "its retentions")?.unwrap_or_default();
    let why = "its retentions are missing or damaged, as after a stop of an earlier release";
    decode(&bytes, stop).ok_or_else(|| Error::new(Kind::Corrupt, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_version_is_read_and_any_damage_is_noticed() {
        let bytes = include_bytes!("../../../../mount-tests/fixtures/retentions-1");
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
