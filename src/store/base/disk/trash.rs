//! Lists the epoch directories in `data/.trash`.

use crate::error::Result;
use crate::format::layout;
use crate::key::{Epoch, Tenant};
use crate::os::{Dir, EntryType};
use crate::scope::Generation;

/// An epoch directory in the trash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::store) struct TrashedEpochDir {
    /// The generation of the removal that moved the directory to the trash.
    pub(in crate::store) generation: Generation,
    pub(in crate::store) tenant: Tenant,
    pub(in crate::store) epoch: Epoch,
    pub(in crate::store) name: String,
}

impl TrashedEpochDir {
    fn parse(generation: Generation, name: &[u8]) -> Option<TrashedEpochDir> {
        let name = std::str::from_utf8(name).ok()?;
        let (tenant, rest) = name.split_once('@')?;
        let (epoch, serial) = rest.split_once('.')?;
        serial.parse::<u64>().ok()?;
        Some(TrashedEpochDir {
            generation,
            tenant: Tenant::new(tenant.as_bytes()).ok()?,
            epoch: layout::parse_epoch(epoch.as_bytes())?,
            name: name.to_owned(),
        })
    }

    /// The directory's path relative to the store, for messages.
    pub(in crate::store) fn path_in_store(&self) -> String {
        format!("{}/{}/{}/{}", layout::DATA, layout::TRASH, self.generation, self.name)
    }
}

/// Lists the epoch directories in the trash. Calls `report_foreign` with the path of every other entry.
pub(in crate::store) fn list_trashed_epoch_dirs(
    trash: &Dir,
    report_foreign: &mut dyn FnMut(String),
) -> Result<Vec<TrashedEpochDir>> {
    let shown = format!("{}/{}", layout::DATA, layout::TRASH);
    let mut found = Vec::new();
    for entry in trash.entries()? {
        let generation = layout::parse_epoch(&entry.name).filter(|_| entry.kind == EntryType::Dir);
        let Some(generation) = generation.map(|e| Generation(e.0)) else {
            report_foreign(format!("{shown}/{}", entry.name.escape_ascii()));
            continue;
        };
        let Some(dir) = trash.open_dir_if_any(&entry.name)? else { continue };
        for entry in dir.entries()? {
            match TrashedEpochDir::parse(generation, &entry.name) {
                Some(trashed) if entry.kind == EntryType::Dir => found.push(trashed),
                _ => report_foreign(format!("{shown}/{generation}/{}", entry.name.escape_ascii())),
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_the_trash_have_one_spelling() {
        let trashed = TrashedEpochDir::parse(Generation(7), b"a.b@3.12").unwrap();
        assert_eq!((trashed.tenant.as_str(), trashed.epoch), ("a.b", Epoch(3)));
        assert_eq!(trashed.path_in_store(), "data/.trash/7/a.b@3.12");
        for bad in ["a", "a@3", "@3.1", "a@.1", "a@03.1", "a@3.x", ".a@3.1", "a@3.1.2"] {
            assert_eq!(TrashedEpochDir::parse(Generation(7), bad.as_bytes()), None, "{bad}");
        }
    }
}
