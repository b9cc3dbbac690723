//! Who else could change a store behind its daemon's back: whoever owns its directory or may write there could put
//! another ledger or other data in the place of its own. Looked at before anything there is believed.

use std::path::Path;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::{self, Attr, Dir};

/// The files that a start believes.
const FILES: [&str; 7] = [
    layout::SUPERBLOCK,
    layout::LEDGER,
    layout::LOCK,
    layout::ORDER,
    layout::PROVEN,
    layout::CHECKPOINT,
    layout::ATTACHED,
];

/// Refuses a store that is another user's, in whole or in part, before anything there is opened.
pub(super) fn check_owner(store: &Dir, path: &Path) -> Result<()> {
    belongs_to_us(&store.attr()?, path)?;
    for name in FILES.into_iter().chain([layout::DATA]) {
        let Some(attr) = store.stat(name)? else { continue };
        let path = path.join(name);
        belongs_to_us(&attr, &path)?;
        // Not corrected: it may be another name of a file that is not the store's.
        if attr.is_file() && attr.mode & 0o022 != 0 {
            let sentence = format!(
                "other users may write to {0}, which fencefs must be able to trust: if nobody has changed \
                 it, run chmod go-w {0}",
                path.display()
            );
            return Err(Error::new(Kind::AccessDenied, sentence));
        }
    }
    Ok(())
}

/// Takes the right to write the store's directory from all but its owner, and every right to its data: a `chmod -R` or a
/// volume's defaults may have given them. Values are reached through the mount alone.
pub(super) fn restrict_modes(store: &Dir, path: &Path) -> Result<()> {
    restrict(store, 0o022, path)?;
    let data = store.open_dir_if_any(layout::DATA)?;
    data.map_or(Ok(()), |data| restrict(&data, 0o077, &path.join(layout::DATA)))
}

/// Root could do anything to a user's store in any case.
fn belongs_to_us(attr: &Attr, path: &Path) -> Result<()> {
    let own = rustix::process::geteuid().as_raw();
    if attr.uid == own || attr.uid == 0 {
        return Ok(());
    }
    let sentence = format!(
        "{} belongs to user {}, who could change it while the daemon runs as user {own}: if you trust its \
         contents, give the whole store to {own} with chown -R",
        path.display(),
        attr.uid
    );
    Err(Error::new(Kind::AccessDenied, sentence))
}

/// Takes these permissions from a directory.
fn restrict(dir: &Dir, denied: u32, path: &Path) -> Result<()> {
    let was = dir.attr()?.mode & 0o7777;
    let mode = was & !denied;
    if mode == was {
        return Ok(());
    }
    match os::chmod(dir, mode) {
        Ok(()) => {
            log::warn!(
                "changed the mode of {} from {was:o} to {mode:o}, to protect the store from other users",
                path.display()
            )
        }
        // Another's names cannot be replaced there.
        Err(_) if was & libc::S_ISVTX != 0 => {}
        Err(e) => return Err(e.context(format!("other users may write to {}", path.display()))),
    }
    Ok(())
}
