//! `by-key`: a tenant's keys under percent-encoded names, those also that no path spells.
//!
//! An entry here is a second name of an ordinary node, so the kernel remembers none: whoever takes a key away need not
//! tell it of two. What is made or unlinked here under a name that a path spells too is told at that path. That is
//! never waited for: the request holds this directory's lock in the kernel, and a rename between the two directories
//! may hold the other one.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{FileAttr, FileType, INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::access::guard;
use super::entry::{LookupResult, NamedEntry, bare};
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::invalidate::Invalidation;
use crate::fuse::reply::errno;
use crate::fuse::virtual_files::VirtualIno;
use crate::fuse::{FORGET, Fs, Inode};
use crate::key::Key;
use crate::os::access::{SEARCH, WRITE};
use crate::os::{Attr, Timespec};
use crate::percent;
use crate::store::NodeId;
use crate::store::index::FIRST_COOKIE;

/// The empty key's name, since no entry can be called nothing. It is no encoding of any key.
const EMPTY_KEY: &str = "%";
/// Longest name that is listed: with its attributes it still fits the smallest buffer that the kernel offers, one page.
/// A longer one would end the listing.
const MAX_LISTED_BYTES: usize = 3944;

/// The name of a key below `by-key`. As names `.` and `..` are the directory and its parent, so these keys have their dots escaped.
fn encode(key: &[u8]) -> String {
    match key {
        b"" => EMPTY_KEY.to_owned(),
        b"." | b".." => "%2E".repeat(key.len()),
        key => percent::encode(key),
    }
}

/// The key of a name that [`encode`] made.
fn decode(name: &[u8]) -> Option<Vec<u8>> {
    match name {
        b"%" => Some(Vec::new()),
        b"%2E" | b"%2E%2E" => Some(vec![b'.'; name.len() / 3]),
        b"." | b".." => None,
        name => percent::decode(name),
    }
}

fn no_name() -> Error {
    Error::new(Kind::NotFound, "no key has this name")
}

impl Fs {
    /// The entry that a change is about; [`Kind::NotPermitted`] where there is none to be changed.
    pub(in crate::fuse) fn named<'a>(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &'a [u8],
    ) -> Result<NamedEntry<'a>> {
        match self.inode(parent) {
            Inode::Virtual(v) if v.is_by_key() => self.entry_by_key(who, v, name, SEARCH | WRITE),
            _ => {
                let dir = self.inodes.node(parent)?;
                self.unreserved(dir, name)?;
                Ok(NamedEntry { dir, name: Cow::Borrowed(name), by_key: false })
            }
        }
    }

    /// The entry that a look-up below `by-key` is about.
    pub(super) fn seen_by_key(&self, who: Caller, v: VirtualIno, name: &[u8]) -> Result<NamedEntry<'static>> {
        self.entry_by_key(who, v, name, SEARCH)
    }

    fn entry_by_key(
        &self,
        who: Caller,
        v: VirtualIno,
        name: &[u8],
        wants: u32,
    ) -> Result<NamedEntry<'static>> {
        let tenant = self.tenant_of_scope(v)?.ok_or_else(no_name)?;
        let is_empty = name == EMPTY_KEY.as_bytes();
        let key = Key::new(decode(name).ok_or_else(no_name)?)?;
        let (dir, name) = self.store.place_of_key(&tenant, &key)?;
        if is_empty && self.store.child(dir, &name).is_none() {
            // Nobody makes that one: a name that is no encoding is a mistake, unless an import brought the empty key.
            return Err(no_name());
        }
        self.may_enter(who, dir, wants)?;
        Ok(NamedEntry { dir, name: Cow::Owned(name.into()), by_key: true })
    }

    /// Whether a caller may use a directory that the kernel did not walk through, and those above it. The tenant's own it has
    /// judged by `by-key`'s mode.
    fn may_enter(&self, who: Caller, dir: NodeId, wants: u32) -> Result<()> {
        let (mut at, mut wants) = (self.store.governing(dir), wants);
        if self.store.is_tenant_dir(at) {
            return Ok(());
        }
        let credentials = who.credentials();
        while !self.store.is_tenant_dir(at) {
            let (attr, _) = self.attr_of(at, who)?;
            let acl = self.access_list(who, at)?;
            if !credentials.may(wants, guard(&attr, acl.as_ref())) {
                return Err(Error::new(Kind::AccessDenied, "a directory of the key's path may not be used"));
            }
            (at, wants) = (self.store.parent(at)?, SEARCH);
        }
        Ok(())
    }

    /// Refuses to move what a path spells by its key: the kernel would take the entry at the path for what it was.
    pub(super) fn movable_by_key(&self, from: &NamedEntry<'_>, to: &NamedEntry<'_>) -> Result<()> {
        let spelled = |at: &NamedEntry<'_>| at.by_key && self.store.governing(at.dir) == at.dir;
        let is_dir = |at: &NamedEntry<'_>| {
            self.store.child(at.dir, &at.name).is_some_and(|id| self.store.is_directory(id))
        };
        if spelled(from) || spelled(to) {
            return Err(Error::new(Kind::CrossTenant, "a key that a path spells is renamed by its path"));
        }
        if (from.by_key || to.by_key) && (is_dir(from) || is_dir(to)) {
            return Err(Error::new(Kind::NotPermitted, "below by-key are only values and symbolic links"));
        }
        Ok(())
    }

    /// A value was made: where it was made by its key, the kernel may remember that its path leads nowhere.
    pub(in crate::fuse) fn entry_appeared(&self, named: &NamedEntry<'_>) {
        if named.by_key {
            self.cache.invalidate_later(Invalidation::Entry {
                parent: self.inodes.number(named.dir),
                name: named.name.as_ref().into(),
                then: None,
            });
        }
    }

    /// A value was unlinked by its key: the kernel may remember its path.
    pub(super) fn entry_vanished(&self, dir: NodeId, name: &[u8], id: NodeId) {
        // Without attributes it asks, and is told that there is nothing.
        self.cache.forget_entry(dir, name.into(), id);
    }

    /// Attributes of `by-key`: who may use the tenant's directory may use it.
    pub(in crate::fuse) fn by_key_attr(&self, v: VirtualIno) -> FileAttr {
        let above = self.tenant_of_scope(v).and_then(|tenant| {
            let tenant = tenant.ok_or_else(no_name)?;
            self.attr_of(self.store.tenant_node(&tenant)?, Caller::new(0, 0, 0))
        });
        let now = Timespec::now();
        let (perm, uid, gid) = above.map_or((0, 0, 0), |(a, _)| (a.perm, a.uid, a.gid));
        let plain =
            Attr { mode: perm.into(), uid, gid, atime: now, mtime: now, ctime: now, ..Attr::default() };
        // The time of its last change is always now, so that the kernel never believes a listing that it kept.
        let mut attr = crate::fuse::reply::plain(self.virtual_ino(v), FileType::Directory, &plain);
        attr.nlink = 2;
        attr
    }

    fn each_by_key(
        &self,
        v: VirtualIno,
        offset: u64,
        mut add: impl FnMut(u64, INodeNo, FileType, &[u8], &[u8]) -> bool,
    ) -> Result<()> {
        let tenant = self.tenant_of_scope(v)?.ok_or_else(no_name)?;
        let dots = [v, v.above()].map(|v| self.virtual_ino(v));
        self.each_entry(self.store.unspelled(&tenant)?, (dots, Vec::new()), offset, |at, ino, kind, name| {
            let shown =
                if at < FIRST_COOKIE { Cow::Borrowed(name) } else { encode(name).into_bytes().into() };
            shown.len() <= MAX_LISTED_BYTES && add(at, ino, kind, name, &shown)
        })
    }

    /// READDIR of `by-key`: the keys that no path spells.
    pub(super) fn readdir_by_key(&self, v: VirtualIno, offset: u64, mut reply: ReplyDirectory) {
        let done = self.each_by_key(v, offset, |at, ino, kind, _, shown| {
            reply.add(ino, at, kind, OsStr::from_bytes(shown))
        });
        match done {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(errno(&e)),
        }
    }

    /// READDIRPLUS of `by-key`.
    pub(super) fn readdirplus_by_key(
        &self,
        who: Caller,
        v: VirtualIno,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let dir = self.tenant_of_scope(v).and_then(|t| self.store.unspelled(&t.ok_or_else(no_name)?));
        let done = dir.and_then(|dir| {
            self.each_by_key(v, offset, |at, ino, kind, name, shown| {
                let seen = bare(at, ino, kind).unwrap_or_else(|| self.see(who, dir, name));
                let seen = match seen {
                    Ok(LookupResult::Node(attr, _)) => Ok(LookupResult::Node(attr, FORGET)),
                    other => other,
                };
                self.add_seen(&mut reply, (at, ino, kind, shown), seen)
            })
        });
        match done {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(errno(&e)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_name_that_an_entry_can_have() {
        for key in [&b""[..], b".", b"..", b"/", b"a//b", b"\0", b"%"] {
            let name = encode(key);
            assert!(!["", ".", ".."].contains(&name.as_str()) && !name.contains('/'), "{name}");
        }
        assert_eq!(percent::decode(EMPTY_KEY.as_bytes()), None);
    }

    #[test]
    fn dot_names_are_escaped_because_directories_own_them() {
        for (key, name) in
            [(&b"."[..], "%2E"), (b"..", "%2E%2E"), (b"...", "..."), (b"./a", ".%2Fa"), (b"", "%")]
        {
            assert_eq!(encode(key), name);
            assert_eq!(decode(name.as_bytes()).as_deref(), Some(key));
        }
        for bad in [".", "..", ".%2E", "%2E%2E%2E"] {
            assert_eq!(decode(bad.as_bytes()), None, "{bad}");
        }
    }
}
