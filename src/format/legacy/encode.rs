//! Writes a record in Mooncake's format.

use super::storage_key::StorageKey;
use super::wire;

/// The bytes that precede a value of `value_bytes` bytes in its record: the key's field, then the value's tag and length.
/// An empty value has no field.
pub fn head(storage_key: &StorageKey, value_bytes: u64) -> Vec<u8> {
    let key = storage_key.as_bytes();
    let mut out = Vec::with_capacity(2 * (1 + wire::MAX_VARINT_BYTES) + key.len());
    wire::put_bytes(&mut out, super::record::KEY_FIELD, key);
    if value_bytes > 0 {
        wire::put_tag_and_varint(&mut out, super::record::VALUE_FIELD, wire::LENGTH_DELIMITED, value_bytes);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
        [&head(&StorageKey::new(key).unwrap(), value.len() as u64), value].concat()
    }

    #[test]
    fn the_bytes_are_mooncakes() {
        assert_eq!(record(b"default\0a/b", b"hello"), b"\x0a\x0bdefault\0a/b\x12\x05hello");
        assert_eq!(record(b"default\0a/b", b""), b"\x0a\x0bdefault\0a/b");
        let long = record(&[b'k'; 200], &[7; 300]);
        assert_eq!(long[..3], *b"\x0a\xc8\x01");
        assert_eq!(long[203..206], *b"\x12\xac\x02");
        assert_eq!(long.len(), 506);
    }

    #[test]
    fn lengths_over_4_gib_are_spelled_out() {
        let key = StorageKey::new(&b"k"[..]).unwrap();
        assert_eq!(head(&key, 5 << 30), b"\x0a\x01k\x12\x80\x80\x80\x80\x14");
        assert_eq!(head(&key, u64::MAX).len(), 3 + 1 + 10);
    }
}
