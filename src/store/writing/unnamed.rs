//! Unnamed values, for O_TMPFILE. Their pending node has no directory, so no publication of them succeeds until
//! [`Store::name`] gives them a place.

use std::sync::Arc;

use super::staged::{NamedBy, Owner, Staged};
use crate::error::Result;
use crate::store::Store;
use crate::store::evict::Opener;
use crate::store::index::{NOWHERE, NodeId};

impl Store {
    /// Stages a value without a name in the tenant of `dir`. It does not keep `dir` from being removed.
    pub(crate) fn stage_unnamed(self: &Arc<Self>, dir: NodeId, owner: Owner) -> Result<Staged> {
        self.stage_temporary(dir, b"", owner).inspect(|staged| self.unname(staged))
    }

    /// Gives an unnamed value the place of its publication. The eviction order counts that as a use by `client`.
    pub(crate) fn name(
        &self,
        staged: &mut Staged,
        dir: NodeId,
        name: &[u8],
        client: Option<Opener>,
    ) -> Result<()> {
        self.retarget(staged, dir, name)?;
        (staged.opener, staged.named_by) = (client, NamedBy::Link);
        Ok(())
    }

    /// Takes a staged value's name away. Does nothing to a value that is published or discarded.
    pub(crate) fn unname(&self, staged: &Staged) {
        self.index.lock().retarget(staged.node, NOWHERE, b"");
    }
}
