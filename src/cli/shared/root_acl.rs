//! Advice for kernels that ask the daemon for the root directory's ACL in each path walk of a user who does not own it.

use std::path::Path;

use crate::control::status::Status;
use crate::os::mountinfo::MountEntry;
use crate::printable::shell_word;

/// Advice for the case that each path look-up costs a FUSE request for the ACL of the mount's root, which has `mode`.
pub(in crate::cli) fn advice(status: &Status, mount: &MountEntry, mode: u32) -> Option<String> {
    // The kernel reads the root's ACL only if paths pass the root (unlike in a bind mount) and the mode has group bits.
    let is_asked =
        status.kernel_asks_for_root_acl && mount.root == Path::new("/") && mode & libc::S_IRWXG != 0;
    let top = shell_word(&mount.mountpoint);
    is_asked.then(|| {
        format!(
            "on this kernel, each path through {top} costs a request for every user but its owner (to avoid that, bind-mount the tenant as a container does, or run chmod g= {top}, if the engine is not in that directory's group)"
        )
    })
}
