//! Serves CREATE, which stages the value of a new key, or opens a value that the name already has.

use std::sync::Arc;

use fuser::ReplyCreate;

use super::FileOpener;
use super::handles::{OpenReply, Opening};
use super::overwrite::Value;
use crate::error::{Error, Kind, Result};
use crate::fuse::NO_CACHE;
use crate::fuse::access::entry::{NamedEntry, RequestName};
use crate::fuse::access::permissions::NewMode;
use crate::fuse::kernel_cache::longest_ttl;
use crate::fuse::locked_dirs::Locked;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::Writes;
use crate::fuse::scheduler::schedule::send;
use crate::fuse::writes::Flags;
use crate::fuse::writes::rules::{self, Verdict};
use crate::fuse::writes::state::{Event, InodeUse};
use crate::key::RecordKind;
use crate::os::kernel::Feature;
use crate::store::NodeId;

impl FileOpener {
    /// Serves a CREATE, which the kernel sends for a name that it believes to be free.
    pub(crate) fn create(
        self: &Arc<Self>,
        locked: Locked,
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

    fn try_create(&self, op: Opening, named: &NamedEntry, mode: NewMode) -> Result<OpenedFile> {
        let Opening { who, flags, .. } = op;
        let at = &named.at;
        let names = [&named.at];
        let _name = self.writes.lock(&names, None);
        self.namespace.give_way(at.dir, &at.name)?;
        // Also what replaces a key that was evicted.
        let mut written = self.writes.at(at.dir, &*at.name);
        if flags.has(libc::O_EXCL) {
            written.retain(|writing| {
                let seen = writing.visibility(who);
                writing.state(|write| rules::refuses_exclusive(write, seen))
            });
            self.view.refuse_beside(&written, at)?;
        }
        // The kernel knows of no such file, and has checked no permission.
        written.first().map_or(Ok(()), |first| {
            self.access.may_use(who, first.node, first.file.ignoring_data(), flags)
        })?;
        let created =
            written.iter().filter(|w| w.is_created() && !w.decide(rules::is_second_put, who, flags));
        let verdicts: Vec<_> =
            created.map(|w| (w.node, rules::create(flags, w.relation(who), w.is_empty()))).collect();
        let with = |wanted| verdicts.iter().find(|(_, verdict)| *verdict == wanted).map(|(node, _)| *node);
        // An overwrite on a shared inode is not open as its own node, and is joined through that inode.
        let own = Writes::joinable(who, flags, &written).map(|writing| writing.node);
        if let Some(open) = with(Verdict::Join).or(own).and_then(|id| self.opens.node(id)) {
            return self.lookups.with_lookup(open.node, || self.join_staged(op, &open));
        }
        // Only now: what could not be joined may have been published this very moment.
        if let Some(id) = self.records.child(at.dir, &at.name) {
            self.value(id)?.map_or(Ok(()), |value| self.access.may_use(who, id, &value.file, flags))?;
            return self.open_entry(op, id);
        }
        if let Some(made) = with(Verdict::StageOnInode).and_then(|id| self.opens.node(id)) {
            return self.lookups.with_lookup(made.node, || self.stage_on_inode(op, &made));
        }
        let is_temporary = self.publisher.defers_temp_files()
            && written.is_empty()
            && !named.by_key
            && rules::is_temporary(&at.name, flags);
        let mut staged = match written.first() {
            Some(first) => {
                self.stage_replacement(who, &Value::of(first.node, first.file.ignoring_data())?, at)?
            }
            None => {
                let mut staged =
                    self.access.new_owner(who, at.dir, mode)?.stage(|owner| match is_temporary {
                        true => self.writer.stage_temporary(at.dir, &at.name, owner),
                        false => self.writer.stage(at.dir, &at.name, RecordKind::File, owner),
                    })?;
                self.opens.spare_descriptors(who, staged.file())?;
                staged.opener = self.opens.processes.opener(who);
                // Another process may create it too, and be faster.
                staged.overwrites = Some(0);
                staged.inherit_at_publication();
                staged
            }
        };
        self.tree.note_create(at.dir);
        if !flags.writes() {
            // Nothing can be written through it: the value is empty, and whole.
            self.writer.publish(&mut staged, false)?;
            self.cache.listing_changed(at.dir);
            self.entry_appeared(named);
            return self.open_entry(Opening { flags: flags.without_truncation(), ..op }, staged.node());
        }
        let writing = self.begin_write(op, staged, at.clone(), InodeUse::Created { by_key: named.by_key });
        let mut opened = self.open_new(op, &writing)?;
        if is_temporary {
            writing.step(Event::Temporary);
            // The entry moves to the key with its timeout, which must not outlast a time to live.
            opened.ttl = if self.tree.has_expiry() { NO_CACHE } else { longest_ttl(Feature::Invalidation) };
        }
        self.writes.list(writing.node);
        self.publisher.note_put_created(at, flags);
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
    fn entry_appeared(&self, named: &NamedEntry) {
        if named.by_key {
            self.cache.forget_name(named.at.dir, named.at.name.clone());
        }
    }
}
