//! The file `order`, which lists the keys in their eviction order. An entry for each key follows the header, next victim
//! first: the key's digest, and its *heat*, one byte of the eviction policy's state.

use std::io::Read;

use crate::key::Digest;

/// The header of the current format.
pub const MAGIC: &[u8; 16] = b"FENCEFS-ORDER-2\n";
/// The header of version 1, in which only digests follow.
const VERSION_1_MAGIC: &[u8; 16] = b"FENCEFS-ORDER-1\n";

const DIGEST_BYTES: usize = 16;
pub const ENTRY_BYTES: usize = DIGEST_BYTES + 1;

pub fn encode_entry(digest: Digest, heat: u8) -> [u8; ENTRY_BYTES] {
    let mut entry = [heat; ENTRY_BYTES];
    entry[..DIGEST_BYTES].copy_from_slice(&digest.to_u128().to_le_bytes());
    entry
}

/// Reads each key's digest and heat, as far as the entries are complete. Version 1 has no heats. Returns `None` if the
/// header is unknown.
pub fn decode(mut file: impl Read) -> Option<impl Iterator<Item = (Digest, Option<u8>)>> {
    let mut magic = [0; MAGIC.len()];
    file.read_exact(&mut magic).ok()?;
    let entry_bytes = match &magic {
        MAGIC => ENTRY_BYTES,
        VERSION_1_MAGIC => DIGEST_BYTES,
        _ => return None,
    };
    Some(std::iter::from_fn(move || {
        let mut entry = [0; ENTRY_BYTES];
        file.read_exact(&mut entry[..entry_bytes]).ok()?;
        let [digest @ .., heat] = entry;
        Some((Digest::from_u128(u128::from_le_bytes(digest)), (entry_bytes == ENTRY_BYTES).then_some(heat)))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_read_up_to_their_last_whole_entry() {
        let entries = |bytes: &[u8]| decode(bytes).map(Vec::from_iter);
        let digest = Digest::from_u128(0x0201);
        let entry = b"\x01\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07";
        assert_eq!(&encode_entry(digest, 7), entry);
        let file = |header: &[u8]| [header, entry, b"cut"].concat();
        assert_eq!(entries(&file(b"FENCEFS-ORDER-2\n")), Some(vec![(digest, Some(7))]));
        assert_eq!(entries(&file(b"FENCEFS-ORDER-1\n")), Some(vec![(digest, None)]));
        assert_eq!(entries(&file(b"FENCEFS-ORDER-3\n")), None);
        assert_eq!(entries(b"FENCEFS"), None);
    }
}
