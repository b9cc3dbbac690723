//! Which users have looked up names in each directory of a stand-in, the fallback store that serves for the real one.
//!
//! A stand-in's directory may admit a user whom the real directory of that path does not. That user may still hold what it
//! found there, so the real store's daemon invalidates all inherited inode numbers below such a directory.

use std::collections::HashMap;

use super::lines::InodeJournalLine;
use crate::store::UserAndGroups;

/// The most users that are listed for one directory. Any further one is listed as `UserAndGroups::UNRELATED_USER`.
const MAX_USERS_PER_DIRECTORY: usize = 256;

/// The users who have looked up names in each directory while a stand-in store served, by the directory's inode number.
#[derive(Debug, Default)]
pub(super) struct LookupUsersByDirectory {
    users: HashMap<u64, Vec<UserAndGroups>>,
    count: usize,
}

tables!(LookupUsersByDirectory { users });

impl LookupUsersByDirectory {
    /// Notes that a user has searched a directory. Returns the journal's line for that, unless it was noted before.
    pub(super) fn add(&mut self, dir: u64, mut user: UserAndGroups) -> Option<InodeJournalLine<'static>> {
        let users = self.users.entry(dir).or_default();
        if users.len() >= MAX_USERS_PER_DIRECTORY && !users.contains(&user) {
            user = UserAndGroups::UNRELATED_USER;
        }
        if users.contains(&user) {
            return None;
        }
        users.push(user.clone());
        self.count += 1;
        Some(InodeJournalLine::Searched(dir, user))
    }

    pub(super) fn forget(&mut self, dir: u64) {
        self.count -= self.users.remove(&dir).map_or(0, |users| users.len());
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &UserAndGroups)> {
        self.users.iter().flat_map(|(dir, users)| users.iter().map(|user| (*dir, user)))
    }
}
