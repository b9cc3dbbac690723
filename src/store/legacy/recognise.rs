//! Suggests the right path when the directory that a user gave is not a Mooncake storage directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::packs::entries_of;
use crate::error::Result;
use crate::format::layout::Shards;
use crate::format::legacy::Pack;
use crate::os::{Dir, EntryType};

/// The most subdirectories that are searched for Mooncake's files.
const MOST: usize = 1000;

/// Returns Mooncake's name for the backend that wrote in `dir`, if any did.
fn backend_of(dir: &Dir, fsdir: &Path) -> Result<Option<&'static str>> {
    for entry in entries_of(dir)? {
        let of_pack = Pack::of(&entry.name).filter(|_| entry.kind == EntryType::File);
        if let Some((pack, _)) = of_pack {
            return Ok(Some(pack.descriptor()));
        }
        if entry.kind == EntryType::Dir && entry.name == fsdir.as_os_str().as_bytes() {
            return Ok(Some("file_per_key_storage_backend"));
        }
    }
    Ok(None)
}

/// Returns advice on which path to give instead of `dir`, if `dir` is one level too deep (it is the fsdir, inside the
/// storage directory) or one level too high (it contains the storage directory).
pub(super) fn below(dir: &Dir, fsdir: &Path) -> Result<Option<String>> {
    let dirs: Vec<_> = entries_of(dir)?.into_iter().filter(|entry| entry.kind == EntryType::Dir).collect();
    let is_level = |name: &[u8]| Shards::MANY.is_level(name) || matches!(name, [b'a'..=b'p']);
    if !dirs.is_empty() && dirs.iter().all(|entry| is_level(&entry.name)) {
        return Ok(Some(
            "it is the fsdir of Mooncake's file_per_key_storage_backend; give its parent directory, and \
             its name as the fsdir"
                .into(),
        ));
    }
    for entry in dirs.iter().take(MOST) {
        // Skip unreadable directories.
        let Ok(Some(inside)) = dir.read_dir(&entry.name) else { continue };
        if let Ok(Some(backend)) = backend_of(&inside, fsdir) {
            let name = Path::new(OsStr::from_bytes(&entry.name));
            return Ok(Some(format!(
                "its directory {} holds values of Mooncake's {backend}; give that one",
                name.display()
            )));
        }
    }
    Ok(None)
}
