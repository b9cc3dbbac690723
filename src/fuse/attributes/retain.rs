//! Pins keys for a limited time: one through the attribute `user.fencefs.retain`, or many through an ioctl on a tenant's control file.

use super::AttributeEditor;
use crate::control::retain_ioctl::RetainBatch;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::batch_caller::BatchIoctlCaller;
use crate::fuse::access::permissions::require_permissions;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::scheduler::schedule::retry_on_lost_race;
use crate::os;
use crate::os::access::{READ, WRITE};
use crate::store::NodeId;
use crate::store::space::lifetimes::retention::RETENTION_END_XATTR;

impl AttributeEditor {
    /// For how many more seconds a file is protected from eviction, if it has such a deadline.
    pub(super) fn retention_seconds_left(&self, who: Caller, id: NodeId) -> Result<Option<u32>> {
        let key = self.view.current_node_after_overwrites(who, id);
        let file = self.view.target_file_for_caller(who, key).into_staged_or_unlinked_file();
        file.map_or_else(
            || Ok(self.store.lifetimes.retention_seconds_left(key)),
            |file| self.store.lifetimes.retention_left_of_staged_or_unlinked(&file),
        )
    }

    /// Protects a file from eviction for `seconds`. 0 ends that protection.
    pub(super) fn set_retention(&self, who: Caller, id: NodeId, seconds: u64) -> Result<()> {
        self.view
            .target_file_to_change(who, id)?
            .change_xattr(RETENTION_END_XATTR, |file| {
                self.store.lifetimes.set_retention_of_staged_or_unlinked(file, seconds)
            })
            .unwrap_or_else(|| self.store.attributes.set_retention(id, seconds))?;
        // A value that is staged under the key's name may outlast the key, and then needs its own copy of the deadline.
        let file = if self.view.writes_under_name_of(id).is_empty() {
            None
        } else {
            self.view.file_with_xattrs(who, id)?
        };
        let until = file.map(|file| os::xattr_get(&*file, RETENTION_END_XATTR, 64)).transpose()?.flatten();
        self.copy_xattr_to_staged_values(who, id, RETENTION_END_XATTR, until.as_deref())
    }

    /// Serves `FENCEFS_IOC_RETAIN`, which pins many keys until a deadline. Returns the argument with each key's errno.
    pub(crate) fn serve_retain_ioctl(
        &self,
        who: Caller,
        control: VirtualIno,
        argument: &[u8],
    ) -> Result<Vec<u8>> {
        let batch = RetainBatch::parse(argument)?;
        let tenant = self.access.tenant_of_virtual_inode(control)?.ok_or_else(Error::no_key)?;
        let caller = BatchIoctlCaller::new(who, tenant);
        let mut errno = 0;
        Ok(batch.encode_reply(batch.keys.iter().map(|key| {
            // After EDQUOT the rest is skipped, since a prompt's later keys are useless without the one that did not fit.
            if errno != libc::EDQUOT {
                errno = match retry_on_lost_race(|| self.pin_key_for_seconds(&caller, key, batch.seconds)) {
                    Ok(()) => 0,
                    // The key was deleted meanwhile, or a removal is about to delete it.
                    Err(e) if matches!(e.kind(), Kind::Stale | Kind::Busy) => libc::ENOENT,
                    Err(e) => e.errno(),
                };
            }
            errno
        })))
    }

    /// Pins one key of a batch for `seconds`. The caller needs the same permissions as for setting `user.fencefs.retain`.
    fn pin_key_for_seconds(&self, caller: &BatchIoctlCaller, key: &[u8], seconds: u32) -> Result<()> {
        let who = caller.who;
        let id = self.access.look_up_key_if_dirs_searchable(caller, key)?;
        if seconds > 0 && self.try_prolong_existing_retention(caller, id, seconds)? {
            return Ok(());
        }
        let attr = self.view.attr_of(id, who)?.attr;
        if attr.kind != fuser::FileType::RegularFile {
            return Err(Error::no_key());
        }
        require_permissions(&caller.credentials, WRITE, &attr, self.access.access_acl(who, id)?)?;
        self.apply_to_current_value_of_key(who, id, |id| self.set_retention(who, id, seconds.into()))?;
        // With 0, this call only caches the caller's read permission. If it fails, the next request reads the record.
        if seconds > 0
            && let Err(e) = self.try_prolong_existing_retention(caller, id, 0)
        {
            log::debug!("cannot check who may read a retained key: {e}");
        }
        Ok(())
    }

    /// The fast path for a key that is already pinned until a deadline, as most keys of an ongoing chat are. Returns
    /// `false` if the slow path is needed, as when a value that is staged under the key's name needs the deadline too.
    fn try_prolong_existing_retention(
        &self,
        caller: &BatchIoctlCaller,
        id: NodeId,
        seconds: u32,
    ) -> Result<bool> {
        let is_plain = || self.view.writes_under_name_of(id).is_empty();
        let may_write = |file: &_, attr| {
            if self
                .access
                .check_permission_with_attr(&caller.credentials, id, file, attr, READ | WRITE)
                .is_err()
            {
                return self.access.check_permission_with_attr(&caller.credentials, id, file, attr, WRITE);
            }
            // The client will also mark these keys as used. Caching its read permission saves a read of each record.
            self.store.lifetimes.cache_read_permission(id, Some(&caller.credentials));
            Ok(())
        };
        Ok(is_plain()
            && self.store.attributes.prolong_retention(id, seconds.into(), may_write)?
            && is_plain())
    }
}
