//! The format file `FENCEFS`: format version and storage identity, as JSON for people to read.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::layout::Shards;
use crate::error::{Error, Kind, Result};

/// The format of a new store. The ones before it are read, and written as they are.
pub const FORMAT: u32 = 2;

/// What the format file says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superblock {
    /// Format version of everything below the root.
    pub format: u32,
    /// Identity of this store, for good.
    pub storage_id: Uuid,
}

impl Superblock {
    /// A new store's.
    pub fn new() -> Self {
        Superblock { format: FORMAT, storage_id: Uuid::new_v4() }
    }

    /// Where its records stand.
    pub fn shards(&self) -> Shards {
        if self.format == 1 { Shards::MANY } else { Shards::FEW }
    }

    /// Whether a record can say that it was synced.
    pub fn notes_syncs(&self) -> bool {
        self.format > 1
    }

    /// The file's text.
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
