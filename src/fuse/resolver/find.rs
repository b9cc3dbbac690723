//! The ioctl on the `by-key` directory that finds keys without counting hits or misses. A LOOKUP cannot serve a client that
//! only wants to mark keys as used: the daemon does not learn its purpose, and counts a missing name as a miss.

use super::NameResolver;
use crate::control::find_ioctl::FindBatch;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::batch_caller::BatchIoctlCaller;
use crate::fuse::access::permissions::require_permissions;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::scheduler::schedule::retry_on_lost_race;
use crate::os::access::READ;

impl NameResolver {
    /// Serves `FENCEFS_IOC_FIND`, which tells which of many keys have a value. Returns the argument with the results.
    pub(crate) fn serve_find_keys_ioctl(
        &self,
        who: Caller,
        by_key: VirtualIno,
        argument: &[u8],
    ) -> Result<Vec<u8>> {
        let batch = FindBatch::parse(argument)?;
        let tenant = self.access.tenant_of_virtual_inode(by_key)?.ok_or_else(Error::no_key)?;
        let caller = BatchIoctlCaller::new(who, tenant);
        // ESTALE means that the key was deleted meanwhile.
        let errno = |e: Error| if e.kind() == Kind::Stale { libc::ENOENT } else { e.errno() };
        let find = |key: &[u8]| {
            retry_on_lost_race(|| self.find_key_and_report_if_it_has_ttl(&caller, key, batch.is_use))
                .map_err(errno)
        };
        Ok(batch.encode_reply(&batch.keys.iter().map(|key| find(key)).collect::<Vec<_>>()))
    }

    /// Returns whether the key's value has a time to live, and fails if there is no value. The caller needs the permissions
    /// of a stat. With `is_use` the key is marked as used, which also needs read permission.
    fn find_key_and_report_if_it_has_ttl(
        &self,
        caller: &BatchIoctlCaller,
        key: &[u8],
        is_use: bool,
    ) -> Result<bool> {
        let who = caller.who;
        let id = self.access.look_up_key_if_dirs_searchable(caller, key)?;
        if self.store.lifetimes.has_expired(id) {
            return Err(Error::no_key());
        }
        if !self.store.lifetimes.is_known_to_be_readable_by(id, &caller.credentials) {
            let attr = self.view.attr_of(id, who)?.attr;
            if is_use {
                require_permissions(&caller.credentials, READ, &attr, self.access.access_acl(who, id)?)?;
            }
        }
        if is_use {
            self.store
                .hits
                .record_use_without_hit(id, self.shared.opens.processes.opener_for_eviction_order(who));
        }
        self.store.attributes.has_ttl(id)
    }
}
