//! Lock files. Whoever opens one to lock it means the file that the others lock: while an empty value is open it is not
//! evicted, and a replacement of it that stays empty replaces nothing. The kernel keeps the locks and tells nobody, so
//! every empty value is taken for one.

use std::sync::atomic::Ordering;

use super::pending_write::PendingWrite;
use super::table::{Handle, OpenInode};
use crate::error::{Kind, Result};
use crate::fuse::Fs;
use crate::os::{self, SetTime};
use crate::store::SetAttr;
use crate::store::writing::attributes::have_same_attributes;

impl Fs {
    /// Keeps an empty value where it is until its inode's last close; whether it still is there.
    pub(super) fn hold(&self, open: &OpenInode) -> bool {
        if !open.held.swap(true, Ordering::AcqRel) && !self.store.hold(open.node) {
            open.held.store(false, Ordering::Release);
            return false;
        }
        true
    }

    /// At the last close of a replacement: whether it and what it is to replace are both empty, and nothing else differs.
    /// Then the key keeps its inode, which others may hold a lock on, and only its time changes. If that inode was unlinked meanwhile, the
    /// name may be another lock's by now, and stays as it is.
    pub(super) fn replaces_nothing(&self, handle: &Handle, writing: &PendingWrite) -> Result<bool> {
        if !handle.replaces() || writing.integrity.is_doomed() {
            return Ok(false);
        }
        let (new, old) = (os::stat(&*writing.file)?, os::stat(&*handle.open.file)?);
        let (parent, name) = writing.place();
        let node = handle.open.node;
        let is_key = self.store.child(parent, &name) == Some(node);
        let same = new.size_bytes == 0
            && handle.open.span.is_none()
            && (old.size_bytes, old.mode, old.uid, old.gid) == (0, new.mode, new.uid, new.gid)
            && have_same_attributes(&writing.file, &handle.open.file)?;
        if same && is_key {
            let (mode, uid, gid) = (None, None, None);
            let now = SetAttr { mode, uid, gid, atime: SetTime::Keep, mtime: SetTime::Now };
            match self.store.set_attr(node, &now) {
                Err(e) if e.kind() == Kind::NotFound => {}
                done => done?,
            }
        }
        Ok(same)
    }
}
