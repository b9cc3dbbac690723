//! Keeps the loss of a directory's record from opening that directory.
//!
//! A scan cannot tell a directory that has lost its record from one that never had one. So each tenant's own directory
//! notes the permission bits that any directory below it has denied, and a scan gives these bits to no directory that
//! lacks a record.

use super::Records;
use crate::error::Result;
use crate::os::{self, Dir, XattrMode};
use crate::store::base::index::{NodeId, ROOT};

/// The attribute of a tenant's directory with the denied bits, as two octal digits. Its name is short, so that it fits
/// into the inode.
const DENIED_BITS_XATTR: &str = "user.fencefs.deny";

pub(in crate::store) fn read(top: &Dir) -> Result<u32> {
    let Some(text) = os::xattr_get(top, DENIED_BITS_XATTR, 8)? else { return Ok(0) };
    let bits = str::from_utf8(&text).ok().and_then(|text| u32::from_str_radix(text, 8).ok());
    Ok(bits.unwrap_or(u32::MAX) & 0o077)
}

/// The bits that the parent's group and others must not get in a directory with this mode.
pub(in crate::store) fn denied_by(mode: u32, has_parents_group: bool) -> u32 {
    let others = !mode & 0o007;
    let group = !mode & 0o070;
    others | group | if has_parents_group { 0 } else { others << 3 }
}

impl Records {
    /// Adds `bits` to those that the tenant of `id` denies. Call it before a directory begins to deny them.
    pub(crate) fn note_denied_bits(&self, id: NodeId, bits: u32) -> Result<()> {
        let known = || self.base.index.lock().tenant_of(id).map(|tenant| tenant.denied_bits);
        if bits & !known()? == 0 {
            return Ok(());
        }
        let tenant_epoch = self.base.tenant_epoch_of(id)?;
        // Another thread may write other bits meanwhile, so write until the disk has all that the index has.
        let mut written = 0;
        loop {
            let wanted = bits | known()? | written;
            if wanted == written {
                return Ok(());
            }
            let text = format!("{wanted:02o}");
            tenant_epoch
                .top
                .with(|top| os::xattr_set(top, DENIED_BITS_XATTR, text.as_bytes(), XattrMode::Set))?;
            self.base.index.lock().change_tenant(tenant_epoch.number, |tenant| tenant.denied_bits |= wanted);
            written = wanted;
        }
    }

    /// Notes the bits that the loaded directories deny, since older daemons have not noted them.
    pub(in crate::store) fn note_bits_denied_by_loaded_directories(&self) -> Result<()> {
        let denied = |id| {
            let index = self.base.index.lock();
            let node = index.linked(id).ok()?;
            let parent = Some(index.parent_of(node)).filter(|parent| *parent != ROOT)?;
            let (own, above) = (node.dir.as_ref()?.attr, index.dir(parent).ok()?.attr);
            Some((id, denied_by(own.mode, own.gid == above.gid)))
        };
        let recorded = self.base.index.nodes_where(|node| node.dir.as_ref().is_some_and(|dir| dir.recorded));
        recorded.filter_map(denied).try_for_each(|(id, bits)| self.note_denied_bits(id, bits))
    }
}
