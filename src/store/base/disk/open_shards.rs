//! A cache of open shard directories. A put needs three shard directories, and a busy tenant uses the same 256
//! repeatedly.
//!
//! The cache is emptied once a second. So an idle store keeps no shard open, and a shard that another program has
//! moved is not used for long.

use std::sync::Arc;
use std::time::Instant;

use hashbrown::HashMap;

use super::Disk;
use crate::config::limits;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::key::{Digest, Epoch};
use crate::os::Dir;
use crate::os::process::descriptor_limit;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::sync::Mutex;

/// Identifies a shard directory among those of all tenants and epochs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::store) struct ShardId {
    tenant: TenantNumber,
    epoch: Epoch,
    shard: u16,
}

impl ShardId {
    pub(in crate::store) fn of(tenant_epoch: &TenantEpoch, digest: Digest) -> ShardId {
        ShardId {
            tenant: tenant_epoch.number,
            epoch: tenant_epoch.epoch,
            shard: tenant_epoch.shards.of(digest),
        }
    }
}

#[derive(Default)]
pub(in crate::store) struct OpenShardDirCache(Mutex<Option<CachedShards>>);

tables!(OpenShardDirCache { 0 });

struct CachedShards {
    dirs: HashMap<ShardId, Arc<Dir>>,
    most: usize,
    since: Instant,
}

tables!(CachedShards { dirs });

impl CachedShards {
    fn new() -> CachedShards {
        // If the descriptor limit is low, cache nothing and leave the descriptors for clients' files. A smaller
        // cache, with only some of a tenant's shards, would rarely hit.
        let limit = descriptor_limit();
        let most = if limit < limits::DESCRIPTORS_FOR_OPEN_SHARDS { 0 } else { limits::OPEN_SHARDS };
        CachedShards { dirs: HashMap::new(), most, since: Instant::now() }
    }
}

impl OpenShardDirCache {
    /// Returns the cached shard directory, unless it has been deleted since it was opened.
    pub(in crate::store) fn get(&self, id: ShardId) -> Result<Option<Arc<Dir>>> {
        let Some(dir) = self.get_even_if_deleted(id) else { return Ok(None) };
        if dir.attr()?.named {
            return Ok(Some(dir));
        }
        let _deleted = self.0.lock().as_mut().and_then(|kept| kept.dirs.remove(&id));
        Ok(None)
    }

    /// Returns the cached shard directory without a system call. If it was deleted, no file can be created in it.
    pub(in crate::store) fn get_even_if_deleted(&self, id: ShardId) -> Option<Arc<Dir>> {
        self.0.lock().as_ref().and_then(|kept| kept.dirs.get(&id).cloned())
    }

    /// Adds an open shard directory to the cache, if the cache has room.
    pub(in crate::store) fn insert_if_room(&self, id: ShardId, dir: Dir) -> Arc<Dir> {
        let dir = Arc::new(dir);
        let mut kept = self.0.lock();
        let CachedShards { dirs, most, .. } = kept.get_or_insert_with(CachedShards::new);
        let deleted = (dirs.len() < *most).then(|| dirs.insert(id, Arc::clone(&dir)));
        // Unlock first: the last close of a deleted directory does disk I/O.
        drop(kept);
        drop(deleted);
        dir
    }

    /// Closes all cached shards. Call it before deleting shards, since an open directory keeps its blocks.
    pub(in crate::store) fn close_all(&self) {
        let _kept = self.0.lock().take();
    }

    pub(in crate::store) fn close_all_if_expired(&self, now: Instant) {
        let _kept = self.0.lock().take_if(|kept| now >= kept.since + limits::SHARDS_STAY_OPEN);
    }
}

impl Disk {
    /// Opens the shard directory of a digest; `None` if it does not exist.
    pub(in crate::store) fn open_shard_dir(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
    ) -> Result<Option<Arc<Dir>>> {
        let id = ShardId::of(tenant_epoch, digest);
        if let Some(open) = self.open_shard_dir_cache().get(id)? {
            return Ok(Some(open));
        }
        let path = tenant_epoch.shards.path(digest);
        if let Some(known) = tenant_epoch.dir.open_known_dir(&path)? {
            return Ok(Some(self.open_shard_dir_cache().insert_if_room(id, known)));
        }
        self.read_shards_ahead(tenant_epoch);
        Ok(tenant_epoch.dir.open_dir_if_any(path)?.map(Arc::new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_stays_open_until_it_is_deleted_or_its_time_is_over() {
        let top = tempfile::tempdir().unwrap();
        let top = Dir::open_root(top.path()).unwrap();
        let since = Instant::now();
        let shards =
            OpenShardDirCache(Mutex::new(Some(CachedShards { dirs: HashMap::new(), most: 2, since })));
        let id = |shard| ShardId { tenant: TenantNumber(0), epoch: Epoch(0), shard };
        let open = || [0, 1, 2].map(|n| shards.get(id(n)).unwrap().is_some());
        for n in 0..3 {
            shards.insert_if_room(id(n), top.ensure_dir(n.to_string(), 0o700).unwrap());
        }
        assert_eq!(open(), [true, true, false], "there is room for two");
        assert!(shards.get(ShardId { epoch: Epoch(1), ..id(0) }).unwrap().is_none());
        top.rmdir("0").unwrap();
        top.ensure_dir("0", 0o700).unwrap();
        shards.close_all_if_expired(since);
        assert_eq!(open(), [false, true, false]);
        shards.close_all_if_expired(since + limits::SHARDS_STAY_OPEN);
        assert_eq!(open(), [false; 3]);
    }
}
