//! Classifies the file or name in a request, so that the stand-in's table (`control/stand_in.rs`) can treat the request.

use fuser::INodeNo;

use super::StandInScreen;
use crate::config::TenantEviction;
use crate::control::stand_in::Subject;
use crate::fuse::Inode;
use crate::fuse::access::entry::RequestName;
use crate::fuse::caller::Caller;
use crate::key::{RecordKind, Tenant};
use crate::store::ROOT;

/// What the kernel names in a request.
#[derive(Clone, Copy)]
pub(in crate::fuse) enum About<'a> {
    Inode(INodeNo),
    Name(&'a RequestName),
    /// A name that the request creates or replaces, and the kind of the new node.
    NewName(&'a RequestName, RecordKind),
}

impl StandInScreen {
    pub(super) fn subject_in_stand_in(&self, who: Caller, about: About<'_>) -> Subject {
        match about {
            About::Inode(ino) => self.subject_of_inode(ino),
            About::Name(name) => self.subject_of_name(name),
            About::NewName(name, kind) => match self.subject_of_name(name) {
                Subject::Unseen | Subject::Other if self.is_protected(who, name, kind) => Subject::Protected,
                subject => subject,
            },
        }
    }

    fn subject_of_inode(&self, ino: INodeNo) -> Subject {
        let is_directory = match self.inodes.inode(ino) {
            Inode::Node(id) => self.records.is_directory(id),
            Inode::Virtual(v) if v.is_by_key() => true,
            Inode::Virtual(v) if v.is_control() => return Subject::ControlFile,
            Inode::Virtual(v) if v.needs_ledger() => return Subject::LedgerFile,
            Inode::Virtual(_) => return Subject::Other,
        };
        subject_of(is_directory, self.never_evicts_at(ino))
    }

    fn subject_of_name(&self, name: &RequestName) -> Subject {
        let child = self.records.child(self.inodes.node_or_nowhere(name.parent), &name.name);
        match child {
            Some(id) => {
                let tenant = self.records.tenant_epoch_of(id);
                subject_of(
                    self.records.is_directory(id),
                    tenant.is_ok_and(|it| self.never_evicts(&it.tenant)),
                )
            }
            None if !self.may_name_key(name) => Subject::Other,
            None if self.never_evicts_at(name.parent) => Subject::Unevictable,
            None => Subject::Unseen,
        }
    }

    /// Whether the store may have an entry of this name that the caller must not replace. During a scan this reads the
    /// drive, also on the event loop. Another loop takes over if the read is slow.
    fn is_protected(&self, who: Caller, name: &RequestName, kind: RecordKind) -> bool {
        let Ok(entry) = self.access.named(who, name) else { return false };
        self.stand_in_state.protects(entry.at.dir, &entry.at.name, kind, || who.credentials())
    }

    /// Whether the store could have a key of this name. The stand-in itself has all tenants and all of `.fencefs`.
    fn may_name_key(&self, name: &RequestName) -> bool {
        match self.inodes.inode(name.parent) {
            Inode::Node(dir) => dir != ROOT && !self.inodes.reserves(dir, &name.name),
            Inode::Virtual(v) => v.is_by_key(),
        }
    }

    fn never_evicts_at(&self, ino: INodeNo) -> bool {
        self.tenant_at(ino).is_some_and(|tenant| self.never_evicts(&tenant))
    }

    fn never_evicts(&self, tenant: &Tenant) -> bool {
        self.tree.tenant_limits(tenant).is_ok_and(|limits| limits.evict == TenantEviction::Never)
    }

    fn tenant_at(&self, ino: INodeNo) -> Option<Tenant> {
        let ino = self.inodes.inherited().parent_of_missing(ino.0).map_or(ino, INodeNo);
        match self.inodes.inode(ino) {
            Inode::Node(ROOT) => None,
            Inode::Node(id) => Some(self.records.tenant_epoch_of(id).ok()?.tenant.clone()),
            Inode::Virtual(v) => self.access.tenant_of_scope(v).ok()?,
        }
    }
}

/// The subject for a file or directory that exists in the stand-in.
fn subject_of(is_directory: bool, never_evicts: bool) -> Subject {
    match (is_directory, never_evicts) {
        (true, true) => Subject::UnevictableDirectory,
        (true, false) => Subject::Directory,
        (false, true) => Subject::Unevictable,
        (false, false) => Subject::Other,
    }
}
