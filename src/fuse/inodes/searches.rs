//! Who has looked up names in each directory of a stand-in.
//!
//! A stand-in's directory may admit a user whom the store's directory of that path does not. That user may still hold what
//! it found there, so the store's daemon adopts no inode below such a directory.

use std::collections::HashMap;

use super::lines::Line;
use crate::store::User;

/// The most users that are listed for one directory. Any further one is listed as `User::ANYBODY`.
const MOST_USERS: usize = 256;

/// The users of each directory, by its inode number.
#[derive(Debug, Default)]
pub(super) struct Searches {
    users: HashMap<u64, Vec<User>>,
    count: usize,
}

tables!(Searches { users });

impl Searches {
    /// Notes that a user has searched a directory. Returns the journal's line for that, unless it was noted before.
    pub(super) fn add(&mut self, dir: u64, mut user: User) -> Option<Line<'static>> {
        let users = self.users.entry(dir).or_default();
        if users.len() >= MOST_USERS && !users.contains(&user) {
            user = User::ANYBODY;
        }
        if users.contains(&user) {
            return None;
        }
        users.push(user.clone());
        self.count += 1;
        Some(Line::Searched(dir, user))
    }

    pub(super) fn forget(&mut self, dir: u64) {
        self.count -= self.users.remove(&dir).map_or(0, |users| users.len());
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &User)> {
        self.users.iter().flat_map(|(dir, users)| users.iter().map(|user| (*dir, user)))
    }
}
