//! TMPFILE: a staged value without a name, which only a link publishes (`namespace/link.rs`).
//!
//! # Unnamed files (docs/reference/writing.md)
//!
//! If the link of an [unnamed file](../semantics.md#unnamed-files) fails with an error of a close, such as ENOSPC or
//! ESTALE, the value is lost.
//! These errors leave the file as it is:
//!
//! - EEXIST: The key exists, or somebody is writing it.
//! - EXDEV: The new name is in another tenant.
//! - EPERM or EXDEV: The new name is in `by-key`, the file has been linked before, or only descriptors with O_PATH remain.
//!
//! After the link, writes edit the published value in place, and the close reports no error, so check them with fsync.
//! O_TMPFILE fails with EOPNOTSUPP in the root of the mount and in `.fencefs`.

use std::sync::Arc;
use std::time::Duration;

use fuser::{INodeNo, ReplyCreate};

use super::FileOpener;
use super::handles::{OpenReply, OpenRequest};
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::permissions::ModeAndUmask;
use crate::fuse::caller::DirectoryLockingRequest;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::reply::Answer;
use crate::fuse::scheduler::schedule::reply_with_result;
use crate::fuse::writes::state::{TmpfileOrigin, WriteEvent, WrittenInode};
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::store::ROOT;

/// How long the kernel may cache a new file's attributes: long enough for the permission check that ends its open.
const TMPFILE_ATTR_TTL: Duration = Duration::from_millis(50);

impl FileOpener {
    /// Serves TMPFILE, for which the kernel does not lock the directory.
    pub(crate) fn tmpfile(
        self: &Arc<Self>,
        locked: DirectoryLockingRequest,
        mode: ModeAndUmask,
        flags: OpenFileFlags,
        reply: ReplyCreate,
    ) {
        let who = locked.who;
        let [dir, _] = locked.dirs;
        let reply = OpenReply::Create(reply);
        if !matches!(self.shared.inodes.classify_number(dir), NodeOrVirtualInode::Node(id) if id != ROOT) {
            // On EOPNOTSUPP programs fall back to a named file, which `by-key` accepts.
            return reply.answer(Err(Error::new(Kind::Unsupported, "this directory holds no unnamed files")));
        }
        let run = move |opener: &Arc<Self>, reply: &_| {
            opener.create_unnamed(OpenRequest { who, flags, reply }, dir, mode)
        };
        self.scheduler.schedule(
            self,
            self.scheduler.plan_under_dir_lock(locked),
            reply,
            run,
            reply_with_result,
        );
    }

    fn create_unnamed(&self, op: OpenRequest, dir: INodeNo, mode: ModeAndUmask) -> Result<OpenedFile> {
        let dir = self.shared.inodes.node(dir)?;
        let staged = self
            .access
            .permissions_for_new_node(op.who, dir, mode)?
            .stage_value_with_acl(|owner| self.store.writer.stage_unnamed(dir, owner))?;
        self.shared.opens.check_descriptor_limit(op.who, staged.file())?;
        let writing = self.begin_write(
            op,
            staged,
            EntryName::tmpfile_placeholder(),
            WrittenInode::Created { by_key: false },
        );
        writing.apply_event(WriteEvent::Unnamed(TmpfileOrigin { dir, uid: op.who.uid }));
        let mut opened = self.open_staged_on_new_inode(op, &writing)?;
        opened.ttl = TMPFILE_ATTR_TTL;
        Ok(opened)
    }
}
