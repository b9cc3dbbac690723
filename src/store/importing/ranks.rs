//! Imports a Mooncake directory together with the storage directories that SGLang makes in it for its ranks.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::Importer;
use super::copying::{ImportOptions, ImportProgress, ImportSummary};
use crate::error::Result;
use crate::store::mooncake::tree::Tree;

/// The directories of one import.
pub(crate) struct ImportSourceDirs {
    pub(crate) top: Tree,
    /// Each rank's directory, with its path relative to Mooncake's data directory (the fsdir) in `top`.
    ranks: Vec<(PathBuf, Tree)>,
}

impl ImportSourceDirs {
    /// Opens all ranks, so that one which is in use stops the import before it begins.
    pub(crate) fn open_with_rank_dirs(top: Tree) -> Result<ImportSourceDirs> {
        Ok(ImportSourceDirs { ranks: top.open_sglang_rank_dirs()?, top })
    }

    /// The paths of all fsdirs.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.ranks.iter().map(|(_, rank)| rank.path()).chain([self.top.path()])
    }

    /// Imports one directory after the other.
    pub(crate) fn import(
        &self,
        importer: &Importer,
        options: ImportOptions,
        progress: ImportProgress<'_>,
    ) -> Result<ImportSummary> {
        let mut all = importer.import(&self.top, options, progress)?;
        for (way, rank) in &self.ranks {
            let summary =
                importer.import(rank, options, progress).map_err(|e| e.context(rank.path().display()))?;
            all.imported += summary.imported;
            all.imported_bytes += summary.imported_bytes;
            all.replaced += summary.replaced;
            all.already_there += summary.already_there;
            // The import of `top` has reported the rank's directory as unread. It has been read now, so drop that finding.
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
