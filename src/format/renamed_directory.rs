//! The attribute that commits a directory rename. It stays on the epoch directory until the records have their new names.
//!
//! A rename is a sequence of *moves*, each of which gives records new keys that no other record has. So after a crash, a
//! record's key tells which moves it still needs.

use crate::error::{Error, Kind, Result};
use crate::key::{Epoch, Key, RecordKind};

/// The name of the extended attribute, which is set on the tenant's epoch directory.
pub const XATTR: &str = "user.fencefs.renamed";
/// The attribute's maximum size.
pub const MAX_BYTES: usize = EPOCH_TAG.len() + 8 + 6 + 2 * crate::key::MAX_KEY_BYTES;
/// In the attribute, these bytes precede the epoch in which the rename was made.
const EPOCH_TAG: &[u8] = &[0, 0, 3];
/// The temporary key of one of two directories that are exchanged. No path can name it, and it makes no key longer.
const EXCHANGE_TEMPORARY_KEY: &[u8] = b"\0";

/// What the new name of a renamed directory referred to before the rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Nothing, or an empty directory.
    Replaced,
    /// A directory, which gets the old name.
    ExchangedDirectory,
    /// A value or symbolic link, which gets the old name.
    ExchangedValue,
}

/// The decoded attribute: a directory rename that is committed, and how many of its steps are complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryRename {
    /// The old key of the directory.
    pub from: Key,
    /// The new key of the directory.
    pub to: Key,
    /// What the new key referred to before the rename.
    pub target: Target,
    /// How many of the rename's steps ([`Move`]) are complete.
    pub moves_done: u8,
}

/// One step of a rename: a directory with everything below it, or a single value, goes to an unused key.
#[derive(Debug, Clone)]
pub struct Move {
    /// The key before the move.
    pub from: Key,
    /// The key after the move.
    pub to: Key,
    /// Whether a directory is moved, rather than a single value.
    pub is_directory: bool,
}

impl Move {
    /// A record's key after the move, or `None` if the move does not affect the record.
    pub fn apply(&self, key: &Key, kind: RecordKind) -> Option<Key> {
        self.renamed_key(key, kind, (&self.from, &self.to))
    }

    /// The key of a record before the move; `None` where the move does not lead to this key.
    pub fn undo(&self, key: &Key, kind: RecordKind) -> Option<Key> {
        self.renamed_key(key, kind, (&self.to, &self.from))
    }

    fn renamed_key(&self, key: &Key, kind: RecordKind, (from, to): (&Key, &Key)) -> Option<Key> {
        // A directory and a value of the same key are two records.
        let is_the_value = kind != RecordKind::Directory && key == from;
        if is_the_value == self.is_directory { None } else { key.renamed(from, to).ok()? }
    }
}

impl DirectoryRename {
    /// The steps of the rename that are not complete yet, in order.
    pub fn moves(&self) -> Result<Vec<Move>> {
        let a = &self.from;
        let b = &self.to;
        let parking = &Key::new(EXCHANGE_TEMPORARY_KEY)?;
        let all: &[_] = match self.target {
            Target::Replaced => &[(a, b, true)],
            Target::ExchangedDirectory => &[(a, parking, true), (b, a, true), (parking, b, true)],
            Target::ExchangedValue => &[(a, b, true), (b, a, false)],
        };
        let left = all.iter().skip(self.moves_done.into());
        Ok(left
            .map(|&(from, to, is_directory)| Move { from: from.clone(), to: to.clone(), is_directory })
            .collect())
    }

    /// Packs the attribute: the length of the old key (u16), the old key, the new key. An exchange has four bytes before
    /// that: two zeros, the kind of its target, the moves done.
    pub fn encode(&self) -> Vec<u8> {
        let head: &[u8] = match self.target {
            Target::Replaced => &[],
            Target::ExchangedDirectory => &[0, 0, 1, self.moves_done],
            Target::ExchangedValue => &[0, 0, 2, self.moves_done],
        };
        let from = self.from.as_bytes();
        let to = self.to.as_bytes();
        [head, &(from.len() as u16).to_le_bytes(), from, to].concat()
    }

    /// Like `encode`, but for every epoch except 0 the result begins with `EPOCH_TAG` and the epoch (u64).
    pub(crate) fn encode_with_epoch(&self, epoch: Epoch) -> Vec<u8> {
        match epoch {
            Epoch(0) => self.encode(),
            Epoch(n) => [EPOCH_TAG, &n.to_le_bytes(), &self.encode()].concat(),
        }
    }

    /// Unpacks the attribute, and its epoch if it names one.
    pub(crate) fn decode_with_epoch(bytes: &[u8]) -> Result<(Self, Option<Epoch>)> {
        match bytes.strip_prefix(EPOCH_TAG).and_then(<[u8]>::split_first_chunk) {
            Some((epoch, rest)) => Ok((Self::decode(rest)?, Some(Epoch(u64::from_le_bytes(*epoch))))),
            None => Ok((Self::decode(bytes)?, None)),
        }
    }

    /// Unpacks what [`DirectoryRename::encode`] packs.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let bad = || Error::new(Kind::Corrupt, format!("the attribute {XATTR} cannot be read"));
        let (target, moves_done, keys) = match bytes {
            [0, 0, 1, done @ 0..3, keys @ ..] => (Target::ExchangedDirectory, *done, keys),
            [0, 0, 2, done @ 0..2, keys @ ..] => (Target::ExchangedValue, *done, keys),
            keys => (Target::Replaced, 0, keys),
        };
        let (length, keys) = keys.split_first_chunk().ok_or_else(bad)?;
        let (from, to) = keys.split_at_checked(u16::from_le_bytes(*length).into()).ok_or_else(bad)?;
        if from.is_empty() || to.is_empty() {
            return Err(bad());
        }
        Ok(DirectoryRename { from: Key::new(from)?, to: Key::new(to)?, target, moves_done })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_has_the_documented_bytes_and_damage_is_refused() {
        for (target, moves_done, packed) in [
            (Target::Replaced, 0, &b"\x03\0a/bc"[..]),
            (Target::ExchangedDirectory, 2, b"\0\0\x01\x02\x03\0a/bc"),
            (Target::ExchangedValue, 1, b"\0\0\x02\x01\x03\0a/bc"),
        ] {
            let from = Key::new(&b"a/b"[..]).unwrap();
            let to = Key::new(&b"c"[..]).unwrap();
            let rename = DirectoryRename { from, to, target, moves_done };
            assert_eq!(rename.encode(), packed);
            assert_eq!(DirectoryRename::decode(packed).unwrap(), rename);
            assert_eq!(rename.encode_with_epoch(Epoch(0)), packed);
            let tagged = [b"\0\0\x03\x07\0\0\0\0\0\0\0", packed].concat();
            assert_eq!(rename.encode_with_epoch(Epoch(7)), tagged);
            assert_eq!(DirectoryRename::decode_with_epoch(&tagged).unwrap(), (rename, Some(Epoch(7))));
            (0..tagged.len())
                .for_each(|n| assert!(DirectoryRename::decode_with_epoch(&tagged[..n]).is_err()));
            (0..packed.len()).for_each(|n| assert!(DirectoryRename::decode(&packed[..n]).is_err(), "{n}"));
        }
        assert!(DirectoryRename::decode(b"\0\0\x01\x03\x03\0a/bc").is_err(), "no move is left");
    }
}
