//! Serves LOOKUP, GETATTR, READLINK and ACCESS.

use std::sync::Arc;
use std::time::Duration;

use fuser::{AccessFlags, FileAttr, FileHandle, FileType, INodeNo, ReplyAttr, ReplyEntry};

use super::NameResolver;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::kernel_cache::ttl_if_kernel_can_invalidate;
use crate::fuse::open_files::pending_write::{PendingWrite, PendingWriteTable};
use crate::fuse::reply::{Answer, AttrWithTtl, negative_entry_attr};
use crate::fuse::retry::table::ValueKeptOpenForRetry;
use crate::fuse::scheduler::schedule::{SchedulingPlan, reply_with_result};
use crate::fuse::writes::rules::StagedFileVisibility;
use crate::fuse::writes::state::WriteState;
use crate::fuse::writes::ticket::RetriedCallKind;
use crate::fuse::writes::{EntryName, OpenFileFlags};
use crate::fuse::{CACHE_TTL, NodeOrVirtualInode, ZERO_TTL};
use crate::key::RecordKind;
use crate::os::access::SEARCH;
use crate::os::kernel::FuseKernelFeature;
use crate::store::{NOWHERE, NodeId};

impl NameResolver {
    pub(crate) fn lookup(self: &Arc<Self>, who: Caller, request: ParentInodeAndName, reply: ReplyEntry) {
        self.retrier.run_lookup_or_getattr_when_unblocked(
            self,
            who.tid,
            Some(request.parent),
            move |resolver| resolver.dispatch_lookup(who, request, reply),
        );
    }

    fn dispatch_lookup(self: &Arc<Self>, who: Caller, request: ParentInodeAndName, reply: ReplyEntry) {
        let ParentInodeAndName { parent, name } = request;
        match self.shared.inodes.classify_number(parent) {
            NodeOrVirtualInode::Node(dir) if self.shared.inodes.is_reserved_name(dir, &name) => {
                let attr = self
                    .virtual_files
                    .virtual_attr(VirtualIno::directory(self.shared.inodes.tenant_slot_of_directory(dir)));
                reply.answer(Ok(AttrWithTtl::uncached(attr)));
            }
            NodeOrVirtualInode::Node(dir) => {
                self.lookup_store_entry(who, EntryName { dir, name }, CACHE_TTL, reply)
            }
            NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory() => {
                self.shared.cache.count_cached_by_key_name(parent, &name);
                match self.access.resolve_by_key_name(who, v, &name, SEARCH) {
                    Ok(at) => self.lookup_store_entry(who, at, ZERO_TTL, reply),
                    Err(e) => reply.answer(Err(e)),
                }
            }
            NodeOrVirtualInode::Virtual(v) => {
                if let Some(socket) = self.lender.look_up_socket(&name) {
                    return reply.answer(Ok(AttrWithTtl::uncached(socket)));
                }
                match self.revoker.lookup_temporary_inode_alias(&name) {
                    Some(Ok((attr, generation))) => reply.entry(&ZERO_TTL, &attr, generation),
                    Some(Err(e)) => reply.answer(Err(e)),
                    None => reply
                        .answer(self.virtual_files.lookup_virtual(who, v, &name).map(AttrWithTtl::uncached)),
                }
            }
        }
    }

    /// Answers the LOOKUP of a name. The kernel may cache the answer for at most `ttl`.
    fn lookup_store_entry(self: &Arc<Self>, who: Caller, at: EntryName, ttl: Duration, reply: ReplyEntry) {
        let mut unseen = self.shared.writes.writes_creating_new_key(at.dir, &*at.name);
        unseen.retain(|writing| who.tid != 0 && writing.visibility(who) == StagedFileVisibility::Hidden);
        let look = move |resolver: &Arc<Self>| {
            let plan = SchedulingPlan {
                after: resolver.scheduler.closing_writes_at_name(who, at.dir, Some(&at.name)),
                ..SchedulingPlan::READ
            };
            let run = move |resolver: &Arc<Self>, _: &_| {
                let found = resolver.resolve_for_estale_retry(who, at.dir, &at.name)?;
                if found.is_negative_entry() {
                    resolver.shared.cache.count_negative_entry(at.dir, &at.name);
                }
                let may_cache = !found.is_negative_entry()
                    || resolver.store.hits.note_miss_and_decide_negative_cache(who.tid, at.dir, &at.name);
                Ok(found.with_ttl_capped(if may_cache { ttl } else { ZERO_TTL }))
            };
            resolver.scheduler.schedule(resolver, plan, reply, run, reply_with_result);
        };
        if unseen.is_empty() {
            return look(self);
        }
        // A new file is hidden from this caller. Ask /proc whether it was started to read that file, or is unlinking it.
        let resolver = Arc::clone(self);
        self.shared.workers.run_job_blocked_on_another_request(move || {
            for writing in unseen {
                writing.admit_reader_named_in_command_line(who);
                writing.note_if_caller_unlinks_presized_file(who);
            }
            look(&resolver);
        });
    }

    /// The entry that this caller sees under a name. If there is one, its node's lookup count is raised.
    pub(super) fn resolve(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<AttrWithTtl> {
        self.shared.inodes.resolve_inherited_directory_name(dir, name);
        let written = self.shared.writes.staged_under_name(dir, name);
        let has_own_inode = |write: &WriteState| write.hides_old_value() && !write.uses_old_values_inode();
        let visible = written.iter().rfind(|writing| {
            (writing.is_for_new_key() || writing.state(has_own_inode))
                && writing.visibility(who) != StagedFileVisibility::Hidden
        });
        match visible.map(|writing| self.view.count_lookup_and_get_staged_attr(writing)) {
            Some(Err(e)) if !e.is_of_disk() && e.kind() != Kind::WouldWait => {}
            Some(found) => return found,
            None => {}
        }
        // While a file is being written under the name, its close may change the entry, so the kernel must not cache it.
        let ttl = if written.is_empty() && !self.is_stand_in { CACHE_TTL } else { ZERO_TTL };
        // If a held value shares the old inode, that inode stands for its name. An open of it misses.
        let is_outdated = written.iter().any(|writing| {
            writing.state(|write| write.hides_old_value() && !write.shows_name_while_held())
                && !writing.is_opener(who)
        });
        let mut child = self.store.child(dir, name).filter(|_| !is_outdated);
        while let Some(id) = child.filter(|id| !self.store.lifetimes.has_expired(*id)) {
            match self.view.count_lookup_and_get_attr(who, id) {
                // Only the `by-key` directory lists this key. An unlink would not invalidate this path, so forbid caching.
                Ok(found) if self.store.node(id).parent != Some(dir) => {
                    return Ok(found.with_ttl_capped(ZERO_TTL));
                }
                Ok(found) => return Ok(found.with_ttl_capped(ttl)),
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Err(e),
                // The value was replaced just now. The key never went missing, so try its new node.
                Err(_) => child = self.store.child(dir, name).filter(|now| *now != id),
            }
        }
        let ttl = ttl.min(ttl_if_kernel_can_invalidate(FuseKernelFeature::MissInvalidation));
        // Cache no miss for an expired key: it exists until deleted, and its changes invalidate no negative entry.
        Ok(AttrWithTtl {
            attr: negative_entry_attr(),
            ttl: if self.store.tree.is_absent_rather_than_hidden(dir, name) { ttl } else { ZERO_TTL },
        })
    }

    /// Like `resolve`. A thread retrying after ESTALE finds the overwrite staged for it, or the found value is kept open.
    pub(crate) fn resolve_for_estale_retry(
        &self,
        who: Caller,
        dir: NodeId,
        name: &[u8],
    ) -> Result<AttrWithTtl> {
        let Some(call) = self.retrier.begin_retry_lookup(who, dir, name) else {
            return self.resolve(who, dir, name);
        };
        let at = EntryName::new(dir, name);
        // Check permissions here: the kernel would deny the open unnoticed, and the next lookup would find the same inode.
        let may_open = |own: &PendingWrite, flags| {
            self.access.check_open_permission(who, own.node, own.file.file_without_waiting(), flags).is_ok()
        };
        let flags =
            if let RetriedCallKind::Open(flags) = call { flags } else { OpenFileFlags(libc::O_RDONLY) };
        if let Some((own, id)) = self.shared.retries.reserved_overwrite(who)
            && own.target_name() == at
            && may_open(&own, flags)
        {
            return self
                .lookups
                .with_raised_count(id, || self.view.attr_of_pending_write(id, &own))
                .inspect(|_| self.retrier.end_retry_lookup(who, Some(at), Some(id), None));
        }
        let written = self.shared.writes.staged_under_name(dir, name);
        // Only the opener can open a held value by its name. Any other open misses, and with O_CREAT becomes a CREATE.
        let hides = |writing: &Arc<PendingWrite>| {
            writing.state(WriteState::hides_old_value) && (flags.truncates() || !writing.is_opener(who))
        };
        if matches!(call, RetriedCallKind::Open(_)) && written.iter().any(hides) {
            self.retrier.end_retry_lookup(who, Some(at), None, None);
            return Ok(AttrWithTtl::uncached(negative_entry_attr()));
        }
        let own = PendingWriteTable::pick_overwrite_to_join(who, flags, &written)
            .filter(|own| own.state(|write| !write.uses_old_values_inode()));
        let seen = match own.map(|own| self.view.count_lookup_and_get_staged_attr(own)) {
            Some(Ok(seen)) => seen,
            Some(Err(e)) if e.kind() == Kind::WouldWait => return Err(e),
            _ => self.resolve(who, dir, name)?,
        };
        let kind = match seen.attr.kind {
            FileType::RegularFile => RecordKind::File,
            FileType::Symlink => RecordKind::Symlink,
            _ => return Ok(seen),
        };
        let node = (!seen.is_negative_entry()).then(|| self.shared.inodes.node_or_invalid_id(seen.attr.ino));
        let keep_open = |id| {
            self.keep_value_open_for_retry(who, id, kind)
                .inspect_err(|_| self.lookups.lower_count_and_clean_up(id, 1))
        };
        let kept_open = node.map(keep_open).transpose()?.flatten();
        self.retrier.end_retry_lookup(who, (kind == RecordKind::File).then_some(at), node, kept_open);
        Ok(seen)
    }

    /// Keeps open the value that a lookup after ESTALE found, unless it is in a Mooncake directory or is not verified yet.
    fn keep_value_open_for_retry(
        &self,
        who: Caller,
        node: NodeId,
        kind: RecordKind,
    ) -> Result<Option<ValueKeptOpenForRetry>> {
        if let Some(open) =
            self.shared.opens.open_inode_of(node).filter(|_| self.store.node(node).is_unpublished)
        {
            let seen =
                open.writing.as_ref().map_or(StagedFileVisibility::Hidden, |writing| writing.visibility(who));
            let file = Arc::clone(open.file.file_without_waiting());
            let tenant_epoch = Arc::clone(&open.tenant_epoch);
            return Ok(Some(ValueKeptOpenForRetry { node, kind, file, tenant_epoch, staged: Some(seen) }));
        }
        if self.store.node(node).is_attached || self.store.reader.needs_verification_before_use(node) {
            return Ok(None);
        }
        match self.store.tenant_epoch_of(node).and_then(|tenant_epoch| {
            Ok((tenant_epoch, self.store.attributes.open_record_for_attributes(node)?))
        }) {
            Ok((tenant_epoch, file)) => Ok(file.map(|file| ValueKeptOpenForRetry {
                node,
                kind,
                file: Arc::new(file),
                tenant_epoch,
                staged: None,
            })),
            Err(e) if e.kind() == Kind::NotFound => Err(Error::retryable_after_lost_race()),
            Err(e) => Err(e),
        }
    }

    /// READLINK. For a link that was replaced just now, this returns either the old target or the new one.
    pub(crate) fn readlink(self: &Arc<Self>, who: Caller, ino: INodeNo) -> Result<Vec<u8>> {
        let id = self.shared.inodes.node(ino)?;
        let is_gone = |e: &Error| e.kind() == Kind::NotFound;
        self.store.reader.read_link(id).or_else(|e| {
            match (
                self.shared.retries.valid_value_kept_open(who, id),
                self.store.tree.replacing_node_of_same_kind(id),
            ) {
                (Some(link), _) if is_gone(&e) => crate::os::read_all(&link.file),
                (_, Some(next)) if is_gone(&e) => self
                    .store
                    .reader
                    .read_link(next)
                    .map_err(|e| if is_gone(&e) { Error::retryable_after_lost_race() } else { e }),
                _ => Err(self.retrier.error_for_replaced_inode(who, id, e)),
            }
        })
    }

    pub(crate) fn getattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        self.retrier.run_lookup_or_getattr_when_unblocked(self, who.tid, None, move |resolver| {
            resolver.dispatch_getattr(who, ino, fh, reply)
        });
    }

    fn dispatch_getattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let id = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => id,
            NodeOrVirtualInode::Virtual(v) => {
                return reply.attr(&ZERO_TTL, &self.virtual_files.virtual_attr(v));
            }
        };
        let run = move |resolver: &Arc<Self>, _: &_| {
            // The GETATTR of an lseek or a read has a handle, which tells the new value from the old one on a shared inode.
            // These calls need only the length. The GETATTR of an fstat has no handle.
            let handle = fh.and_then(|fh| resolver.shared.opens.handle(fh.0));
            let written = handle.as_ref().and_then(|h| {
                h.writing.as_ref().filter(|w| h.is_overwriting_through_old_inode() || w.is_staged())
            });
            // Before Linux 6.6, the kernel sends a GETATTR for each read of a file that is being written.
            let behind =
                || handle.as_ref()?.pending_write().filter(|writing| writing.file.has_write_in_flight());
            match written.or_else(behind) {
                Some(writing) => resolver.view.attr_of_write_without_waiting(id, writing),
                None => resolver.view.attr_of(id, who),
            }
        };
        let after = match fh {
            _ if self.view.is_listed_during_create(id) => {
                self.scheduler.closing_writes_at_name(who, id, None)
            }
            Some(_) => self.scheduler.closing_writes_for_attributes(who, id),
            None => self.scheduler.writes_to_await(who, id),
        };
        self.scheduler.schedule(
            self,
            SchedulingPlan { after, ..SchedulingPlan::READ },
            reply,
            run,
            move |resolver, reply: ReplyAttr, got| {
                reply.answer(got.map_err(|e| resolver.retrier.error_for_replaced_inode(who, id, e)));
            },
        );
    }

    /// The attributes of a file that was opened under an earlier daemon. Before Linux 6.16 a path may still lead to its
    /// inode, so a failure gives ESTALE, which makes the kernel look the path up again.
    pub(crate) fn attr_of_earlier_daemons_open_file(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
    ) -> Result<AttrWithTtl> {
        match self.shared.inodes.inherited().node_of_open_file(ino.0).map(|id| self.view.attr_of(id, who)) {
            Some(Ok(found)) => Ok(AttrWithTtl::uncached(FileAttr { ino, ..found.attr })),
            Some(Err(e)) if e.is_of_disk() => Err(e),
            _ => Err(self.retrier.request_retry(who, NOWHERE)),
        }
    }

    /// access(2) for root, who may do anything except execute a file that has no execute bit.
    pub(crate) fn check_root_access(&self, who: Caller, ino: INodeNo, mask: AccessFlags) -> Result<()> {
        let NodeOrVirtualInode::Node(id) = self.shared.inodes.classify_number(ino) else { return Ok(()) };
        let attr = self.view.attr_of(id, who)?.attr;
        if mask.contains(AccessFlags::X_OK) && attr.kind == FileType::RegularFile && attr.perm & 0o111 == 0 {
            return Err(Error::new(Kind::AccessDenied, "the file has no execute permission"));
        }
        Ok(())
    }
}
