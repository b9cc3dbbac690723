//! A record's metadata, packed in the extended attribute `user.fencefs`. The record's file contains only the payload.
//!
//! Little-endian, in order: version u8, flags u8, kind u8, tenant length u8, epoch u64, payload length u64,
//! checksum u64 (only with that flag), key length u16, tenant, NUL, key, and, with that flag, the origin.
//!
//! The *origin* is the key that the record had before its last rename. A rename writes the new attribute first and
//! moves the file second; whichever of the two keys hashes to the file's name is the key of the record, so a crash
//! between the two steps loses neither.

use crate::error::{Error, Kind, Result};
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};

/// The name of the extended attribute.
pub const XATTR: &str = "user.fencefs";
/// The attribute's maximum size, which is what an ext4 xattr block leaves for a value.
pub const MAX_XATTR_BYTES: usize = 3900;
/// The version of the attribute's format.
pub const VERSION: u8 = 1;

const EDITED_IN_PLACE_FLAG: u8 = 1;
const PINNED: u8 = 2;
const HAS_CHECKSUM_FLAG: u8 = 4;
const HAS_KEY_BEFORE_RENAME_FLAG: u8 = 8;
const SYNCED_FLAG: u8 = 16;
const KNOWN_FLAGS: u8 =
    EDITED_IN_PLACE_FLAG | PINNED | HAS_CHECKSUM_FLAG | HAS_KEY_BEFORE_RENAME_FLAG | SYNCED_FLAG;
const HEAD_BYTES: usize = 4 + 8 + 8;

/// The length of a tenant's longest key that fits in an attribute of `attribute_bytes`, without a checksum or former key.
pub fn longest_key(attribute_bytes: usize, tenant: &Tenant) -> usize {
    attribute_bytes.saturating_sub(HEAD_BYTES + 2 + tenant.as_str().len() + 1)
}

/// The decoded metadata of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Whether the record is a value, a symlink or a directory.
    pub kind: RecordKind,
    /// The value is open for editing in place. The file's own length counts until the last writer's close, which updates
    /// the length and the checksum here.
    pub editing: bool,
    /// The key is protected from eviction.
    pub pinned: bool,
    /// The whole value was once synced to the disk, and any later change was an edit in place. Only format 2 sets this.
    pub synced: bool,
    /// The tenant's epoch in which the record was published.
    pub epoch: Epoch,
    /// The payload's length at its publication, or at the end of the last edit in place.
    pub payload_bytes: u64,
    /// XXH3-64 of the payload.
    pub checksum: Option<u64>,
    /// The tenant that owns the key.
    pub tenant: Tenant,
    /// The key.
    pub key: Key,
    /// The key before the last rename.
    pub origin: Option<Key>,
}

impl Record {
    /// Packs the attribute. Fails with [`Kind::NameTooLong`] if it would be longer than `MAX_XATTR_BYTES`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let tenant = self.tenant.as_str().as_bytes();
        let key = self.key.as_bytes();
        let origin = self.origin.as_ref().map_or(&[][..], |k| k.as_bytes());
        let mut out = Vec::with_capacity(HEAD_BYTES + 11 + tenant.len() + key.len() + origin.len());
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        out.push(VERSION);
        out.push(
            flag(self.editing, EDITED_IN_PLACE_FLAG)
                | flag(self.pinned, PINNED)
                | flag(self.synced, SYNCED_FLAG)
                | flag(self.checksum.is_some(), HAS_CHECKSUM_FLAG)
                | flag(self.origin.is_some(), HAS_KEY_BEFORE_RENAME_FLAG),
        );
        out.push(self.kind as u8);
        out.push(tenant.len() as u8);
        out.extend_from_slice(&self.epoch.0.to_le_bytes());
        out.extend_from_slice(&self.payload_bytes.to_le_bytes());
        if let Some(sum) = self.checksum {
            out.extend_from_slice(&sum.to_le_bytes());
        }
        out.extend_from_slice(&(key.len() as u16).to_le_bytes());
        out.extend_from_slice(tenant);
        out.push(0);
        out.extend_from_slice(key);
        out.extend_from_slice(origin);
        if out.len() > MAX_XATTR_BYTES {
            return Err(Error::new(
                Kind::NameTooLong,
                "the old and the new key of this rename together do not fit in one record",
            ));
        }
        Ok(out)
    }

    /// Unpacks an attribute; anything else than what [`Record::encode`] writes is [`Kind::Corrupt`].
    pub fn decode(bytes: &[u8]) -> Result<Record> {
        let bad = |what: &'static str| Error::new(Kind::Corrupt, what);
        let mut rest = bytes;
        let mut take = |n: usize| rest.split_off(..n).ok_or_else(|| bad("record metadata is cut short"));
        let head: [u8; 4] = take(4)?.try_into().expect("four bytes");
        if head[0] != VERSION {
            return Err(bad("record metadata is of an unknown version"));
        }
        let flags = head[1];
        if flags & !KNOWN_FLAGS != 0 {
            return Err(bad("record metadata has unknown flags"));
        }
        let kind =
            RecordKind::from_number(head[2]).ok_or_else(|| bad("record metadata is of an unknown kind"))?;
        let mut u64_field =
            || -> Result<u64> { Ok(u64::from_le_bytes(take(8)?.try_into().expect("eight bytes"))) };
        let epoch = Epoch(u64_field()?);
        let payload_bytes = u64_field()?;
        let checksum = if flags & HAS_CHECKSUM_FLAG != 0 { Some(u64_field()?) } else { None };
        let key_bytes = u16::from_le_bytes(take(2)?.try_into().expect("two bytes")) as usize;
        let tenant =
            Tenant::new(take(head[3] as usize)?).map_err(|_| bad("record metadata has no valid tenant"))?;
        if take(1)? != [0] {
            return Err(bad("record metadata lacks the NUL after its tenant"));
        }
        let key = Key::new(take(key_bytes)?).map_err(|_| bad("record metadata has no valid key"))?;
        let origin = if flags & HAS_KEY_BEFORE_RENAME_FLAG != 0 {
            Some(Key::new(rest).map_err(|_| bad("record metadata has no valid origin"))?)
        } else if rest.is_empty() {
            None
        } else {
            return Err(bad("record metadata has bytes left over"));
        };
        Ok(Record {
            kind,
            editing: flags & EDITED_IN_PLACE_FLAG != 0,
            pinned: flags & PINNED != 0,
            synced: flags & SYNCED_FLAG != 0,
            epoch,
            payload_bytes,
            checksum,
            tenant,
            key,
            origin,
        })
    }

    /// Returns the current key or the key before the last rename, whichever hashes to the file name `name`, if either does.
    pub fn key_at(&self, name: Digest) -> Option<&Key> {
        let hashes = |key: &Key| Digest::of(&self.tenant, key.as_bytes(), self.kind) == name;
        if hashes(&self.key) { Some(&self.key) } else { self.origin.as_ref().filter(|k| hashes(k)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Record {
        Record {
            kind: RecordKind::File,
            editing: false,
            pinned: true,
            synced: true,
            epoch: Epoch(7),
            payload_bytes: 12345,
            checksum: Some(9),
            tenant: Tenant::default_tenant(),
            key: Key::new(&b"a/\xff\0b"[..]).unwrap(),
            origin: Some(Key::new(&b".tmp"[..]).unwrap()),
        }
    }

    #[test]
    fn round_trip() {
        for editing in [false, true] {
            for origin in [None, Some(Key::new(&b"x"[..]).unwrap())] {
                for checksum in [None, Some(u64::MAX)] {
                    for kind in [RecordKind::File, RecordKind::Symlink, RecordKind::Directory] {
                        let r = Record { editing, origin: origin.clone(), checksum, kind, ..sample() };
                        assert_eq!(Record::decode(&r.encode().unwrap()).unwrap(), r);
                    }
                }
            }
        }
    }

    #[test]
    fn every_cut_and_every_flipped_head_is_refused_or_differs() {
        let r = Record { origin: None, ..sample() };
        let bytes = r.encode().unwrap();
        for n in 0..bytes.len() {
            assert_eq!(Record::decode(&bytes[..n]).unwrap_err().kind(), Kind::Corrupt);
        }
        for i in 0..bytes.len() {
            let mut b = bytes.clone();
            b[i] ^= 0x80;
            assert!(Record::decode(&b).map_or(true, |other| other != r), "byte {i}");
        }
    }

    #[test]
    fn the_longest_key_fills_the_attribute() {
        let tenant = Tenant::default_tenant();
        let key = Key::new(vec![b'k'; longest_key(960, &tenant)]).unwrap();
        let r = Record { checksum: None, origin: None, tenant, key, ..sample() };
        assert_eq!(r.encode().unwrap().len(), 960);
    }

    #[test]
    fn a_short_key_stays_inside_a_small_inode() {
        let r = Record { checksum: None, origin: None, key: Key::new(vec![b'k'; 28]).unwrap(), ..sample() };
        assert!(r.encode().unwrap().len() <= 60);
    }

    #[test]
    fn a_rename_that_did_not_happen_keeps_the_old_key() {
        let r = sample();
        let at = |k: &[u8]| r.key_at(Digest::of(&r.tenant, k, r.kind)).map(|k| k.as_bytes().to_vec());
        assert_eq!(at(b"a/\xff\0b").unwrap(), b"a/\xff\0b");
        assert_eq!(at(b".tmp").unwrap(), b".tmp");
        assert_eq!(at(b"other"), None);
    }
}
