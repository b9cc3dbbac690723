//! Checks that no other user can change the store. A user who owns its directory, or may write to it, could
//! swap the ledger or the data. The checks run before anything in the store is trusted.

use std::path::Path;

use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::{self, Attr, Dir};
use crate::printable::shell_word;

/// The files in the store's root that a start trusts.
const TRUSTED_ROOT_FILES: [&str; 12] = [
    layout::SUPERBLOCK,
    layout::LEDGER,
    layout::LOCK,
    layout::ORDER,
    layout::PROVEN,
    layout::CHECKPOINT,
    layout::RETENTION_DEADLINES_FILE,
    layout::ATTACHED,
    layout::OPEN_FILES_HINT_FILE,
    layout::PUTS_FILE,
    layout::DIRECTORY_SKELETON_FILE,
    layout::SUPERSEDED_KEYS_FILE,
];

/// Fails if another user owns the store or one of its root files, or may write to such a file.
pub(super) fn check_owner(store: &Dir, path: &Path) -> Result<()> {
    require_owned_by_daemon_or_root(&store.attr()?, path)?;
    for name in TRUSTED_ROOT_FILES.into_iter().chain([layout::DATA]) {
        let Some(attr) = store.stat(name)? else { continue };
        let path = path.join(name);
        require_owned_by_daemon_or_root(&attr, &path)?;
        // Refuse the store instead of fixing the mode: the file may be a hard link to a file outside the store.
        if attr.is_file() && attr.mode & 0o022 != 0 {
            let sentence = format!(
                "other users may write to {}, which fencefs must be able to trust: if nobody has changed \
                 it, run chmod go-w {}",
                path.display(),
                shell_word(&path)
            );
            return Err(Error::new(Kind::AccessDenied, sentence));
        }
    }
    Ok(())
}

/// Restricts the group and other users: they lose write access to the store's directory and all access to `data`, so
/// they can reach values only through the mount. A `chmod -R` or a volume's defaults may have granted such access.
pub(super) fn restrict_group_and_other_access(store: &Dir, path: &Path) -> Result<()> {
    clear_mode_bits(store, 0o022, path)?;
    let data = store.open_dir_if_any(layout::DATA)?;
    data.map_or(Ok(()), |data| clear_mode_bits(&data, 0o077, &path.join(layout::DATA)))
}

/// Removes what a directory has inherited from above the store, and would pass on to the files of the mount: a default
/// ACL, and the set-group-ID bit.
pub(super) fn shed_inheritance(dir: &Dir) -> Result<()> {
    const DEFAULT_ACL: &str = "system.posix_acl_default";
    // The question fails on a filesystem without ACLs.
    if os::xattr_get(dir, DEFAULT_ACL, 1 << 16).is_ok_and(|acl| acl.is_some()) {
        os::xattr_remove(dir, DEFAULT_ACL)?;
    }
    let mode = dir.attr()?.mode & 0o7777;
    if mode & libc::S_ISGID == 0 { Ok(()) } else { os::chmod(dir, mode & !libc::S_ISGID) }
}

/// Fails unless the daemon's user or root owns the file. Root could change the store anyway.
fn require_owned_by_daemon_or_root(attr: &Attr, path: &Path) -> Result<()> {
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

/// Clears the permission bits `denied` on a directory.
fn clear_mode_bits(dir: &Dir, denied: u32, path: &Path) -> Result<()> {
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
        // A failed chmod is acceptable if the sticky bit is set, which keeps other users from replacing the store's
        // files.
        Err(_) if was & libc::S_ISVTX != 0 => {}
        Err(e) => return Err(e.context(format!("other users may write to {}", path.display()))),
    }
    Ok(())
}
