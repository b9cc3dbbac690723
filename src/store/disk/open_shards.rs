//! Shard directories that were just used, kept open: a put needs three, and a busy tenant needs the same 256 again and again.
//!
//! All are closed once a second, so a store at rest holds none, and a shard that somebody moves is not followed for long.

use std::sync::Arc;
use std::time::Instant;

use hashbrown::HashMap;

use super::Disk;
use crate::config::limits;
use crate::error::Result;
use crate::key::{Digest, Epoch};
use crate::os::Dir;
use crate::os::process::descriptor_limit;
use crate::store::index::home::TenantEpoch;
use crate::sync::Mutex;

/// Identifies a shard directory among those of all tenants and epochs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::store) struct ShardId {
    tenant: u32,
    epoch: Epoch,
    shard: u16,
}

#[derive(Default)]
pub(in crate::store) struct OpenShards(Mutex<Option<Kept>>);

struct Kept {
    dirs: HashMap<ShardId, Arc<Dir>>,
    most: usize,
    since: Instant,
}

impl Kept {
    fn new() -> Kept {
        // Clients' open files come first. A part of a tenant's shards would rarely be the one that is needed.
        let limit = descriptor_limit();
        let most = if limit < limits::DESCRIPTORS_FOR_OPEN_SHARDS { 0 } else { limits::OPEN_SHARDS };
        Kept { dirs: HashMap::new(), most, since: Instant::now() }
    }
}

impl OpenShards {
    /// The shard, unless it is not open or has been deleted since.
    pub(in crate::store) fn get(&self, id: ShardId) -> Result<Option<Arc<Dir>>> {
        let dir = self.0.lock().as_ref().and_then(|kept| kept.dirs.get(&id).cloned());
        Ok(match dir {
            Some(dir) if dir.attr()?.named => Some(dir),
            _ => None,
        })
    }

    /// Keeps a shard open, if there is room.
    pub(in crate::store) fn keep(&self, id: ShardId, dir: Dir) -> Arc<Dir> {
        let dir = Arc::new(dir);
        let mut kept = self.0.lock();
        let Kept { dirs, most, .. } = kept.get_or_insert_with(Kept::new);
        let deleted = (dirs.len() < *most).then(|| dirs.insert(id, Arc::clone(&dir)));
        // The last close of a deleted directory goes to the disk.
        drop(kept);
        drop(deleted);
        dir
    }

    /// Before shards are deleted: an open one would keep its blocks.
    pub(in crate::store) fn close(&self) {
        let _kept = self.0.lock().take();
    }

    pub(in crate::store) fn close_when_due(&self, now: Instant) {
        let _kept = self.0.lock().take_if(|kept| now >= kept.since + limits::SHARDS_STAY_OPEN);
    }
}

impl Disk {
    /// The shard directory of a digest.
    pub(in crate::store) fn shard(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
    ) -> Result<Option<Arc<Dir>>> {
        let id = ShardId {
            tenant: tenant_epoch.number,
            epoch: tenant_epoch.epoch,
            shard: tenant_epoch.shards.of(digest),
        };
        if let Some(open) = self.shards().get(id)? {
            return Ok(Some(open));
        }
        let path = tenant_epoch.shards.path(digest);
        if let Some(known) = tenant_epoch.dir.open_known_dir(&path)? {
            return Ok(Some(self.shards().keep(id, known)));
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
        let shards = OpenShards(Mutex::new(Some(Kept { dirs: HashMap::new(), most: 2, since })));
        let id = |shard| ShardId { tenant: 0, epoch: Epoch(0), shard };
        let open = || [0, 1, 2].map(|n| shards.get(id(n)).unwrap().is_some());
        for n in 0..3 {
            shards.keep(id(n), top.ensure_dir(n.to_string(), 0o700).unwrap());
        }
        assert_eq!(open(), [true, true, false], "there is room for two");
        assert!(shards.get(ShardId { epoch: Epoch(1), ..id(0) }).unwrap().is_none());
        top.rmdir("0").unwrap();
        top.ensure_dir("0", 0o700).unwrap();
        shards.close_when_due(since);
        assert_eq!(open(), [false, true, false]);
        shards.close_when_due(since + limits::SHARDS_STAY_OPEN);
        assert_eq!(open(), [false; 3]);
    }
}
