//! The file `retentions`, which goes with the checkpoint and names the keys that are protected from eviction until a
//! deadline. The checkpoint lists them as not pinned, since a release without such deadlines would keep them for ever.

use xxhash_rust::xxh3::xxh3_64;

use super::cursor::Cursor;

const MAGIC: &[u8; 16] = b"FENCEFS-RETAIN1\n";

/// The number of an entry in the checkpoint, and the Unix time until which its key is retained.
pub type Retention = (u32, u32);

pub fn encode(stop: u128, entries: &[Retention]) -> Vec<u8> {
    let mut bytes = [*MAGIC, stop.to_le_bytes()].concat();
    bytes.extend(entries.iter().flat_map(|&(entry, until)| [entry, until]).flat_map(u32::to_le_bytes));
    let sum = xxh3_64(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Parses the file `retentions`. Returns `None` if it is damaged, or was written by a stop with an ID other than `stop`.
pub fn decode(bytes: &[u8], stop: u128) -> Option<Vec<Retention>> {
    let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| **sum == xxh3_64(body).to_le_bytes())?;
    let mut rest = body.strip_prefix(MAGIC)?.strip_prefix(&stop.to_le_bytes())?;
    let mut entries = Vec::new();
    while !rest.is_empty() {
        entries.push((rest.take_u32()?, rest.take_u32()?));
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_version_is_read_and_any_damage_is_noticed() {
        let bytes = include_bytes!("../../mount-tests/fixtures/retentions-1");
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
