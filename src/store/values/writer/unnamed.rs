//! Unnamed values, for O_TMPFILE. Their pending node has no directory, so no publication of them succeeds until
//! [`ValueWriter::name_unnamed_value`] gives them a place.

use std::sync::Arc;

use super::ValueWriter;
use super::staged::{NamingSyscall, Staged};
use crate::error::Result;
use crate::os;
use crate::store::base::disk::owner::Owner;
use crate::store::base::index::{NOWHERE, NodeId};
use crate::store::base::policy::Opener;
use crate::store::record_file::RecordPath;

impl ValueWriter {
    /// Stages a value without a name in the tenant of `dir`. It does not keep `dir` from being removed.
    pub(crate) fn stage_unnamed(self: &Arc<Self>, dir: NodeId, owner: Owner) -> Result<Staged> {
        self.stage_temporary(dir, b"", owner).inspect(|staged| self.remove_staged_name(staged))
    }

    /// Gives an unnamed value the directory and name to be published under. The eviction order counts a use by `client`.
    pub(crate) fn name_unnamed_value(
        &self,
        staged: &mut Staged,
        dir: NodeId,
        name: &[u8],
        client: Option<Opener>,
    ) -> Result<()> {
        self.move_staged_to_entry(staged, dir, name)?;
        (staged.opener, staged.named_by) = (client, NamingSyscall::Link);
        Ok(())
    }

    /// Does the slow part of linking an unnamed value ahead of the link: reads its shard, and evicts to make room for it.
    pub(crate) fn prepare_to_link_tmpfile(
        &self,
        staged: &mut Staged,
        dir: NodeId,
        name: &[u8],
    ) -> Result<()> {
        let tenant_epoch = &Arc::clone(&staged.tenant_epoch);
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let index = self.base.index.lock();
        index.dir(dir)?;
        if !staged.is_staged() || index.child(dir, name).is_some() {
            return Ok(());
        }
        let key = index.key_of_entry(dir, name)?;
        let has_reserve = index.tenant_of(dir)?.guaranteed_bytes() > 0;
        drop(index);
        self.records.prefetch_shard_entry(tenant_epoch, &RecordPath::new(tenant_epoch, key, staged.kind))?;
        // Evict ahead by reserving the space, but release it at once, since an earlier link(2) may need it. Any tenant may
        // then take that space, so a tenant with guaranteed space skips this rather than evict its own keys.
        if !has_reserve {
            self.reserve_for_deferred_publication(staged, &os::stat(&*staged.file)?)?;
            staged.release_reserved_space();
        }
        Ok(())
    }

    /// Takes a staged value's name away. Does nothing to a value that is published or discarded.
    pub(crate) fn remove_staged_name(&self, staged: &Staged) {
        self.base.index.lock().retarget(staged.node, NOWHERE, b"");
    }
}
