//! Remembers the readdir cookies of deleted entries, so that a name which comes back takes its old position.
//! With a new cookie, a listing that has shown the name would show it again.

use lru::LruCache;

use super::{Index, NodeId};
use crate::store::base::policy::Slot;

/// How many deleted entries keep their readdir cookie. The documentation in `fuse/resolver/readdir.rs` promises this many.
const MAX_REMEMBERED_DELETED_COOKIES: usize = 16_384;

/// The directory and the cookie of each deleted entry, by the hash of its name.
pub(super) type DeletedEntryCookies = LruCache<u64, (NodeId, u64)>;

impl Index {
    /// Notes the position of a node that is about to be unlinked, if its directory was ever listed.
    pub(super) fn remember_readdir_cookie(&mut self, slot: Slot) {
        let node = self.at(slot);
        let parent = self.parent_of(node);
        if !self.dir(parent).is_ok_and(|dir| dir.was_listed) {
            return;
        }
        self.vacancies.put(self.hash_parent_and_name(node.parent, &node.name), (parent, node.cookie));
        if self.vacancies.len() > MAX_REMEMBERED_DELETED_COOKIES {
            self.vacancies.pop_lru();
        }
    }

    /// A free readdir cookie for a pending node: the lower of its provisional cookie and the cookie that its name last had.
    pub(super) fn reusable_readdir_cookie(&self, slot: Slot) -> Option<u64> {
        let node = self.at(slot);
        let parent = self.parent_of(node);
        let dir = self.dir(parent).ok()?;
        let noted =
            dir.was_listed.then(|| self.vacancies.peek(&self.hash_parent_and_name(node.parent, &node.name)));
        let last = noted.flatten().filter(|(of, _)| *of == parent).map(|(_, cookie)| *cookie);
        let is_free = |cookie: &u64| *cookie != 0 && dir.children.get(*cookie).is_none();
        last.into_iter().chain([node.cookie]).filter(is_free).min()
    }
}
