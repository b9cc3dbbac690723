//! Extended attributes: the user's own, those that fencefs provides for a key, and POSIX ACLs.
//!
//! The names `user.fencefs.*` are reserved, and never listed. `digest`, `tenant`, `epoch`, `path`, `pin` and `retain` are
//! answered from the index, and `ttl` and `checksum` from the record.
//!
//! # Extended attributes (docs/reference/files.md)
//!
//! These rules apply to the [attributes of fencefs](../semantics.md#attributes), whose names begin with `user.fencefs`:
//!
//! - Only a process that is writing a file can set `epoch`, and others get EPERM.
//! - `pin` reads as 0 for a key that is only retained.
//! - Setting `retain` to 0, or removing it, ends the retention.
//!   Reading it fails with ENODATA if the key is not retained.
//! - `ttl` reads as the number that was set, not as the time that is left.
//!
//! On ext4, a key's name and all its attributes must fit into one block, or setting an attribute fails with ENOSPC.

use std::ffi::OsStr;
use std::sync::Arc;

use fuser::{INodeNo, ReplyEmpty, ReplyXattr};

use super::AttributeEditor;
use super::checksum::CHECKSUM_XATTR;
use super::setattr::EMPTY_SETATTR;
use crate::config::Writes;
use crate::control::stand_in::XattrKind;
use crate::error::{Error, Kind, Result};
use crate::format::layout::GROUP_DIRECTORIES_XATTR;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::permissions::STORED_DEFAULT_ACL_XATTR;
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::node_view::subject::{MAX_XATTR_VALUE_BYTES, RequestTargetFile, STORED_ACCESS_ACL_XATTR};
use crate::fuse::reply::{Answer, errno};
use crate::fuse::scheduler::schedule::SchedulingPlan;
use crate::key::Epoch;
use crate::os::acl::Acl;
use crate::os::{self, XattrMode};
use crate::store::records::tenant_limits::WRITES_XATTR;
use crate::store::removal::kept_directories::KEEP_DIRECTORIES_XATTR;
use crate::store::space::lifetimes::ttl;
use crate::store::values::attributes::change::CLIENT_PIN_XATTR;
use crate::store::{NodeId, ROOT, SetAttr};

const TTL_XATTR: &str = "user.fencefs.ttl";
const RETAIN_XATTR: &str = "user.fencefs.retain";
/// On a tenant's directory, it gives the library in one request what it would otherwise read from `.fencefs/status`.
const BRIEF_STATUS_XATTR: &str = "user.fencefs.status";
const ACL_ACCESS: &str = "system.posix_acl_access";
const ACL_DEFAULT: &str = "system.posix_acl_default";

/// Classifies an attribute by its name. The kind decides how it is served from the stand-in store (`control/stand_in.rs`).
pub(in crate::fuse) fn classify_xattr_name(name: &OsStr) -> XattrKind {
    match name.to_str().unwrap_or_default() {
        CLIENT_PIN_XATTR => XattrKind::Pin,
        RETAIN_XATTR => XattrKind::Retention,
        "user.fencefs.epoch" => XattrKind::Epoch,
        ACL_ACCESS | ACL_DEFAULT | KEEP_DIRECTORIES_XATTR | GROUP_DIRECTORIES_XATTR | WRITES_XATTR => {
            XattrKind::Setting
        }
        _ => XattrKind::Other,
    }
}

fn no_such_attribute_error() -> Error {
    Error::new(Kind::NoAttribute, "no such attribute")
}

fn read_only_attribute_error() -> Error {
    Error::new(Kind::NotPermitted, "the attributes user.fencefs.* are read-only, except pin, retain and ttl")
}

fn is_reserved_name(name: &str) -> bool {
    name == "user.fencefs" || name.starts_with("user.fencefs.")
}

fn parse_boolean_xattr(name: &str, value: &[u8]) -> Result<bool> {
    match value {
        b"1" => Ok(true),
        b"0" => Ok(false),
        _ => Err(Error::new(Kind::Invalid, format!("{name} must be 0 or 1"))),
    }
}

fn parse_seconds(name: &str, value: &[u8]) -> Result<u64> {
    let invalid = || Error::new(Kind::Invalid, format!("{name} must be a decimal number of seconds"));
    ttl::parse_own(value).ok_or_else(invalid)
}

impl AttributeEditor {
    /// GETXATTR, or LISTXATTR without a `name`.
    pub(crate) fn getxattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        name: Option<&[u8]>,
        size: u32,
        reply: ReplyXattr,
    ) {
        let answer = move |_: &Arc<Self>, reply: ReplyXattr, value: Result<Vec<u8>>| match value {
            Ok(v) if size == 0 => reply.size(v.len() as u32),
            Ok(v) if v.len() > size as usize => reply.error(fuser::Errno::ERANGE),
            Ok(v) => reply.data(&v),
            Err(e) => reply.error(errno(&e)),
        };
        let NodeOrVirtualInode::Node(id) = self.shared.inodes.classify_number(ino) else {
            return answer(self, reply, name.is_none().then(Vec::new).ok_or_else(no_such_attribute_error));
        };
        let name = name.map(Box::<[u8]>::from);
        let run = move |editor: &Arc<Self>, _: &_| {
            name.as_ref().map_or_else(|| editor.xattr_names(who, id), |name| editor.xattr(who, id, name))
        };
        // This may wait for the disk, since a directory's record may have to be created first.
        self.retrier.schedule_on_node(
            self,
            who,
            id,
            SchedulingPlan { waits: true, ..SchedulingPlan::READ },
            reply,
            run,
            answer,
        );
    }

    /// Runs a SETXATTR or REMOVEXATTR.
    pub(crate) fn change_xattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        reply: ReplyEmpty,
        change: impl Fn(&Self, NodeId) -> Result<()> + Send + 'static,
    ) {
        let id = match self.shared.inodes.node(ino) {
            Ok(id) => id,
            Err(e) => return reply.answer(Err(e)),
        };
        let run = move |editor: &Arc<Self>, _: &_| {
            editor.apply_to_current_value_of_key(who, id, |id| change(editor, id))
        };
        let answer = move |editor: &Arc<Self>, reply: ReplyEmpty, done: Result<()>| {
            reply.answer(done.inspect(|()| editor.retrier.end_retry(who)));
        };
        self.retrier.schedule_on_node(
            self,
            who,
            id,
            SchedulingPlan::for_change(self.store.reader.is_change_likely_to_block(id)),
            reply,
            run,
            answer,
        );
    }

    /// Whether a node is the root or a tenant's directory, which have no record.
    pub(super) fn is_root_or_tenant_dir(&self, id: NodeId) -> bool {
        id == ROOT || self.store.node(id).is_tenant_dir
    }

    fn xattr(&self, who: Caller, id: NodeId, name: &[u8]) -> Result<Vec<u8>> {
        let name = std::str::from_utf8(name).map_err(|_| no_such_attribute_error())?;
        let file = || self.view.file_with_xattrs(who, id)?.ok_or_else(no_such_attribute_error);
        let kept =
            |name| os::xattr_get(&*file()?, name, MAX_XATTR_VALUE_BYTES)?.ok_or_else(no_such_attribute_error);
        let text = match name {
            ACL_ACCESS if self.store.disk.has_acls() => return kept(STORED_ACCESS_ACL_XATTR),
            ACL_DEFAULT if self.store.disk.has_acls() => return kept(STORED_DEFAULT_ACL_XATTR),
            _ if name.starts_with("user.") && !is_reserved_name(name) => return kept(name),
            KEEP_DIRECTORIES_XATTR if self.store.node(id).is_tenant_dir => {
                u8::from(self.store.attributes.removals_keep_directories(id)?).to_string()
            }
            GROUP_DIRECTORIES_XATTR if self.store.node(id).is_tenant_dir => {
                return self.access.group_directories_xattr(id);
            }
            WRITES_XATTR if self.store.node(id).is_tenant_dir => {
                if self.store.node(id).is_plain { Writes::Plain } else { Writes::Atomic }.as_str().to_owned()
            }
            BRIEF_STATUS_XATTR if self.store.node(id).is_tenant_dir => {
                self.virtual_files.brief_status_text(id).ok_or_else(no_such_attribute_error)?
            }
            _ if self.is_root_or_tenant_dir(id) => return Err(no_such_attribute_error()),
            TTL_XATTR if !self.store.node(id).is_directory => {
                ttl::own_ttl(&*file()?)?.ok_or_else(no_such_attribute_error)?.to_string()
            }
            CHECKSUM_XATTR => self.checksum_text(who, id)?.ok_or_else(no_such_attribute_error)?,
            CLIENT_PIN_XATTR => self
                .store
                .tree
                .tenant_key_and_record_location(id)
                .map(|_| u8::from(self.store.node(id).is_pinned))?
                .to_string(),
            RETAIN_XATTR => {
                self.retention_seconds_left(who, id)?.ok_or_else(no_such_attribute_error)?.to_string()
            }
            "user.fencefs.digest" => self.store.tree.tenant_key_and_record_location(id)?.digest.to_string(),
            "user.fencefs.tenant" => self.store.tree.tenant_key_and_record_location(id)?.tenant.to_string(),
            "user.fencefs.epoch" => self
                .store
                .tree
                .tenant_key_and_record_location(id)
                .map(|it| self.store.storage().epoch_shown_to_programs(&it.tenant, it.epoch))?
                .to_string(),
            "user.fencefs.path" => self
                .store
                .tree
                .tenant_key_and_record_location(id)
                .map(|it| it.shards.canonical_path(&it.tenant, it.epoch, it.digest))?,
            _ => return Err(no_such_attribute_error()),
        };
        Ok(text.into_bytes())
    }

    /// The names of the user's attributes and of ACLs, each ended by a NUL.
    fn xattr_names(&self, who: Caller, id: NodeId) -> Result<Vec<u8>> {
        let Some(file) = self.view.file_with_xattrs(who, id)? else { return Ok(Vec::new()) };
        let names = os::xattr_list(&*file)?;
        let shown = names.iter().filter_map(|name| match name.as_str() {
            STORED_ACCESS_ACL_XATTR => Some(ACL_ACCESS),
            STORED_DEFAULT_ACL_XATTR => Some(ACL_DEFAULT),
            name => (name.starts_with("user.") && !is_reserved_name(name)).then_some(name),
        });
        Ok(shown.flat_map(|name| name.bytes().chain([0])).collect())
    }

    pub(crate) fn setxattr(
        &self,
        who: Caller,
        id: NodeId,
        name: &[u8],
        value: &[u8],
        flags: i32,
    ) -> Result<()> {
        let subject = self.view.target_file_to_change(who, id)?;
        let name = std::str::from_utf8(name)
            .map_err(|_| Error::new(Kind::Invalid, "attribute names must be UTF-8"))?;
        let mode = match flags {
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => XattrMode::Set,
        };
        match name {
            ACL_ACCESS | ACL_DEFAULT => self.set_acl(who, id, subject, name, &Acl::parse(value)?),
            KEEP_DIRECTORIES_XATTR => {
                self.store.attributes.set_removals_keep_directories(id, parse_boolean_xattr(name, value)?)
            }
            GROUP_DIRECTORIES_XATTR if self.store.node(id).is_tenant_dir => {
                self.access.set_group_directories_xattr(id, value)
            }
            WRITES_XATTR if self.store.node(id).is_tenant_dir => {
                self.store.attributes.set_writes(id, String::from_utf8_lossy(value).parse()?)
            }
            "user.fencefs.epoch" => self.set_epoch_required_at_close(id, subject, value),
            CHECKSUM_XATTR => self.state_checksum(id, subject, value),
            CLIENT_PIN_XATTR => {
                let pinned = parse_boolean_xattr(name, value)?;
                // Remove the staged values' own pins first. Otherwise their publication would undo this change.
                self.copy_xattr_to_staged_values(who, id, CLIENT_PIN_XATTR, None)?;
                let RequestTargetFile::Staged(writing) = subject else {
                    return self.store.attributes.set_pinned(id, pinned);
                };
                writing.integrity.note_xattr_changed_by_writer(CLIENT_PIN_XATTR);
                if !pinned {
                    self.set_retention(who, id, 0)?;
                }
                let staged = writing.change_unless_published(|staged| staged.pinned = pinned);
                staged.map_or_else(|| self.store.attributes.set_pinned(writing.node, pinned), Ok)
            }
            RETAIN_XATTR => self.set_retention(who, id, parse_seconds(name, value)?),
            TTL_XATTR => self.set_ttl(who, id, subject, parse_seconds(name, value)?).map(drop),
            _ if is_reserved_name(name) => Err(read_only_attribute_error()),
            _ if name.starts_with("user.") => {
                self.write_stored_xattr(id, subject, name, value, mode)?;
                self.copy_xattr_to_staged_values(who, id, name, Some(value))
            }
            _ => Err(Error::new(Kind::Unsupported, "only user.* attributes and ACLs are supported")),
        }
    }

    pub(crate) fn removexattr(&self, who: Caller, id: NodeId, name: &[u8]) -> Result<()> {
        let subject = self.view.target_file_to_change(who, id)?;
        let name = std::str::from_utf8(name).map_err(|_| no_such_attribute_error())?;
        let remove = |subject, name| {
            self.remove_stored_xattr(id, subject, name)?.then_some(()).ok_or_else(no_such_attribute_error)
        };
        match name {
            ACL_ACCESS => remove(subject, STORED_ACCESS_ACL_XATTR)
                .and_then(|()| self.copy_permissions_to_same_named_files(who, id)),
            ACL_DEFAULT => remove(subject, STORED_DEFAULT_ACL_XATTR),
            RETAIN_XATTR => self
                .retention_seconds_left(who, id)?
                .ok_or_else(no_such_attribute_error)
                .and_then(|_| self.set_retention(who, id, 0)),
            TTL_XATTR => self.set_ttl(who, id, subject, 0)?.then_some(()).ok_or_else(no_such_attribute_error),
            _ if is_reserved_name(name) => Err(read_only_attribute_error()),
            _ if name.starts_with("user.") => {
                remove(subject, name).and_then(|()| self.copy_xattr_to_staged_values(who, id, name, None))
            }
            _ => Err(no_such_attribute_error()),
        }
    }

    fn write_stored_xattr(
        &self,
        id: NodeId,
        subject: RequestTargetFile,
        name: &str,
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        let write = |file: &_| {
            // Keep room for the record's own metadata. The attribute's space is counted when the file is published.
            self.store.writer.reserve_xattr_space_for_metadata(id, file)?;
            self.store.attributes.write_xattr_without_accounting(file, (name, value), mode)
        };
        subject.change_xattr(name, write).unwrap_or_else(|| {
            let written = self.store.attributes.change_record_blocking_removals(id, || {
                self.store.attributes.lock_record_and_set_xattr(id, (name, value), mode)
            })?;
            let why = "the root and tenant directories cannot have user attributes";
            written.ok_or_else(|| Error::new(Kind::Unsupported, why))
        })
    }

    /// Removes an attribute, and returns whether it existed.
    fn remove_stored_xattr(&self, id: NodeId, subject: RequestTargetFile, name: &str) -> Result<bool> {
        let of_record =
            || self.store.attributes.change_record_and_update_usage(id, |file| os::xattr_remove(file, name));
        match subject.change_xattr(name, |file| os::xattr_remove(file, name)) {
            Some(removed) => removed,
            None => Ok(self.store.attributes.change_record_blocking_removals(id, of_record)? == Some(true)),
        }
    }

    fn set_acl(
        &self,
        who: Caller,
        id: NodeId,
        subject: RequestTargetFile,
        name: &str,
        acl: &Acl,
    ) -> Result<()> {
        if !self.is_root_or_tenant_dir(id) {
            self.store.attributes.note_acl(id, acl)?;
        }
        match name {
            ACL_DEFAULT => {
                return self.write_stored_xattr(
                    id,
                    subject,
                    STORED_DEFAULT_ACL_XATTR,
                    &acl.encode(),
                    XattrMode::Set,
                );
            }
            _ if acl.is_trivial() && !self.is_root_or_tenant_dir(id) => {
                self.remove_stored_xattr(id, subject, STORED_ACCESS_ACL_XATTR)?;
            }
            _ => {
                self.write_stored_xattr(id, subject, STORED_ACCESS_ACL_XATTR, &acl.encode(), XattrMode::Set)?
            }
        }
        // The mode's permission bits must mirror the ACL's entries for the owner, the mask and others.
        let attr = os::stat(&*self.view.file_with_xattrs(who, id)?.ok_or_else(Error::no_key)?)?;
        let mode = set_id::mode_after_acl_change(who, attr.mode, attr.gid) & 0o7000 | acl.to_mode_bits();
        self.set_owner_mode_and_times(who, id, &SetAttr { mode: Some(mode), ..EMPTY_SETATTR })
    }

    /// Sets a key's own time to live, or with 0 goes back to its tenant's. Returns whether the key had its own before.
    fn set_ttl(&self, who: Caller, id: NodeId, subject: RequestTargetFile, seconds: u64) -> Result<bool> {
        let seconds = Some(seconds).filter(|seconds| *seconds > 0);
        let had = subject.change_xattr(TTL_XATTR, |file| {
            self.store.lifetimes.set_ttl_of_staged_or_unlinked(file, seconds)
        });
        let had = had.unwrap_or_else(|| self.store.attributes.set_ttl(id, seconds))?;
        let text = seconds.map(|seconds| seconds.to_string());
        self.copy_xattr_to_staged_values(who, id, TTL_XATTR, text.as_deref().map(str::as_bytes)).map(|()| had)
    }

    /// Notes the epoch in which a writer began its work. Its close fails if a removal has changed the tenant's epoch since.
    fn set_epoch_required_at_close(
        &self,
        id: NodeId,
        subject: RequestTargetFile,
        value: &[u8],
    ) -> Result<()> {
        let epoch = std::str::from_utf8(value).ok().and_then(|t| t.parse().ok()).map(Epoch);
        let epoch =
            epoch.ok_or_else(|| Error::new(Kind::Invalid, "user.fencefs.epoch must be a decimal number"))?;
        match subject {
            RequestTargetFile::Staged(writing)
                if writing.change_unless_published(|staged| staged.expect_epoch(epoch)).is_some() =>
            {
                Ok(())
            }
            RequestTargetFile::Staged(writing) => self.store.tree.require_epoch(&writing.tenant_epoch, epoch),
            // An in-place edit is visible at once, so the epoch is checked now, before the first write.
            _ => {
                let open = self
                    .shared
                    .opens
                    .open_inode_of(id)
                    .filter(|open| open.has_writers())
                    .ok_or_else(read_only_attribute_error)?;
                self.store.tree.require_epoch(&open.tenant_epoch, epoch)
            }
        }
    }
}
