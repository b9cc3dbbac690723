//! Set-id bits, which a change of the content takes away unless root makes it. The kernel leaves that to the filesystem, and the
//! daemon's own changes are root's. Where the kernel writes by itself nobody is asked, so there the open for writing counts.

use std::fs::File;

use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::os;

/// What is left of the mode of a file of group `gid` once the content was changed by this caller. Set-group-id without
/// execution is no privilege among members.
pub(crate) fn changed_by(who: Caller, mode: u32, gid: u32) -> u32 {
    let group = if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
    let stays = mode & (libc::S_ISUID | libc::S_ISGID) == 0 || who.with_host_ids().uid == 0;
    if stays { mode } else { shared_by(who, mode, gid) & !(libc::S_ISUID | group) }
}

/// What is left of it once this caller has set an ACL: who is not of the file's group gives nobody its privileges.
pub(crate) fn shared_by(who: Caller, mode: u32, gid: u32) -> u32 {
    if mode & libc::S_ISGID == 0 || who.with_host_ids().uid == 0 || who.credentials().is_member(gid) {
        mode
    } else {
        mode & !libc::S_ISGID
    }
}

/// Takes them from a file whose content this caller changes.
pub(crate) fn drop_from(who: Caller, file: &File) -> Result<()> {
    if who.uid == 0 {
        return Ok(());
    }
    let attr = os::stat(file)?;
    let mode = attr.mode & 0o7777;
    let left = changed_by(who, mode, attr.gid);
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
            assert_eq!(changed_by(user, mode, 1), left, "{mode:o}");
            assert_eq!(changed_by(Caller { uid: 0, ..user }, mode, 1), mode);
        }
        assert_eq!(changed_by(user, 0o6644, 2), 0o644, "not a member");
    }
}
