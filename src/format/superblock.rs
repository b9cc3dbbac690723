//! The format file `FENCEFS`: format version and store identity, as JSON for people to read.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::layout::Shards;
use crate::error::{Error, Kind, Result};

/// The format version of a new store. A store of an older format is still read and written in its own format.
pub const FORMAT: u32 = 2;

/// The content of the format file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superblock {
    /// Format version of everything below the root.
    pub format: u32,
    /// The UUID that the store got when it was created.
    pub storage_id: Uuid,
}

impl Superblock {
    /// The superblock of a new store, with a random ID.
    pub fn new() -> Self {
        Superblock { format: FORMAT, storage_id: Uuid::new_v4() }
    }

    /// How this format spreads records over shard directories.
    pub fn shards(&self) -> Shards {
        if self.format == 1 { Shards::MANY } else { Shards::FEW }
    }

    /// Whether this format lets a record's attribute have the flag `synced`.
    pub fn notes_syncs(&self) -> bool {
        self.format > 1
    }

    /// Encodes the text of the format file.
    pub fn encode(&self) -> String {
        let mut text = serde_json::to_string_pretty(self).expect("two plain fields serialise");
        text.push('\n');
        text
    }

    /// Reads the file's text. A newer format is refused, never rewritten.
    pub fn decode(text: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let unreadable = |e: serde_json::Error| {
            Error::new(
                Kind::Corrupt,
                format!("the format file FENCEFS cannot be read ({e}); restore it from a backup"),
            )
        };
        let head: Head = serde_json::from_str(text).map_err(unreadable)?;
        if !(1..=FORMAT).contains(&head.format) {
            return Err(Error::new(
                Kind::Unsupported,
                format!(
                    "the store has format {}, but this fencefs supports formats up to {FORMAT}: use the \
                     version that wrote it",
                    head.format
                ),
            ));
        }
        serde_json::from_str(text).map_err(unreadable)
    }
}

impl Default for Superblock {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_refusals() {
        let s = Superblock::new();
        assert_eq!(Superblock::decode(&s.encode()).unwrap(), s);
        assert_eq!(s.shards(), Shards::FEW);
        let first = Superblock { format: 1, ..s.clone() };
        assert_eq!(Superblock::decode(&first.encode()).unwrap().shards(), Shards::MANY);
        let newer = format!("{{\"format\":3,\"storage_id\":\"{}\",\"more\":1}}", s.storage_id);
        assert_eq!(Superblock::decode(&newer).unwrap_err().kind(), Kind::Unsupported);
        assert_eq!(Superblock::decode("").unwrap_err().kind(), Kind::Corrupt);
        assert_eq!(Superblock::decode("{\"format\":0}").unwrap_err().kind(), Kind::Unsupported);
        assert_eq!(Superblock::decode("{\"format\":1}").unwrap_err().kind(), Kind::Corrupt);
    }
}
