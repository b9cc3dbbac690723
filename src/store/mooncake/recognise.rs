//! Recognises Mooncake's data below the directory that a user gave, and suggests the right path.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::packs::entries_of;
use crate::error::Result;
use crate::format::layout::Shards;
use crate::format::legacy::{Pack, Part};
use crate::os::{Dir, DirEntry, EntryType};
use crate::store::record_file::is_obstructed_path_error;

/// The most subdirectories that are searched for Mooncake's files.
const MOST_SEARCHED_DIRS: usize = 1000;

/// How many levels of foreign directories are searched for Mooncake's values.
const MAX_SEARCH_DEPTH: u32 = 3;

/// Returns whether SGLang gives this name to the storage directory of a rank (one GPU worker), as in `rank_0_1_0_0`.
pub(super) fn is_sglang_rank_dir_name(name: &[u8]) -> bool {
    let is_number = |part: &[u8]| !part.is_empty() && part.iter().all(u8::is_ascii_digit);
    name.strip_prefix(b"rank_").is_some_and(|numbers| numbers.split(|b| *b == b'_').all(is_number))
}

/// Returns whether Mooncake's `distributed_storage_backend` keeps values in a file of this name.
fn is_distributed_backend_file_name(name: &[u8]) -> bool {
    name.starts_with(b"dfs_shard_") && name.ends_with(b".data")
}

/// Returns whether an entry of `dir` is itself another storage directory with values.
pub(super) fn is_nested_storage_dir(dir: &Dir, entry: &DirEntry, fsdir: &Path) -> Result<bool> {
    search_for_values(dir, entry, fsdir, 1)
}

/// Returns whether `entry` of the storage directory `dir` is, or contains, data of another Mooncake storage directory.
pub(super) fn holds_other_storage_values(dir: &Dir, entry: &DirEntry, fsdir: &Path) -> Result<bool> {
    search_for_values(dir, entry, fsdir, MAX_SEARCH_DEPTH)
}

fn search_for_values(dir: &Dir, entry: &DirEntry, fsdir: &Path, levels: u32) -> Result<bool> {
    if entry.kind == EntryType::File {
        return Ok(is_distributed_backend_file_name(&entry.name));
    }
    let inside = match dir.read_dir(&entry.name) {
        Ok(Some(inside)) => inside,
        Ok(None) => return Ok(false),
        // A symbolic link, a mount point or another user's directory cannot be entered, so judge it by its name.
        Err(e) if is_obstructed_path_error(&e) || e.errno() == libc::EACCES => {
            return Ok(is_sglang_rank_dir_name(&entry.name));
        }
        Err(e) => return Err(e),
    };
    // An SGLang worker's directory of per-key files may have another name than the one that the user gave.
    let may_be_fsdir = |name: &[u8]| is_sglang_rank_dir_name(&entry.name) || fsdir == OsStr::from_bytes(name);
    for entry in entries_of(&inside)? {
        let name = &entry.name;
        let is_found = match entry.kind {
            EntryType::File => {
                matches!(Pack::of(name), Some((_, Part::Values))) || is_distributed_backend_file_name(name)
            }
            EntryType::Dir if may_be_fsdir(name) && may_contain_shard_dirs(&inside, name) => true,
            _ => levels > 1 && search_for_values(&inside, &entry, fsdir, levels - 1)?,
        };
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the directory `fsdir` has shard directories. If it cannot be read, assumes that it has.
fn may_contain_shard_dirs(above: &Dir, fsdir: &[u8]) -> bool {
    let entries = above.read_dir(fsdir).and_then(|dir| dir.as_ref().map_or(Ok(Vec::new()), entries_of));
    entries.map_or(true, |entries| entries.iter().any(|entry| is_shard_dir_name(&entry.name)))
}

/// Returns whether a shard directory may have this name in one of Mooncake's two layouts: two hex digits, or `a` to `p`.
pub(super) fn is_shard_dir_name(name: &[u8]) -> bool {
    Shards::MANY.is_level(name) || matches!(name, [b'a'..=b'p'])
}

/// Returns Mooncake's name for the backend that wrote in `dir`, if any did.
fn detect_mooncake_backend(dir: &Dir, fsdir: &Path) -> Result<Option<&'static str>> {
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

/// Returns advice on which path to give instead of Mooncake's storage directory, if `dir` is one level too deep (it is the
/// subdirectory of per-key files) or one level too high (it contains the storage directory).
pub(super) fn advice_for_wrong_path_level(dir: &Dir, fsdir: &Path) -> Result<Option<String>> {
    let dirs: Vec<_> = entries_of(dir)?.into_iter().filter(|entry| entry.kind == EntryType::Dir).collect();
    if dirs.iter().any(|entry| is_sglang_rank_dir_name(&entry.name)) {
        let advice = "it has a directory for each rank of SGLang, and a mount can attach only one; copy the \
                      values of all ranks with fencefs import";
        return Ok(Some(advice.into()));
    }
    if !dirs.is_empty() && dirs.iter().all(|entry| is_shard_dir_name(&entry.name)) {
        return Ok(Some(
            "it is the fsdir of Mooncake's file_per_key_storage_backend; give its parent directory, and \
             its name as the fsdir"
                .into(),
        ));
    }
    for entry in dirs.iter().take(MOST_SEARCHED_DIRS) {
        // Skip unreadable directories.
        let Ok(Some(inside)) = dir.read_dir(&entry.name) else { continue };
        if let Ok(Some(backend)) = detect_mooncake_backend(&inside, fsdir) {
            let name = Path::new(OsStr::from_bytes(&entry.name));
            return Ok(Some(format!(
                "its directory {} holds values of Mooncake's {backend}; give that one",
                name.display()
            )));
        }
    }
    Ok(None)
}
