//! Lists directories.

use super::KeyTree;
use crate::error::Result;
use crate::store::base::index::NodeId;
use crate::store::base::index::listing::{ListedEntry, Listing};

impl KeyTree {
    /// Returns whether readdir cookies given out before the store's last stop are still valid, which is so if the index
    /// was loaded from a checkpoint. The root directory's cookies never survive a stop.
    pub(crate) fn are_old_readdir_cookies_valid(&self) -> bool {
        self.base.run_state.is_from_checkpoint()
    }

    /// Returns whether any key may have a time to live.
    pub(crate) fn may_any_key_expire(&self) -> bool {
        self.lifetimes.ttl_tracking_state().is_any_ttl_in_use()
    }

    /// Returns a value's readdir cookie. A staged value is assigned the cookie that it will have once published.
    pub(crate) fn readdir_cookie_of(&self, id: NodeId) -> Result<u64> {
        self.base.index.lock().expected_place(id)
    }

    /// Notes that a client lists a directory. Returns whether the directory has been listed before.
    pub(crate) fn note_listed(&self, dir: NodeId) -> bool {
        self.base.index.lock().dir_mut(dir).is_ok_and(|dir| std::mem::replace(&mut dir.was_listed, true))
    }

    /// Lists up to `max` entries of `dir` after `cookie`.
    pub(crate) fn list(&self, dir: NodeId, cookie: u64, max: usize) -> Result<Listing> {
        let mut listing = Listing::default();
        {
            let index = self.base.index.lock();
            let found = index.visible_entries(dir)?;
            for (cookie, slot) in found.into_iter().flat_map(|c| c.behind(cookie)).take(max) {
                let node = index.at(slot);
                listing.names.extend_from_slice(&node.name);
                listing.rows.push(ListedEntry {
                    cookie,
                    node: index.id_of(slot),
                    kind: node.kind,
                    name_end: listing.names.len(),
                    expired: false,
                });
            }
        }
        self.lifetimes.mark_expired(&mut listing.rows);
        Ok(listing)
    }
}
