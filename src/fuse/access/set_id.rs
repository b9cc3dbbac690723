//! Clears set-id bits when a user other than root changes a file. The kernel leaves that to the daemon, whose own writes
//! keep the bits. With passthrough the daemon sees no writes, so it clears them at the open for writing.

use std::fs::File;

use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::os;

/// The mode that a file of group `gid` keeps after this caller changes its content. Set-group-id without group execute
/// permission grants no privilege, so it stays if the caller is in the group.
pub(crate) fn mode_after_write(who: Caller, mode: u32, gid: u32) -> u32 {
    let group = if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
    let stays = mode & (libc::S_ISUID | libc::S_ISGID) == 0 || who.with_host_ids().uid == 0;
    if stays { mode } else { mode_after_acl_change(who, mode, gid) & !(libc::S_ISUID | group) }
}

/// The mode that a file keeps after this caller sets an ACL. Set-group-id stays only for root and members of `gid`.
pub(crate) fn mode_after_acl_change(who: Caller, mode: u32, gid: u32) -> u32 {
    if mode & libc::S_ISGID == 0 || who.with_host_ids().uid == 0 || who.credentials().is_member(gid) {
        mode
    } else {
        mode & !libc::S_ISGID
    }
}

/// Clears the set-id bits of a file whose content this caller changes.
pub(crate) fn clear_set_id_bits(who: Caller, file: &File) -> Result<()> {
    if who.uid == 0 {
        return Ok(());
    }
    let attr = os::stat(file)?;
    let mode = attr.mode & 0o7777;
    let left = mode_after_write(who, mode, attr.gid);
    if left == mode { Ok(()) } else { os::chmod(file, left) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privileges_go_with_the_content() {
        let user = Caller::new(1, 1, 0);
        for (mode, left) in
            [(0o4755, 0o755), (0o6775, 0o775), (0o2644, 0o2644), (0o6644, 0o2644), (0o644, 0o644)]
        {
            assert_eq!(mode_after_write(user, mode, 1), left, "{mode:o}");
            assert_eq!(mode_after_write(Caller { uid: 0, ..user }, mode, 1), mode);
        }
        assert_eq!(mode_after_write(user, 0o6644, 2), 0o644, "not a member");
    }
}
