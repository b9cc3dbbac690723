//! Extended attributes: the user's own, what fencefs tells of a key, and POSIX ACLs.
//!
//! `user.fencefs.*` is the project's and never listed: `digest`, `tenant`, `epoch`, `path` and `pin` are answered from the
//! index, `ttl` from the record. ACLs are kept as attributes of the record, since a directory's record is a file and could not hold a
//! default ACL of its own.

use std::fs::File;
use std::sync::Arc;

use fuser::{INodeNo, ReplyXattr};

use super::set_id;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::reply::errno;
use crate::fuse::{Fs, Inode};
use crate::key::Epoch;
use crate::os::acl::Acl;
use crate::os::{self, XattrMode};
use crate::store::removal::fence::Lease;
use crate::store::removal::kept_directories::KEEP_DIRECTORIES;
use crate::store::writing::attributes::{self, PIN};
use crate::store::{NodeId, Owner, ROOT, SetAttr, Staged, Store};

const OURS: &str = "user.fencefs";
const TTL: &str = "user.fencefs.ttl";
const ACL_ACCESS: &str = "system.posix_acl_access";
const ACL_DEFAULT: &str = "system.posix_acl_default";
const KEPT_ACCESS: &str = "user.fencefs.acl";
const KEPT_DEFAULT: &str = "user.fencefs.dacl";
/// Longest value of an attribute (Linux's own limit).
const MAX_VALUE_BYTES: usize = 64 * 1024;

fn unset() -> Error {
    Error::new(Kind::NoAttribute, "no such attribute")
}

fn not_ours_to_set() -> Error {
    Error::new(Kind::NotPermitted, "the attributes user.fencefs.* are read-only, but for pin and ttl")
}

/// Owner, mode and ACLs of something new.
pub(in crate::fuse) struct NewOwner {
    pub(in crate::fuse) owner: Owner,
    access: Option<Acl>,
    default: Option<Acl>,
    in_setgid_dir: bool,
}

/// The file that keeps a node's attributes, while they are changed.
struct AttributeFile {
    file: Arc<File>,
    /// Of a published key: under its tenant's fence. What it occupies counts.
    lease: Option<Lease>,
}

impl NewOwner {
    /// As a directory: the set-group bit is inherited.
    pub(super) fn for_directory(mut self) -> Self {
        if self.in_setgid_dir {
            self.owner.mode |= libc::S_ISGID;
        }
        self
    }

    /// Keeps the access ACL with a new value.
    pub(in crate::fuse) fn store_acl(&self, file: &File) -> Result<()> {
        match &self.access {
            Some(acl) => os::xattr_set(file, KEPT_ACCESS, &acl.encode(), XattrMode::Set),
            None => Ok(()),
        }
    }

    /// Keeps both ACLs with a new directory.
    pub(super) fn store_dir_acl(&self, store: &Store, id: NodeId) -> Result<()> {
        if self.default.is_none() {
            return Ok(());
        }
        let Some(file) = store.attribute_file(id)? else { return Ok(()) };
        self.store_acl(&file)?;
        if let Some(acl) = &self.default {
            os::xattr_set(&file, KEPT_DEFAULT, &acl.encode(), XattrMode::Set)?;
        }
        store.recount(id, &file)
    }
}

impl Fs {
    /// Owner and mode of something that the caller makes in a directory: with a default ACL there, that decides in
    /// place of the umask.
    pub(in crate::fuse) fn new_owner(
        &self,
        who: Caller,
        dir: NodeId,
        mode: u32,
        umask: u32,
    ) -> Result<NewOwner> {
        let dir = self.store.governing(dir);
        let above =
            self.store.attr(dir)?.ok_or_else(|| Error::new(Kind::NotFound, "no such directory any more"))?;
        let in_setgid_dir = above.attr.mode & libc::S_ISGID != 0;
        let gid = if in_setgid_dir { above.attr.gid } else { who.gid };
        let default = if self.store.has_acls() { self.kept_acl(who, dir, KEPT_DEFAULT)? } else { None };
        let (access, mode) = match &default {
            Some(default) => Acl::inherit(default, mode),
            None => (None, mode & !umask),
        };
        Ok(NewOwner {
            owner: Owner { mode: mode & 0o7777, uid: who.uid, gid },
            access,
            default,
            in_setgid_dir,
        })
    }

    /// The file that holds the attributes of a node's key, for this caller; `None` for a directory without a record.
    fn attributes(&self, who: Caller, id: NodeId) -> Result<Option<Arc<File>>> {
        let id = self.key_of(who, id);
        match self.own_file(who, id) {
            Some(file) => Ok(Some(file)),
            None if self.store.is_implied(id) => Ok(None),
            None => Ok(self.store.attribute_file(id)?.map(Arc::new)),
        }
    }

    /// The same, to change them.
    fn changeable(&self, who: Caller, id: NodeId) -> Result<Option<AttributeFile>> {
        if let Some(file) = self.own_file(who, id) {
            return Ok(Some(AttributeFile { file, lease: None }));
        }
        if id == ROOT || self.store.is_tenant_dir(id) {
            return Ok(None);
        }
        self.store.migrate(id)?;
        let home = self.store.home_of(id)?;
        let lease = home.fence.enter(home.epoch)?;
        Ok(self
            .store
            .attribute_file(id)?
            .map(|file| AttributeFile { file: Arc::new(file), lease: Some(lease) }))
    }

    fn keep(&self, id: NodeId, to: &AttributeFile, attribute: (&str, &[u8]), mode: XattrMode) -> Result<()> {
        if to.lease.is_some() {
            self.store.set_attribute(id, &to.file, attribute, mode)?;
            return self.each_replacement(id, |writing| {
                self.store.write_attribute(&writing.file, attribute, XattrMode::Set)
            });
        }
        // Its publication counts it.
        self.store.hold_room_for_record(id, &to.file)?;
        self.store.write_attribute(&to.file, attribute, mode)
    }

    /// Takes an attribute away; whether it was there.
    fn drop_kept(&self, id: NodeId, from: &AttributeFile, name: &str) -> Result<bool> {
        let was_there = os::xattr_remove(&*from.file, name)?;
        if from.lease.is_some() {
            self.store.recount(id, &from.file)?;
            self.each_replacement(id, |writing| os::xattr_remove(&*writing.file, name).map(drop))?;
        }
        Ok(was_there)
    }

    fn kept_acl(&self, who: Caller, id: NodeId, name: &str) -> Result<Option<Acl>> {
        let Some(file) = self.attributes(who, id)? else { return Ok(None) };
        read_acl(&file, name)
    }

    /// The access list of a node, where its mode is not all that decides who may use it.
    pub(in crate::fuse) fn access_list(&self, who: Caller, id: NodeId) -> Result<Option<Acl>> {
        if self.store.has_acls() { self.kept_acl(who, id, KEPT_ACCESS) } else { Ok(None) }
    }

    /// A mode that was set changes the ACL that stands behind it.
    pub(super) fn acl_follows_mode(&self, who: Caller, id: NodeId, mode: u32) -> Result<()> {
        if !self.store.has_acls() {
            return Ok(());
        }
        let follow = |file: &File| match kept_access(file)? {
            Some(acl) => os::xattr_set(file, KEPT_ACCESS, &acl.with_mode(mode).encode(), XattrMode::Set),
            None => Ok(()),
        };
        if let Some(file) = self.attributes(who, id)? {
            follow(&file)?;
        }
        self.each_replacement(id, |writing| follow(&writing.file))
    }

    /// GETXATTR.
    pub(in crate::fuse) fn getxattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        name: &[u8],
        size: u32,
        reply: ReplyXattr,
    ) {
        let Inode::Node(id) = self.inode(ino) else { return answer(reply, size, Err(unset())) };
        // The attributes of a directory may have to be made first.
        let run = move |fs: &Arc<Fs>, _: &ReplyXattr, [name]: [&[u8]; 1]| fs.xattr(who, id, name);
        let answer = move |_: &Arc<Fs>, reply, got| answer(reply, size, got);
        self.change_node(
            (who, id),
            [name],
            Change { waits: true, place: FirstTry::AtOnce, reply, run, answer },
        );
    }

    fn xattr(&self, who: Caller, id: NodeId, name: &[u8]) -> Result<Vec<u8>> {
        let name = std::str::from_utf8(name).map_err(|_| unset())?;
        let kept = match name {
            ACL_ACCESS if self.store.has_acls() => KEPT_ACCESS,
            ACL_DEFAULT if self.store.has_acls() => KEPT_DEFAULT,
            TTL => return self.own_ttl(who, id),
            KEEP_DIRECTORIES if self.store.is_tenant_dir(id) => {
                return Ok(u8::from(self.store.keeps_directories(id)?).to_string().into_bytes());
            }
            _ if is_ours(name) => return self.told(id, name),
            _ if name.starts_with("user.") => name,
            _ => return Err(unset()),
        };
        let file = self.attributes(who, id)?.ok_or_else(unset)?;
        os::xattr_get(&*file, kept, MAX_VALUE_BYTES)?.ok_or_else(unset)
    }

    /// What fencefs tells of a key.
    fn told(&self, id: NodeId, name: &str) -> Result<Vec<u8>> {
        if id == ROOT || self.store.is_tenant_dir(id) {
            return Err(unset());
        }
        let it = self.store.identity(id)?;
        let text = match name.strip_prefix("user.fencefs.") {
            Some("digest") => it.digest.to_string(),
            Some("tenant") => it.tenant.to_string(),
            Some("epoch") => it.epoch.to_string(),
            Some("path") => it.shards.canonical_path(&it.tenant, it.epoch, it.digest),
            Some("pin") => u8::from(self.store.is_pinned(id)).to_string(),
            _ => return Err(unset()),
        };
        Ok(text.into_bytes())
    }

    /// LISTXATTR: the user's own, and ACLs.
    pub(in crate::fuse) fn listxattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        size: u32,
        reply: ReplyXattr,
    ) {
        let Inode::Node(id) = self.inode(ino) else { return answer(reply, size, Ok(Vec::new())) };
        let run = move |fs: &Arc<Fs>, _: &ReplyXattr, []: [&[u8]; 0]| fs.xattr_names(who, id);
        let answer = move |_: &Arc<Fs>, reply, listed| answer(reply, size, listed);
        self.change_node((who, id), [], Change { waits: true, place: FirstTry::AtOnce, reply, run, answer });
    }

    fn xattr_names(&self, who: Caller, id: NodeId) -> Result<Vec<u8>> {
        let Some(file) = self.attributes(who, id)? else { return Ok(Vec::new()) };
        let mut out = Vec::new();
        for name in os::xattr_list(&*file)? {
            let shown = match name.as_str() {
                KEPT_ACCESS => ACL_ACCESS,
                KEPT_DEFAULT => ACL_DEFAULT,
                n if n.starts_with("user.") && !is_ours(n) => n,
                _ => continue,
            };
            out.extend_from_slice(shown.as_bytes());
            out.push(0);
        }
        Ok(out)
    }

    /// SETXATTR.
    pub(in crate::fuse) fn setxattr(
        &self,
        who: Caller,
        id: NodeId,
        name: &[u8],
        value: &[u8],
        flags: i32,
    ) -> Result<()> {
        self.refuse_removed(who, id)?;
        let name =
            std::str::from_utf8(name).map_err(|_| Error::new(Kind::Invalid, "attribute names are UTF-8"))?;
        let mode = match flags {
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => XattrMode::Set,
        };
        let set = match name {
            ACL_ACCESS | ACL_DEFAULT => self.set_acl(who, id, name, value),
            PIN => self.set_pin(who, id, parse_switch(name, value)?),
            KEEP_DIRECTORIES => self.store.set_keeps_directories(id, parse_switch(name, value)?),
            TTL => self.set_ttl(who, id, parse_ttl(value)?).map(drop),
            "user.fencefs.epoch" => self.expect_epoch(who, id, value),
            _ if is_ours(name) => Err(not_ours_to_set()),
            _ if name.starts_with("user.") => {
                let kept = self.changeable(who, id)?.ok_or_else(no_attributes)?;
                self.keep(id, &kept, (name, value), mode)
            }
            _ => Err(Error::new(Kind::Unsupported, "only user.* attributes and ACLs are kept")),
        };
        set.map(|()| self.note_setter(who, id, name))
    }

    /// Records who has changed an attribute last. A staged value keeps its writer's change at publication, and inherits all others.
    fn note_setter(&self, who: Caller, id: NodeId, name: &str) {
        match self.unpublished(who, id) {
            Some(own) => own.integrity.set_own_attribute(name, true),
            None => {
                self.written_for(id).iter().for_each(|other| other.integrity.set_own_attribute(name, false))
            }
        }
    }

    fn set_pin(&self, who: Caller, id: NodeId, pinned: bool) -> Result<()> {
        match self.before_publication(who, id, |staged| staged.pinned = pinned) {
            Ok(()) => Ok(()),
            Err(id) => {
                self.store.set_pinned(id, pinned)?;
                self.each_replacement(id, |writing| {
                    writing.staged.lock().pinned = pinned;
                    Ok(())
                })
            }
        }
    }

    /// Does something to a value that is being written, which its publication takes over; the node to do it to where it
    /// is published.
    fn before_publication<T>(
        &self,
        who: Caller,
        id: NodeId,
        run: impl FnOnce(&mut Staged) -> T,
    ) -> std::result::Result<T, NodeId> {
        let Some(writing) = self.unpublished(who, id) else { return Err(id) };
        let mut staged = writing.staged.lock();
        // Published while this waited for the lock, or a moment ago.
        if staged.is_published() { Err(staged.node()) } else { Ok(run(&mut staged)) }
    }

    fn own_ttl(&self, who: Caller, id: NodeId) -> Result<Vec<u8>> {
        if self.store.is_directory(id) {
            return Err(unset());
        }
        let file = self.attributes(who, id)?.ok_or_else(unset)?;
        let seconds = crate::store::space::ttl::own_ttl(&file)?.ok_or_else(unset)?;
        Ok(seconds.to_string().into_bytes())
    }

    /// Sets how long a key lives, none is as long as its tenant's do; whether it had a time of its own.
    fn set_ttl(&self, who: Caller, id: NodeId, seconds: Option<u64>) -> Result<bool> {
        let id = match self.before_publication(who, id, |s| self.store.set_ttl_of(s.file(), seconds)) {
            Ok(set) => return set,
            Err(id) => id,
        };
        match self.own_file(who, id).filter(|_| !self.store.is_named(id)) {
            Some(file) => self.store.set_ttl_of(&file, seconds),
            None => {
                let had = self.store.set_ttl(id, seconds)?;
                self.each_replacement(id, |writing| self.store.set_ttl_of(&writing.file, seconds).map(drop))?;
                Ok(had)
            }
        }
    }

    /// A writer says under which epoch it took its work: if the tenant has moved on, its close fails.
    fn expect_epoch(&self, who: Caller, id: NodeId, value: &[u8]) -> Result<()> {
        let epoch = std::str::from_utf8(value).ok().and_then(|t| t.parse().ok());
        let epoch =
            epoch.ok_or_else(|| Error::new(Kind::Invalid, "user.fencefs.epoch is a decimal number"))?;
        let now = if let Some(writing) = self.unpublished(who, id) {
            let mut staged = writing.staged.lock();
            if !staged.is_published() {
                staged.expect_epoch(Epoch(epoch));
                return Ok(());
            }
            staged.epoch()
        } else {
            // What is edited in place is visible as it happens: its writer is refused before it has done anything.
            let open = self.opens.node(id).filter(|open| open.is_written()).ok_or_else(not_ours_to_set)?;
            open.home().epoch
        };
        if now == Epoch(epoch) {
            return Ok(());
        }
        Err(Error::new(Kind::Stale, format!("the work was taken under epoch {epoch}, and this is {now}")))
    }

    /// What is being written through an inode: by the caller's process, or whatever it was created with.
    pub(in crate::fuse) fn unpublished(
        &self,
        who: Caller,
        id: NodeId,
    ) -> Option<Arc<crate::fuse::open_files::pending_write::PendingWrite>> {
        let replacing = self.opens.replacing(id).into_iter().find(|w| self.is_opener(who, w));
        replacing.or_else(|| self.opens.node(id)?.staged_write().cloned())
    }

    fn set_acl(&self, who: Caller, id: NodeId, name: &str, value: &[u8]) -> Result<()> {
        let acl = Acl::parse(value)?;
        let kept = self.changeable(who, id)?.ok_or_else(no_attributes)?;
        self.store.note_acls();
        if name == ACL_DEFAULT {
            return self.keep(id, &kept, (KEPT_DEFAULT, &acl.encode()), XattrMode::Set);
        }
        if acl.is_trivial() {
            self.drop_kept(id, &kept, KEPT_ACCESS)?;
        } else {
            self.keep(id, &kept, (KEPT_ACCESS, &acl.encode()), XattrMode::Set)?;
        }
        // The mode shows the ACL's owner, mask and others.
        let attr = os::stat(&*kept.file)?;
        let mode = set_id::shared_by(who, attr.mode, attr.gid) & 0o7000 | acl.to_mode_bits();
        let set = SetAttr {
            mode: Some(mode),
            uid: None,
            gid: None,
            atime: os::SetTime::Keep,
            mtime: os::SetTime::Keep,
        };
        self.set_for_all(who, id, &set)?;
        self.old_value_follows(who, id)
    }

    /// Others have the value that a process overwrites until it closes the new one, or write one of their own: whose the key is and who may
    /// open it is what that process has just set on its value.
    pub(super) fn old_value_follows(&self, who: Caller, id: NodeId) -> Result<()> {
        let Some(writing) = self.unpublished(who, id) else { return Ok(()) };
        let set = SetAttr::guard_of(&os::stat(&*writing.file)?);
        let has_acls = self.store.has_acls();
        let acl = if has_acls { os::xattr_get(&*writing.file, KEPT_ACCESS, MAX_VALUE_BYTES)? } else { None };
        let (parent, name) = writing.place();
        for other in self.opens.writes_at(parent, &name).iter().filter(|w| !Arc::ptr_eq(w, &writing)) {
            attributes::apply(&*other.file, &set)?;
            match &acl {
                Some(acl) => self.store.write_attribute(&other.file, (KEPT_ACCESS, acl), XattrMode::Set)?,
                None if has_acls => drop(os::xattr_remove(&*other.file, KEPT_ACCESS)?),
                None => {}
            }
        }
        let Some(old) = self.store.child(parent, &name) else { return Ok(()) };
        let followed = self.store.set_attr(old, &set).and_then(|()| {
            let acls = if has_acls { self.store.attribute_file(old)? } else { None };
            let Some(file) = acls else { return Ok(()) };
            if let Some(acl) = &acl {
                return self.store.set_attribute(old, &file, (KEPT_ACCESS, acl), XattrMode::Set);
            }
            os::xattr_remove(&file, KEPT_ACCESS)?;
            self.store.recount(old, &file)
        });
        self.cache.forget_attributes(old);
        // It was evicted or replaced meanwhile.
        followed.or_else(|e| if e.kind() == Kind::NotFound { Ok(()) } else { Err(e) })
    }

    /// REMOVEXATTR.
    pub(in crate::fuse) fn removexattr(&self, who: Caller, id: NodeId, name: &[u8]) -> Result<()> {
        self.refuse_removed(who, id)?;
        let name = std::str::from_utf8(name).map_err(|_| unset())?;
        let kept = match name {
            ACL_ACCESS => KEPT_ACCESS,
            ACL_DEFAULT => KEPT_DEFAULT,
            TTL => {
                return self
                    .set_ttl(who, id, None)?
                    .then(|| self.note_setter(who, id, name))
                    .ok_or_else(unset);
            }
            _ if is_ours(name) => return Err(not_ours_to_set()),
            _ if name.starts_with("user.") => name,
            _ => return Err(unset()),
        };
        let from = self.changeable(who, id)?.ok_or_else(unset)?;
        if !self.drop_kept(id, &from, kept)? {
            return Err(unset());
        }
        self.note_setter(who, id, name);
        if kept == KEPT_ACCESS { self.old_value_follows(who, id) } else { Ok(()) }
    }
}

/// The access list that a file keeps, where it says more than the mode.
pub(in crate::fuse) fn kept_access(file: &File) -> Result<Option<Acl>> {
    read_acl(file, KEPT_ACCESS)
}

fn read_acl(file: &File, name: &str) -> Result<Option<Acl>> {
    os::xattr_get(file, name, MAX_VALUE_BYTES)?.map(|value| Acl::parse(&value)).transpose()
}

/// Seconds; 0 is none.
fn parse_switch(name: &str, value: &[u8]) -> Result<bool> {
    match value {
        b"1" => Ok(true),
        b"0" => Ok(false),
        _ => Err(Error::new(Kind::Invalid, format!("{name} is 0 or 1"))),
    }
}

fn parse_ttl(value: &[u8]) -> Result<Option<u64>> {
    let invalid = || Error::new(Kind::Invalid, "user.fencefs.ttl is a decimal number of seconds");
    let seconds = crate::store::space::ttl::parse_own(value).ok_or_else(invalid)?;
    Ok(Some(seconds).filter(|n| *n > 0))
}

fn no_attributes() -> Error {
    Error::new(Kind::Unsupported, "the root and tenant directories keep no user attributes")
}

fn is_ours(name: &str) -> bool {
    name == OURS || name.starts_with("user.fencefs.")
}

fn answer(reply: ReplyXattr, size: u32, value: Result<Vec<u8>>) {
    match value {
        Ok(v) if size == 0 => reply.size(v.len() as u32),
        Ok(v) if v.len() > size as usize => reply.error(fuser::Errno::ERANGE),
        Ok(v) => reply.data(&v),
        Err(e) => reply.error(errno(&e)),
    }
}
