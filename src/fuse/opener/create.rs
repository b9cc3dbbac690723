//! Serves CREATE, which stages the value of a new key, or opens a value that the name already has.

use std::sync::Arc;

use fuser::ReplyCreate;

use super::FileOpener;
use super::handles::{OpenReply, OpenRequest};
use super::overwrite::OpenValue;
use crate::error::{Error, Kind, Result};
use crate::fuse::ZERO_TTL;
use crate::fuse::access::entry::{ParentInodeAndName, ResolvedEntryName};
use crate::fuse::access::permissions::ModeAndUmask;
use crate::fuse::caller::{Caller, DirectoryLockingRequest};
use crate::fuse::kernel_cache::ttl_if_kernel_can_invalidate;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::{PendingWrite, PendingWriteTable};
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::scheduler::schedule::reply_with_result;
use crate::fuse::writes::rules::{self, StagedOpenVerdict};
use crate::fuse::writes::state::{WriteEvent, WriteState, WrittenInode};
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::key::RecordKind;
use crate::os::kernel::FuseKernelFeature;
use crate::store::Writer;
use crate::store::{NodeId, Staged};

impl FileOpener {
    /// Serves a CREATE, which the kernel sends for a name that it believes to be free.
    pub(crate) fn create(
        self: &Arc<Self>,
        locked: DirectoryLockingRequest,
        name: ParentInodeAndName,
        mode: ModeAndUmask,
        flags: OpenFileFlags,
        reply: ReplyCreate,
    ) {
        let who = locked.who;
        let mut plan = self.scheduler.plan_under_dir_lock(locked);
        plan.after = self.publisher.backlog_of(who.tid);
        let run = move |opener: &Arc<Self>, reply: &_| {
            opener.attempt_create(
                OpenRequest { who, flags, reply },
                &opener.access.resolve_name_to_change(who, &name)?,
                mode,
            )
        };
        self.retrier.schedule_request_that_locks_dirs(
            self,
            locked,
            None,
            plan,
            OpenReply::Create(reply),
            run,
            reply_with_result,
        );
    }

    /// One attempt at a CREATE. It never asks for a fresh lookup, since the kernel holds the directory's lock, which an
    /// invalidation may need. If the name has come to mean another node, the error makes the scheduler repeat the attempt.
    pub(super) fn attempt_create(
        self: &Arc<Self>,
        op: OpenRequest,
        named: &ResolvedEntryName,
        mode: ModeAndUmask,
    ) -> Result<OpenedFile> {
        let child = || self.store.child(named.at.dir, &named.at.name);
        let found = child();
        match self.create_or_open_with_name_locked(op, named, mode) {
            Ok(opened) => {
                self.shared.cache.uncount_negative_entry(named.at.dir, &named.at.name);
                let id = opened.node();
                self.truncate_for_read_only_open(op, opened.mark_overwrite_known_to_kernel())
                    .inspect_err(|_| self.lookups.lower_count_and_clean_up(id, 1))
            }
            Err(e)
                if e.needs_fresh_lookup()
                    || matches!(e.kind(), Kind::NotFound | Kind::Stale) && child() != found =>
            {
                Err(Error::retryable_after_lost_race())
            }
            Err(e) => Err(e),
        }
    }

    /// Tries the five ways in which a CREATE can succeed, in order, with the name locked throughout.
    fn create_or_open_with_name_locked(
        &self,
        op: OpenRequest,
        named: &ResolvedEntryName,
        mode: ModeAndUmask,
    ) -> Result<OpenedFile> {
        let at = &named.at;
        let names = [at];
        let _name = self.shared.writes.lock_names(&names, None);
        self.store.namespace.delete_entry_if_expired(at.dir, &at.name)?;
        let written = self.staged_writes_if_create_allowed(op, at)?;
        let verdicts = self.create_verdict_per_write(op, &written)?;

        // 1. Join a staged value.
        if let Some(open) = self.inode_of_staged_value_to_join(op, &written, &verdicts) {
            return self.lookups.with_raised_count(open.node, || self.add_handle_to_staged_inode(op, &open));
        }
        // 2. Open the published value. This follows the join, since a staged value may have been published just now.
        let made = self.open_inode_to_reuse_for_new_value(&verdicts);
        let held = made.as_ref().and_then(|made| made.writing.as_ref());
        if let Some(id) = self.store.child(at.dir, &at.name)
            && !held.is_some_and(|held| held.state(WriteState::hides_old_value))
        {
            return self.open_published(op, id);
        }
        // 3. If another writer has a short file (perhaps a lock file) at this name, stage a new value on its inode.
        if let Some(made) = made {
            return self
                .lookups
                .with_raised_count(made.node, || self.stage_on_other_writers_inode(op, &made));
        }

        let is_plain = self.store.node(at.dir).is_plain;
        let is_temporary = self.publisher.defers_temp_files()
            && !is_plain
            && written.is_empty()
            && !named.by_key
            && rules::looks_like_temporary_file(&at.name, op.flags);
        let staged = match written.first() {
            Some(first) => self.stage_replacement(
                op.who,
                &OpenValue::from_file(first.node, first.file.file_without_waiting())?,
                at,
            )?,
            None => self.stage_new_key(op.who, at, mode, is_temporary)?,
        };
        self.store.tree.update_dir_times_for_create(at.dir);
        // 4. Publish the new value empty, if nothing can be written through this open.
        if !op.flags.writes() {
            return self.publish_empty_value_and_open(op, named, staged);
        }
        // 5. Open the new value for writing, on a new inode.
        if is_plain {
            return self.publish_and_open_for_writing(op, named, staged);
        }
        self.open_newly_staged_key(op, named, staged, is_temporary)
    }

    /// Returns the staged writes under the name, which include overwrites of an evicted key. Fails if O_EXCL finds the name
    /// taken, or if the caller may not open the staged file.
    fn staged_writes_if_create_allowed(
        &self,
        op: OpenRequest,
        at: &EntryName,
    ) -> Result<Vec<Arc<PendingWrite>>> {
        let OpenRequest { who, flags, .. } = op;
        let mut written = self.shared.writes.staged_under_name(at.dir, &*at.name);
        if flags.has(libc::O_EXCL) {
            written.retain(|writing| {
                let seen = writing.visibility(who);
                writing.state(|write| rules::fails_exclusive_create(write, seen))
            });
            self.view.require_name_free_given_writes(&written, at)?;
        }
        // The kernel takes this for a new file, so it has not checked the caller's permission on the existing staged file.
        if let Some(first) = written.first() {
            self.access.check_open_permission(who, first.node, first.file.file_without_waiting(), flags)?;
        }
        Ok(written)
    }

    /// The open inode of a staged value that the CREATE joins: a new key's value, or else the caller's own overwrite.
    fn inode_of_staged_value_to_join(
        &self,
        op: OpenRequest,
        written: &[Arc<PendingWrite>],
        verdicts: &[(NodeId, StagedOpenVerdict)],
    ) -> Option<Arc<OpenInode>> {
        // An overwrite that uses the old value's inode has no entry in the table of open inodes, so it gives `None` below.
        let own =
            PendingWriteTable::pick_overwrite_to_join(op.who, op.flags, written).map(|writing| writing.node);
        first_with_verdict(verdicts, StagedOpenVerdict::Join)
            .or(own)
            .and_then(|id| self.shared.opens.open_inode_of(id))
    }

    fn open_inode_to_reuse_for_new_value(
        &self,
        verdicts: &[(NodeId, StagedOpenVerdict)],
    ) -> Option<Arc<OpenInode>> {
        first_with_verdict(verdicts, StagedOpenVerdict::StageOnInode)
            .and_then(|id| self.shared.opens.open_inode_of(id))
    }

    /// Opens a key that the kernel did not know of, so the permissions are checked here.
    fn open_published(&self, op: OpenRequest, id: NodeId) -> Result<OpenedFile> {
        self.value_of_node(id)?
            .map_or(Ok(()), |value| self.access.check_open_permission(op.who, id, &value.file, op.flags))?;
        self.open_published_and_count_lookup(op, id)
    }

    fn stage_new_key(
        &self,
        who: Caller,
        at: &EntryName,
        mode: ModeAndUmask,
        is_temporary: bool,
    ) -> Result<Staged> {
        let mut staged =
            self.access.permissions_for_new_node(who, at.dir, mode)?.stage_value_with_acl(|owner| {
                match is_temporary {
                    true => self.store.writer.stage_temporary(at.dir, &at.name, owner),
                    false => self.store.writer.stage(at.dir, &at.name, RecordKind::File, owner),
                }
            })?;
        self.shared.opens.check_descriptor_limit(who, staged.file())?;
        staged.opener = self.shared.opens.processes.opener_for_eviction_order(who);
        // Another process may publish the key first. This value then counts as an overwrite of that file.
        staged.overwrites = Some(0);
        staged.inherit_at_publication();
        Ok(staged)
    }

    fn publish_empty_value_and_open(
        &self,
        op: OpenRequest,
        named: &ResolvedEntryName,
        mut staged: Staged,
    ) -> Result<OpenedFile> {
        self.store.writer.publish(&mut staged, Writer::Closed)?;
        self.shared.cache.invalidate_listing(named.at.dir);
        self.invalidate_path_if_by_key(named);
        self.open_published_and_count_lookup(
            OpenRequest { flags: op.flags.without_truncation(), ..op },
            staged.node(),
        )
    }

    /// Creates a file of a plain tenant. Its writer edits it in place from the start, as after the sync of a new key.
    fn publish_and_open_for_writing(
        &self,
        op: OpenRequest,
        named: &ResolvedEntryName,
        mut staged: Staged,
    ) -> Result<OpenedFile> {
        let end_edit = |staged: &Staged| {
            if let Err(e) = self.store.writer.end_edit_of_published(staged) {
                log::warn!("cannot update the record of a file whose creation has failed: {e}");
            }
        };
        self.store.writer.publish(&mut staged, Writer::StillOpen).inspect_err(|_| end_edit(&staged))?;
        self.shared.cache.invalidate_listing(named.at.dir);
        self.invalidate_path_if_by_key(named);
        let writing =
            self.begin_write(op, staged, named.at.clone(), WrittenInode::Created { by_key: named.by_key });
        writing.apply_event(WriteEvent::Committed);
        self.open_staged_on_new_inode(op, &writing).inspect_err(|_| end_edit(&writing.staged.lock()))
    }

    fn open_newly_staged_key(
        &self,
        op: OpenRequest,
        named: &ResolvedEntryName,
        staged: Staged,
        is_temporary: bool,
    ) -> Result<OpenedFile> {
        let at = &named.at;
        let writing =
            self.begin_write(op, staged, at.clone(), WrittenInode::Created { by_key: named.by_key });
        if is_temporary {
            writing.apply_event(WriteEvent::Temporary);
        }
        let mut opened = self.open_staged_on_new_inode(op, &writing)?;
        if is_temporary {
            // The file's later rename keeps the entry's cache timeout, which must not outlast the key's time to live.
            opened.ttl = if self.store.tree.may_any_key_expire() {
                ZERO_TTL
            } else {
                ttl_if_kernel_can_invalidate(FuseKernelFeature::Invalidation)
            };
        }
        self.list_under_name(op.who, &writing);
        self.publisher.note_temp_file_created(at, op.flags);
        Ok(opened)
    }

    /// Opens a published value for a CREATE, whose answer also counts as a lookup of the inode that it names.
    fn open_published_and_count_lookup(&self, op: OpenRequest, id: NodeId) -> Result<OpenedFile> {
        let opened = self.lookups.with_raised_count(id, || self.open_node(op, id))?;
        if opened.node() != id {
            self.lookups.lower_count_and_clean_up(id, 1);
        }
        Ok(opened)
    }

    /// After a create through `by-key`, invalidates the negative entry that the kernel may have cached for the key's path.
    fn invalidate_path_if_by_key(&self, named: &ResolvedEntryName) {
        if named.by_key {
            self.shared.cache.queue_entry_invalidation(named.at.dir, named.at.name.clone());
        }
    }

    /// Decides how a CREATE treats each unpublished write that stands for the key: it is new, or has outdated the old value.
    fn create_verdict_per_write(
        &self,
        op: OpenRequest,
        written: &[Arc<PendingWrite>],
    ) -> Result<Vec<(NodeId, StagedOpenVerdict)>> {
        let verdict = |writing: &Arc<PendingWrite>| {
            let who = writing.callers_relation_to_openers(op.who);
            let decide = |may_lock| {
                writing.state(|write| rules::decide_concurrent_create(write, op.flags, who, may_lock))
            };
            let verdict = match decide(writing.is_no_longer_than(rules::most_bytes_on_shared_inode(op.flags)))
            {
                StagedOpenVerdict::StageApart => decide(self.shared.cache.is_locked(writing.node)?),
                verdict => verdict,
            };
            Ok((writing.node, verdict))
        };
        written
            .iter()
            .filter(|w| w.is_for_new_key() || w.state(WriteState::hides_old_value))
            .map(verdict)
            .collect()
    }
}

fn first_with_verdict(verdicts: &[(NodeId, StagedOpenVerdict)], wanted: StagedOpenVerdict) -> Option<NodeId> {
    verdicts.iter().find(|(_, verdict)| *verdict == wanted).map(|(node, _)| *node)
}
