//! The ioctls on a directory that look up many of its keys, and that pass descriptors of their records to the client.
//!
//! They serve only the plain case: a published value that nobody writes. For any other name the answer is EAGAIN, and the
//! client uses the name's path, which also gives it the exact error.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::{FileType, INodeNo};

use super::Lender;
use crate::control::load_ioctls::{self, BorrowBatch};
use crate::error::{Error, Kind, Result};
use crate::fuse::access::permissions::require_permissions;
use crate::fuse::caller::Caller;
use crate::os::access::{Credentials, READ, SEARCH};
use crate::os::{Handles, Pace};
use crate::store::NodeId;
use crate::workers::pool::PoolJobKind;

/// An open(2) of a record is taken to have waited for the disk if its thread slept and it took longer than this.
const DISK_BOUND_OPEN_THRESHOLD: Duration = Duration::from_micros(80);

impl Lender {
    /// Serves `FENCEFS_IOC_LOOK_UP`, which tells for each of many names in a directory whether it has a value.
    pub(crate) fn serve_batch_lookup_ioctl(
        &self,
        who: Caller,
        ino: INodeNo,
        argument: &[u8],
    ) -> Result<Vec<u8>> {
        let batch = load_ioctls::parse_look_up(argument)?;
        let (dir, _) = self.searchable_directory(who, ino)?;
        let mut results = Vec::with_capacity(batch.keys.len());
        for name in &batch.keys {
            results.push(match self.published_node_unless_being_written(dir, name) {
                Err(e) if e.kind() == Kind::WouldWait => return Err(e),
                found => self.to_errno_and_count_miss(dir, name, found).map(|_| false),
            });
        }
        Ok(batch.encode_reply(&results))
    }

    /// Serves `FENCEFS_IOC_BORROW`, which sends the client a descriptor for each name's record. The eviction policy learns
    /// the order of those opens, so this stops at the first name that the client must open by its path.
    pub(crate) fn serve_send_descriptors_ioctl(
        &self,
        who: Caller,
        ino: INodeNo,
        argument: &[u8],
    ) -> Result<Vec<u8>> {
        let BorrowBatch { batch, channel: number, client_verifies } = load_ioctls::parse_borrow(argument)?;
        let through = self.record_opener_if_caller_allowed(who, ino)?;
        let channel = self.channels.get(number)?;
        let (dir, credentials) = self.searchable_directory(who, ino)?;
        let opener = self.shared.opens.processes.opener_for_eviction_order(who);
        self.shared.opens.activity.record_tenant_use(self.store.tenant_epoch_of(dir)?.number, Instant::now());
        let lend = |id| {
            self.store.reader.open_value_to_pass_to_client(
                id,
                opener,
                through,
                client_verifies,
                |file: &File, attr| {
                    self.shared.opens.check_descriptor_limit(who, file)?;
                    self.access.check_permission_with_attr(&credentials, id, file, attr, READ)
                },
            )
        };
        let mut results = vec![Err(libc::EAGAIN); batch.keys.len()];
        let mut files = Vec::new();
        let pace = Pace::new(DISK_BOUND_OPEN_THRESHOLD);
        let was_cold = channel.is_cold.swap(false, Ordering::Relaxed);
        let mut has_read_ahead = false;
        for (place, name) in batch.keys.iter().enumerate() {
            if (was_cold || !pace.is_quick()) && !std::mem::replace(&mut has_read_ahead, true) {
                self.prefetch_for_opens(dir, &batch.keys[place + 1..], through);
            }
            let lent =
                pace.of(|| self.published_node_unless_being_written(dir, name)?.map_or(Ok(None), lend));
            channel.is_cold.fetch_or(!pace.is_quick(), Ordering::Relaxed);
            results[place] =
                self.to_errno_and_count_miss(dir, name, lent).map(|file| files.push(file)).map(|()| false);
            if results[place] == Err(libc::EAGAIN) {
                break;
            }
        }
        self.channels.send(number, &files).map(|()| batch.encode_reply(&results))
    }

    /// Has other threads bring these names' records into memory, so that the disk reads for their opens overlap.
    fn prefetch_for_opens(&self, dir: NodeId, names: &[Box<[u8]>], through: &Arc<Handles>) {
        for id in names.iter().filter_map(|name| self.store.child(dir, name)) {
            let reader = Arc::clone(&self.store.reader);
            let through = Arc::clone(through);
            self.shared.workers.run_job_of_kind(PoolJobKind::Lookup, move || {
                reader.prefetch_record_inode_and_acl(id, &through)
            });
        }
    }

    /// A request's directory and the caller's credentials, if it may search there. The kernel has checked the parents.
    fn searchable_directory(&self, who: Caller, ino: INodeNo) -> Result<(NodeId, Credentials)> {
        let dir = self.shared.inodes.node(ino)?;
        let credentials = who.credentials();
        let attr = self.store.tenant_epoch_of(dir).and_then(|_| self.view.attr_of(dir, who))?.attr;
        if attr.kind != FileType::Directory {
            return Err(Error::new(Kind::NotDirectory, "the ioctl is for a directory"));
        }
        require_permissions(&credentials, SEARCH, &attr, self.access.access_acl(who, dir)?)?;
        Ok((dir, credentials))
    }

    /// The value under a name. Fails while the name is being written, since what a caller sees then depends on who it is.
    fn published_node_unless_being_written(&self, dir: NodeId, name: &[u8]) -> Result<Option<NodeId>> {
        self.shared.inodes.refuse_reserved_name(dir, name)?;
        if !self.shared.writes.staged_under_name(dir, name).is_empty() {
            return Err(Error::new(Kind::Locked, "the name is being written"));
        }
        self.store.reader.find_value_in_directory(dir, name)
    }

    /// Turns the result of a name's lookup into the ioctl's errno: ENOENT for a miss, which is counted, and else EAGAIN.
    fn to_errno_and_count_miss<T>(
        &self,
        dir: NodeId,
        name: &[u8],
        found: Result<Option<T>>,
    ) -> std::result::Result<T, i32> {
        let found = found.map_err(|_| libc::EAGAIN)?;
        found.ok_or(libc::ENOENT).inspect_err(|_| self.store.hits.count_batched_miss(dir, name))
    }
}
