//! Serves CREATE, which stages the value of a new key, or opens a value that the name already has.

use std::sync::Arc;

use fuser::ReplyCreate;

use super::FileOpener;
use super::handles::{OpenReply, Opening};
use super::overwrite::OpenValue;
use crate::error::{Error, Kind, Result};
use crate::fuse::NO_CACHE;
use crate::fuse::access::entry::{NamedEntry, RequestName};
use crate::fuse::access::permissions::NewMode;
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::longest_ttl;
use crate::fuse::locked_dirs::LockedRequest;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::{PendingWrite, Writes};
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::scheduler::schedule::send;
use crate::fuse::writes::rules::{self, Verdict};
use crate::fuse::writes::state::{Event, InodeUse};
use crate::fuse::writes::{EntryName, Flags};
use crate::key::RecordKind;
use crate::os::kernel::Feature;
use crate::store::{NodeId, Staged};

impl FileOpener {
    /// Serves a CREATE, which the kernel sends for a name that it believes to be free.
    pub(crate) fn create(
        self: &Arc<Self>,
        locked: LockedRequest,
        name: RequestName,
        mode: NewMode,
        flags: Flags,
        reply: ReplyCreate,
    ) {
        let who = locked.who;
        let plan = self.scheduler.plan_locked(locked);
        let run = move |opener: &Arc<Self>, reply: &_| {
            opener.create_in(Opening { who, flags, reply }, &opener.access.named(who, &name)?, mode)
        };
        self.scheduler.schedule_locked(self, locked, None, plan, OpenReply::Create(reply), run, send);
    }

    /// One attempt at a CREATE. It never asks for a fresh lookup, since the kernel holds the directory's lock, which an
    /// invalidation may need. If the name has come to mean another node, the error makes the scheduler repeat the attempt.
    pub(super) fn create_in(
        self: &Arc<Self>,
        op: Opening,
        named: &NamedEntry,
        mode: NewMode,
    ) -> Result<OpenedFile> {
        let child = || self.records.child(named.at.dir, &named.at.name);
        let found = child();
        match self.try_create(op, named, mode) {
            Ok(opened) => {
                self.cache.note_made(named.at.dir, &named.at.name);
                let id = opened.node();
                self.truncate_for_reader(op, opened.claim()).inspect_err(|_| self.lookups.release_node(id, 1))
            }
            Err(e)
                if e.needs_lookup()
                    || matches!(e.kind(), Kind::NotFound | Kind::Stale) && child() != found =>
            {
                Err(Error::raced())
            }
            Err(e) => Err(e),
        }
    }

    /// Tries the five ways in which a CREATE can succeed, in order, with the name locked throughout.
    fn try_create(&self, op: Opening, named: &NamedEntry, mode: NewMode) -> Result<OpenedFile> {
        let at = &named.at;
        let names = [at];
        let _name = self.writes.lock(&names, None);
        self.namespace.give_way(at.dir, &at.name)?;
        let written = self.check_staged_writes(op, at)?;
        let verdicts = create_verdicts(op, &written);

        // 1. Join a staged value.
        if let Some(open) = self.inode_to_join(op, &written, &verdicts) {
            return self.lookups.with_lookup(open.node, || self.join_staged(op, &open));
        }
        // 2. Open the published value. This follows the join, since a staged value may have been published just now.
        if let Some(id) = self.records.child(at.dir, &at.name) {
            return self.open_published(op, id);
        }
        // 3. Stage a separate value on the inode of another writer's empty file, which may be a lock file.
        if let Some(made) = self.inode_to_share(&verdicts) {
            return self.lookups.with_lookup(made.node, || self.stage_on_inode(op, &made));
        }

        let is_temporary = self.publisher.defers_temp_files()
            && written.is_empty()
            && !named.by_key
            && rules::is_temporary(&at.name, op.flags);
        let staged = match written.first() {
            Some(first) => self.stage_replacement(
                op.who,
                &OpenValue::from_file(first.node, first.file.ignoring_data())?,
                at,
            )?,
            None => self.stage_new_key(op.who, at, mode, is_temporary)?,
        };
        self.tree.note_create(at.dir);
        // 4. Publish the new value empty, if nothing can be written through this open.
        if !op.flags.writes() {
            return self.publish_empty(op, named, staged);
        }
        // 5. Open the new value for writing, on a new inode.
        self.open_to_write(op, named, staged, is_temporary)
    }

    /// Returns the staged writes under the name, which include overwrites of an evicted key. Fails if O_EXCL finds the name
    /// taken, or if the caller may not open the staged file.
    fn check_staged_writes(&self, op: Opening, at: &EntryName) -> Result<Vec<Arc<PendingWrite>>> {
        let Opening { who, flags, .. } = op;
        let mut written = self.writes.at(at.dir, &*at.name);
        if flags.has(libc::O_EXCL) {
            written.retain(|writing| {
                let seen = writing.visibility(who);
                writing.state(|write| rules::refuses_exclusive(write, seen))
            });
            self.view.refuse_if_exists(&written, at)?;
        }
        // The kernel knows of no such file, and has checked no permission.
        if let Some(first) = written.first() {
            self.access.may_use(who, first.node, first.file.ignoring_data(), flags)?;
        }
        Ok(written)
    }

    /// The open inode of a staged value that the CREATE joins: a new key's value, or else the caller's own overwrite.
    fn inode_to_join(
        &self,
        op: Opening,
        written: &[Arc<PendingWrite>],
        verdicts: &[(NodeId, Verdict)],
    ) -> Option<Arc<OpenInode>> {
        // An overwrite on a shared inode is not open as its own node, and is joined through that inode.
        let own = Writes::joinable(op.who, op.flags, written).map(|writing| writing.node);
        first_with_verdict(verdicts, Verdict::Join).or(own).and_then(|id| self.opens.node(id))
    }

    fn inode_to_share(&self, verdicts: &[(NodeId, Verdict)]) -> Option<Arc<OpenInode>> {
        first_with_verdict(verdicts, Verdict::StageOnInode).and_then(|id| self.opens.node(id))
    }

    /// Opens a key that the kernel did not know of, so the permissions are checked here.
    fn open_published(&self, op: Opening, id: NodeId) -> Result<OpenedFile> {
        self.value_of_node(id)?
            .map_or(Ok(()), |value| self.access.may_use(op.who, id, &value.file, op.flags))?;
        self.open_entry(op, id)
    }

    fn stage_new_key(
        &self,
        who: Caller,
        at: &EntryName,
        mode: NewMode,
        is_temporary: bool,
    ) -> Result<Staged> {
        let mut staged = self.access.new_owner(who, at.dir, mode)?.stage(|owner| match is_temporary {
            true => self.writer.stage_temporary(at.dir, &at.name, owner),
            false => self.writer.stage(at.dir, &at.name, RecordKind::File, owner),
        })?;
        self.opens.check_descriptor_limit(who, staged.file())?;
        staged.opener = self.opens.processes.opener(who);
        // Another process may publish the key first. This value then counts as an overwrite of that file.
        staged.overwrites = Some(0);
        staged.inherit_at_publication();
        Ok(staged)
    }

    fn publish_empty(&self, op: Opening, named: &NamedEntry, mut staged: Staged) -> Result<OpenedFile> {
        self.writer.publish(&mut staged, false)?;
        self.cache.listing_changed(named.at.dir);
        self.forget_negative_entry(named);
        self.open_entry(Opening { flags: op.flags.without_truncation(), ..op }, staged.node())
    }

    fn open_to_write(
        &self,
        op: Opening,
        named: &NamedEntry,
        staged: Staged,
        is_temporary: bool,
    ) -> Result<OpenedFile> {
        let at = &named.at;
        let writing = self.begin_write(op, staged, at.clone(), InodeUse::Created { by_key: named.by_key });
        let mut opened = self.open_new(op, &writing)?;
        if is_temporary {
            writing.step(Event::Temporary);
            // The rename moves the cached entry to the key along with its timeout, which must not outlast a time to live.
            opened.ttl = if self.tree.has_expiry() { NO_CACHE } else { longest_ttl(Feature::Invalidation) };
        }
        self.writes.list(writing.node);
        self.publisher.note_put_created(at, op.flags);
        Ok(opened)
    }

    /// Opens a published value for a CREATE, whose answer also counts as a lookup of the inode that it names.
    fn open_entry(&self, op: Opening, id: NodeId) -> Result<OpenedFile> {
        let opened = self.lookups.with_lookup(id, || self.open_node(op, id))?;
        if opened.node() != id {
            self.lookups.release_node(id, 1);
        }
        Ok(opened)
    }

    /// After a create through `by-key`, invalidates the negative entry that the kernel may have cached for the key's path.
    fn forget_negative_entry(&self, named: &NamedEntry) {
        if named.by_key {
            self.cache.forget_name(named.at.dir, named.at.name.clone());
        }
    }
}

/// What the CREATE may do with each write that is creating the key. Another thread's separate put is left out.
fn create_verdicts(op: Opening, written: &[Arc<PendingWrite>]) -> Vec<(NodeId, Verdict)> {
    let Opening { who, flags, .. } = op;
    let created =
        written.iter().filter(|w| w.is_created() && !w.apply_rule(rules::is_second_put, who, flags));
    created.map(|w| (w.node, rules::create(flags, w.relation(who), w.is_empty()))).collect()
}

fn first_with_verdict(verdicts: &[(NodeId, Verdict)], wanted: Verdict) -> Option<NodeId> {
    verdicts.iter().find(|(_, verdict)| *verdict == wanted).map(|(node, _)| *node)
}
