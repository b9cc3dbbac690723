//! Recognises, by their names, the files of those Mooncake backends that keep many values in one file.

/// A pair of Mooncake's files: one that holds many values, and its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pack {
    /// `kv_cache.data` and `kv_cache.meta`, which hold all values of Mooncake's offset allocator backend.
    Pool,
    /// `ID.bucket` and `ID.meta`, which hold values that were written together. A bucket with a higher ID is newer.
    Bucket(u64),
}

/// Which of the two files of a [`Pack`] is meant: Mooncake's file of many values, or its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The file that holds the values.
    Values,
    /// The file that says where each value is.
    Index,
}

impl Pack {
    /// Parses a file name in Mooncake's storage directory. `None` unless it names a file of many values or its index.
    pub fn of(name: &[u8]) -> Option<(Pack, Part)> {
        match name {
            b"kv_cache.data" => return Some((Pack::Pool, Part::Values)),
            b"kv_cache.meta" => return Some((Pack::Pool, Part::Index)),
            _ => {}
        }
        let (id, ending) = str::from_utf8(name).ok()?.split_once('.')?;
        let pack = Pack::Bucket(id.parse().ok()?);
        let part = match ending {
            "bucket" => Part::Values,
            "meta" => Part::Index,
            _ => return None,
        };
        // Mooncake opens only the plain decimal spelling of the ID, so `01.bucket` is no bucket.
        (pack.name(part).as_bytes() == name).then_some((pack, part))
    }

    /// The name of this pack's file of values, or of its index.
    pub fn name(self, part: Part) -> String {
        match (self, part) {
            (Pack::Pool, Part::Values) => "kv_cache.data".into(),
            (Pack::Pool, Part::Index) => "kv_cache.meta".into(),
            (Pack::Bucket(id), Part::Values) => format!("{id}.bucket"),
            (Pack::Bucket(id), Part::Index) => format!("{id}.meta"),
        }
    }

    /// The backend's name in the listings of fencefs.
    pub fn as_str(self) -> &'static str {
        match self {
            Pack::Bucket(_) => "bucket",
            Pack::Pool => "offset-allocator",
        }
    }

    /// What Mooncake's configuration calls the backend.
    pub fn descriptor(self) -> &'static str {
        match self {
            Pack::Bucket(_) => "bucket_storage_backend",
            Pack::Pool => "offset_allocator_storage_backend",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_packs_are_known_by_name() {
        for (name, what) in [
            ("7362725060611.bucket", Some((Pack::Bucket(7_362_725_060_611), Part::Values))),
            ("7362725060611.meta", Some((Pack::Bucket(7_362_725_060_611), Part::Index))),
            ("kv_cache.data", Some((Pack::Pool, Part::Values))),
            ("kv_cache.meta", Some((Pack::Pool, Part::Index))),
            (".bucket", None),
            ("x1.bucket", None),
            ("+1.bucket", None),
            ("01.bucket", None),
            ("1.bucket.tmp", None),
            ("notes.meta", None),
            ("a", None),
        ] {
            assert_eq!(Pack::of(name.as_bytes()), what, "{name}");
            if let Some((pack, part)) = what {
                assert_eq!(pack.name(part), name);
            }
        }
    }
}
