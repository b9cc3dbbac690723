//! `AccessControl` finds the entry and the tenant that a request names, and checks the permissions that the kernel has not.
//! It also gives new files their owner. It owns no state, and may call the component `NodeView`.

pub(super) mod batch_caller;
pub(super) mod by_key;
pub(super) mod entry;
mod group_directories;
pub(super) mod permissions;
pub(super) mod set_id;

use std::sync::Arc;

use fuser::INodeNo;

use crate::config::MountSettings;
use crate::error::Result;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::node_view::NodeView;
use crate::key::Tenant;
use crate::store::attributes::AttributeWriter;
use crate::store::disk::Disk;
use crate::store::namespace::NamespaceEditor;
use crate::store::records::Records;
use crate::store::tree::KeyTree;

/// Resolves the names in a request, and checks whether the caller may use them.
pub(super) struct AccessControl {
    view: Arc<NodeView>,
    inodes: Arc<InodeNumberMap>,
    settings: Arc<MountSettings>,
    namespace: Arc<NamespaceEditor>,
    attributes: Arc<AttributeWriter>,
    tree: Arc<KeyTree>,
    records: Arc<Records>,
    disk: Arc<Disk>,
}

impl AccessControl {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        settings: &Arc<MountSettings>,
        inodes: &Arc<InodeNumberMap>,
        view: &Arc<NodeView>,
    ) -> Arc<Self> {
        Arc::new(AccessControl {
            view: Arc::clone(view),
            inodes: Arc::clone(inodes),
            settings: Arc::clone(settings),
            namespace: Arc::clone(&store.namespace),
            attributes: Arc::clone(&store.attributes),
            tree: Arc::clone(&store.tree),
            records: Arc::clone(&store.records),
            disk: Arc::clone(&store.base.disk),
        })
    }

    pub(super) fn tenant_of_virtual_inode(&self, v: VirtualIno) -> Result<Option<Tenant>> {
        if v.scope == 0 {
            Ok(self.settings.tenant.clone())
        } else {
            self.tree.tenant_of_directory_slot(v.scope).map(Some)
        }
    }

    /// The number of the tenant whose keys an inode belongs to.
    pub(super) fn tenant_number(&self, ino: INodeNo) -> Option<u32> {
        let node = match self.inodes.classify_number(ino) {
            NodeOrVirtualInode::Virtual(dir) if dir.is_by_key_directory() => {
                self.directory_of_keys_without_path(dir).ok()?
            }
            _ => self.inodes.node(ino).ok()?,
        };
        self.records.tenant_epoch_of(node).ok().map(|tenant_epoch| tenant_epoch.number)
    }
}
