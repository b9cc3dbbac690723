//! The inode numbers of `.fencefs` and its files, and the directories in which that name is reserved.

use fuser::INodeNo;

use super::InodeNumberMap;
use super::incarnation::VIRTUAL_FILE_INODE_BIT;
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::key::RESERVED;
use crate::store::NodeId;

/// The kinds of virtual inode: `.fencefs` and the files in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VirtualFile {
    Directory = 0,
    Control = 1,
    Status = 2,
    Metrics = 3,
    Requests = 4,
    ByKey = 5,
    Fleet = 6,
    Events = 7,
    /// The socket on which a client receives descriptors (`lender/channels.rs`). Its `scope` only tells sockets apart.
    Socket = 8,
}

pub(crate) const VIRTUAL_FILES_BY_NAME: [(&[u8], VirtualFile); 7] = [
    (b"control", VirtualFile::Control),
    (b"status", VirtualFile::Status),
    (b"metrics", VirtualFile::Metrics),
    (b"requests", VirtualFile::Requests),
    (b"fleet", VirtualFile::Fleet),
    (b"events", VirtualFile::Events),
    (b"by-key", VirtualFile::ByKey),
];

/// A virtual inode. `scope` is the slot of the tenant directory that has this `.fencefs`, or 0 for the root of the mount.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VirtualIno {
    pub(crate) what: VirtualFile,
    pub(crate) scope: u32,
    /// Tells apart the inodes of one control file, one for each concurrent writer. It is below `INODES_PER_CONTROL_FILE`.
    pub(crate) twin: u16,
}

impl VirtualIno {
    pub(crate) fn directory(scope: u32) -> Self {
        VirtualIno { what: VirtualFile::Directory, scope, twin: 0 }
    }

    pub(crate) fn socket(scope: u32) -> Self {
        VirtualIno { what: VirtualFile::Socket, scope, twin: 0 }
    }

    /// The `.fencefs` directory that contains this file.
    pub(crate) fn parent_directory(self) -> Self {
        VirtualIno::directory(self.scope)
    }

    pub(crate) fn from_number(number: u64) -> Self {
        let mut files = VIRTUAL_FILES_BY_NAME.into_iter().map(|(_, what)| what).chain([VirtualFile::Socket]);
        let what = files.find(|what| *what as u64 == number & 0xf).unwrap_or(VirtualFile::Directory);
        let twin = (number >> 40 & 0xff) << 4 | number >> 4 & 0xf;
        VirtualIno { what, scope: (number >> 8) as u32, twin: twin as u16 }
    }

    /// The inode number that programs see. It is the same for all the inodes that a control file has for its writers.
    pub(crate) fn user_visible_inode_number(self) -> u64 {
        VIRTUAL_FILE_INODE_BIT | u64::from(self.scope) << 8 | self.what as u64
    }

    /// The inode number for the kernel. It includes `twin`, which tells apart the several inodes of one control file.
    fn unique_kernel_inode_number(self) -> u64 {
        let twin = u64::from(self.twin);
        self.user_visible_inode_number() | twin >> 4 << 40 | (twin & 0xf) << 4
    }

    pub(crate) fn is_control(self) -> bool {
        self.what == VirtualFile::Control
    }

    /// Whether the file reads or changes the ledger of removals.
    pub(crate) fn needs_ledger(self) -> bool {
        matches!(self.what, VirtualFile::Control | VirtualFile::Requests | VirtualFile::Fleet)
    }

    pub(crate) fn is_by_key_directory(self) -> bool {
        self.what == VirtualFile::ByKey
    }
}

impl InodeNumberMap {
    pub(crate) fn classify_number(&self, ino: INodeNo) -> NodeOrVirtualInode {
        match self.untagged_virtual_file_number(ino) {
            Some(number) => NodeOrVirtualInode::Virtual(VirtualIno::from_number(number)),
            None => NodeOrVirtualInode::Node(self.node_or_invalid_id(ino)),
        }
    }

    pub(crate) fn virtual_ino(&self, v: VirtualIno) -> INodeNo {
        INodeNo(self.daemon_sequence_number().tag_inode_or_handle_number(v.user_visible_inode_number()))
    }

    /// The number by which the kernel knows a virtual inode.
    pub(crate) fn kernel_ino_of_virtual_file(&self, v: VirtualIno) -> INodeNo {
        INodeNo(self.daemon_sequence_number().tag_inode_or_handle_number(v.unique_kernel_inode_number()))
    }

    /// The value of [`VirtualIno::scope`] for a directory's `.fencefs`: its index slot, or 0 for the root of the mount.
    pub(crate) fn tenant_slot_of_directory(&self, dir: NodeId) -> u32 {
        if dir == self.mount_root_node() { 0 } else { dir.slot() }
    }

    /// Whether `name` is `.fencefs`, and `parent` is the root or a tenant's directory, where that name is reserved.
    pub(crate) fn is_reserved_name(&self, parent: NodeId, name: &[u8]) -> bool {
        name == RESERVED && (parent == self.mount_root_node() || self.store.node(parent).is_tenant_dir)
    }

    /// Fails with EPERM if `name` is the reserved `.fencefs`.
    pub(crate) fn refuse_reserved_name(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        if self.is_reserved_name(parent, name) {
            Err(Error::new(Kind::NotPermitted, "the name .fencefs is reserved here"))
        } else {
            Ok(())
        }
    }
}
