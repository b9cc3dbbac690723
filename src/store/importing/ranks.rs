//! Imports a Mooncake directory together with the storage directories that SGLang makes in it for its ranks (GPU workers).

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::copying::{ImportOptions, ImportProgress, ImportSummary, import};
use crate::error::Result;
use crate::store::Store;
use crate::store::mooncake::tree::Tree;

/// The Mooncake directories of one import: the one that the user gave, and those of SGLang's GPU workers (ranks) in it.
pub(crate) struct ImportSourceDirs {
    pub(crate) top: Tree,
    /// Each rank's directory, with its path relative to Mooncake's data directory (the fsdir) in `top`.
    ranks: Vec<(PathBuf, Tree)>,
}

impl ImportSourceDirs {
    /// Opens the directory of each SGLang worker (rank) in `top`, so that one that is in use stops the import at once.
    pub(crate) fn open_with_sglang_rank_dirs(top: Tree) -> Result<ImportSourceDirs> {
        Ok(ImportSourceDirs { ranks: top.open_sglang_rank_dirs()?, top })
    }

    /// The path of each source's directory of per-key files, which Mooncake calls the fsdir.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.ranks.iter().map(|(_, rank)| rank.path()).chain([self.top.path()])
    }

    /// Imports one directory after the other.
    pub(crate) fn import(
        &self,
        store: &Store,
        options: ImportOptions,
        progress: ImportProgress<'_>,
    ) -> Result<ImportSummary> {
        let mut all = import(store, &self.top, options, progress)?;
        for (way, rank) in &self.ranks {
            let summary =
                import(store, rank, options, progress).map_err(|e| e.context(rank.path().display()))?;
            all.imported += summary.imported;
            all.imported_bytes += summary.imported_bytes;
            all.replaced += summary.replaced;
            all.already_there += summary.already_there;
            // The top directory's import reported this SGLang worker's directory as unread. It is read now, so drop that.
            all.findings.retain(|finding| *finding.path != *way.as_os_str().as_bytes());
            for mut finding in summary.findings {
                finding.path =
                    way.join(rank.path_relative_to_storage_dir(&finding.path)).as_os_str().as_bytes().into();
                all.findings.push(finding);
            }
        }
        all.findings.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }
}
