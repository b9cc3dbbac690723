//! Classifies the file or name in a request, so that the rules for a stand-in store (`control/stand_in.rs`) can be applied.

use fuser::INodeNo;

use super::StandInRequestFilter;
use crate::config::TenantEviction;
use crate::control::stand_in::RequestTargetKind;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::key::{RecordKind, Tenant};
use crate::store::ROOT;

/// What the kernel names in a request.
#[derive(Clone, Copy)]
pub(in crate::fuse) enum RequestTarget<'a> {
    Inode(INodeNo),
    Name(&'a ParentInodeAndName),
    /// A name that the request creates or replaces, and the kind of the new node.
    NewName(&'a ParentInodeAndName, RecordKind),
}

impl StandInRequestFilter {
    pub(super) fn classify_request_target(&self, who: Caller, about: RequestTarget<'_>) -> RequestTargetKind {
        match about {
            RequestTarget::Inode(ino) => self.classify_inode(ino),
            RequestTarget::Name(name) => self.classify_name(name),
            RequestTarget::NewName(name, kind) => match self.classify_name(name) {
                RequestTargetKind::Unseen | RequestTargetKind::Other
                    if self.may_be_protected_in_real_store(who, name, kind) =>
                {
                    RequestTargetKind::Protected
                }
                subject => subject,
            },
        }
    }

    fn classify_inode(&self, ino: INodeNo) -> RequestTargetKind {
        let is_directory = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => self.store.node(id).is_directory,
            NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory() => true,
            NodeOrVirtualInode::Virtual(v) if v.is_control() => return RequestTargetKind::ControlFile,
            NodeOrVirtualInode::Virtual(v) if v.needs_ledger() => return RequestTargetKind::LedgerFile,
            NodeOrVirtualInode::Virtual(_) => return RequestTargetKind::Other,
        };
        classify_existing_node(is_directory, self.is_in_never_evicting_tenant(ino))
    }

    fn classify_name(&self, name: &ParentInodeAndName) -> RequestTargetKind {
        let child = self.store.child(self.shared.inodes.node_or_invalid_id(name.parent), &name.name);
        match child {
            Some(id) => {
                let tenant = self.store.tenant_epoch_of(id);
                classify_existing_node(
                    self.store.node(id).is_directory,
                    tenant.is_ok_and(|it| self.never_evicts(&it.tenant)),
                )
            }
            None if !self.may_be_key_in_real_store(name) => RequestTargetKind::Other,
            None if self.is_in_never_evicting_tenant(name.parent) => RequestTargetKind::Unevictable,
            None => RequestTargetKind::Unseen,
        }
    }

    /// Whether the real store may have an entry of this name that the caller must not replace. While that store is being
    /// opened, this reads the drive, also on the event loop. Another loop takes over if the read is slow.
    pub(super) fn may_be_protected_in_real_store(
        &self,
        who: Caller,
        name: &ParentInodeAndName,
        kind: RecordKind,
    ) -> bool {
        let Ok(entry) = self.access.resolve_name_to_change(who, name) else { return false };
        if self.store.disk.path_of_store_being_opened().is_none() {
            return self.store.stand_in.drive_has_pin(entry.at.dir, &entry.at.name).unwrap_or(false);
        }
        self.store
            .stand_in
            .real_store_may_forbid_replacing(entry.at.dir, &entry.at.name, kind, || who.credentials())
    }

    /// Whether the real store could have a key of this name. The stand-in store itself has all tenants and `.fencefs`.
    fn may_be_key_in_real_store(&self, name: &ParentInodeAndName) -> bool {
        match self.shared.inodes.classify_number(name.parent) {
            NodeOrVirtualInode::Node(dir) => {
                dir != ROOT && !self.shared.inodes.is_reserved_name(dir, &name.name)
            }
            NodeOrVirtualInode::Virtual(v) => v.is_by_key_directory(),
        }
    }

    fn is_in_never_evicting_tenant(&self, ino: INodeNo) -> bool {
        self.tenant_at(ino).is_some_and(|tenant| self.never_evicts(&tenant))
    }

    fn never_evicts(&self, tenant: &Tenant) -> bool {
        self.store.tree.tenant_limits(tenant).is_ok_and(|limits| limits.evict == TenantEviction::Never)
    }

    pub(super) fn tenant_at(&self, ino: INodeNo) -> Option<Tenant> {
        let ino = self.shared.inodes.inherited().parent_of_missing_open_file(ino.0).map_or(ino, INodeNo);
        match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(ROOT) => None,
            NodeOrVirtualInode::Node(id) => Some(self.store.tenant_epoch_of(id).ok()?.tenant.clone()),
            NodeOrVirtualInode::Virtual(v) => self.access.tenant_of_virtual_inode(v).ok()?,
        }
    }
}

/// Classifies a file or directory that exists in the stand-in store, for the rules that hold or refuse requests.
fn classify_existing_node(is_directory: bool, never_evicts: bool) -> RequestTargetKind {
    match (is_directory, never_evicts) {
        (true, true) => RequestTargetKind::UnevictableDirectory,
        (true, false) => RequestTargetKind::Directory,
        (false, true) => RequestTargetKind::Unevictable,
        (false, false) => RequestTargetKind::Other,
    }
}
