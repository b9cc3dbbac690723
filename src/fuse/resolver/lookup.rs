//! Serves LOOKUP, GETATTR, READLINK and ACCESS.

use std::sync::Arc;
use std::time::Duration;

use fuser::{AccessFlags, FileAttr, FileHandle, FileType, INodeNo, ReplyAttr, ReplyEntry};

use super::NameResolver;
use crate::error::{Error, Kind, Result};
use crate::fuse::access::entry::RequestName;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::kernel_cache::longest_ttl;
use crate::fuse::open_files::pending_write::{PendingWrite, Writes};
use crate::fuse::open_files::retried_lookups::KeptOpenValue;
use crate::fuse::reply::{Answer, TimedAttr, negative};
use crate::fuse::scheduler::schedule::{Plan, send};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::ticket::Call;
use crate::fuse::writes::{EntryName, Flags};
use crate::fuse::{CACHE_TTL, Inode, NO_CACHE};
use crate::key::RecordKind;
use crate::os::access::SEARCH;
use crate::os::kernel::Feature;
use crate::store::{NOWHERE, NodeId};

impl NameResolver {
    pub(crate) fn lookup(self: &Arc<Self>, who: Caller, request: RequestName, reply: ReplyEntry) {
        self.scheduler.wait_unlocked(self, who.tid, Some(request.parent), move |resolver| {
            resolver.lookup_now(who, request, reply)
        });
    }

    fn lookup_now(self: &Arc<Self>, who: Caller, request: RequestName, reply: ReplyEntry) {
        let RequestName { parent, name } = request;
        match self.inodes.inode(parent) {
            Inode::Node(dir) if self.inodes.reserves(dir, &name) => {
                let attr = self.virtual_files.virtual_attr(VirtualIno::directory(self.inodes.scope_of(dir)));
                reply.answer(Ok(TimedAttr::uncached(attr)));
            }
            Inode::Node(dir) => self.lookup_in(who, EntryName { dir, name }, CACHE_TTL, reply),
            Inode::Virtual(v) if v.is_by_key() => {
                self.cache.note_name_by_key(parent, &name);
                match self.access.entry_by_key(who, v, &name, SEARCH) {
                    Ok(at) => self.lookup_in(who, at, NO_CACHE, reply),
                    Err(e) => reply.answer(Err(e)),
                }
            }
            Inode::Virtual(v) => {
                if let Some(socket) = self.lender.socket_named(&name, false) {
                    return reply.answer(Ok(TimedAttr::uncached(socket)));
                }
                match self.revoker.lookup_alias(&name) {
                    Some(Ok((attr, generation))) => reply.entry(&NO_CACHE, &attr, generation),
                    Some(Err(e)) => reply.answer(Err(e)),
                    None => reply
                        .answer(self.virtual_files.lookup_virtual(who, v, &name).map(TimedAttr::uncached)),
                }
            }
        }
    }

    /// Answers the LOOKUP of a name. The kernel may cache the answer for at most `ttl`.
    fn lookup_in(self: &Arc<Self>, who: Caller, at: EntryName, ttl: Duration, reply: ReplyEntry) {
        let mut unseen = self.writes.creating(at.dir, &*at.name);
        unseen.retain(|writing| who.tid != 0 && writing.visibility(who) == Visibility::Hidden);
        let look = move |resolver: &Arc<Self>| {
            let plan = Plan { after: resolver.scheduler.closing_at(at.dir, Some(&at.name)), ..Plan::READ };
            let run = move |resolver: &Arc<Self>, _: &_| {
                let found = resolver.resolve_retry(who, at.dir, &at.name)?;
                if found.is_absent() {
                    resolver.cache.note_missing(at.dir, &at.name);
                }
                let may_cache = !found.is_absent() || resolver.hits.note_missing(who.tid, at.dir, &at.name);
                Ok(found.at_most(if may_cache { ttl } else { NO_CACHE }))
            };
            resolver.scheduler.schedule(resolver, plan, reply, run, send);
        };
        if unseen.is_empty() {
            return look(self);
        }
        // A new file is hidden from this caller. Check /proc for two exceptions: it was started to read the file, or
        // unlinks it.
        let resolver = Arc::clone(self);
        self.workers.run_waiting(move || {
            for writing in unseen {
                writing.check_arguments(who);
                writing.check_unlink(who);
            }
            look(&resolver);
        });
    }

    /// The entry that this caller sees under a name. If there is one, its node's lookup count is raised.
    pub(super) fn resolve(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<TimedAttr> {
        self.inodes.adopt_name(dir, name);
        let creating = self.writes.creating(dir, name);
        let visible = creating.iter().rfind(|writing| writing.visibility(who) != Visibility::Hidden);
        match visible.map(|writing| self.view.staged_entry(writing)) {
            Some(Err(e)) if !e.is_of_disk() && e.kind() != Kind::WouldWait => {}
            Some(found) => return found,
            None => {}
        }
        // While a file is being created under the name, its close may change the entry, so the kernel must not cache it.
        let ttl = if creating.is_empty() && !self.is_stand_in { CACHE_TTL } else { NO_CACHE };
        let mut child = self.records.child(dir, name);
        while let Some(id) = child.filter(|id| !self.lifetimes.has_expired(*id)) {
            match self.view.entry_of(who, id) {
                // Do not cache this path of a pathless key, since its unlink invalidates only its name in `by-key`.
                Ok(found) if !self.tree.stands_in(id, dir) => return Ok(found.at_most(NO_CACHE)),
                Ok(found) => return Ok(found.at_most(ttl)),
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Err(e),
                // The value was replaced just now. The key never went missing, so try its new node.
                Err(_) => child = self.records.child(dir, name).filter(|now| *now != id),
            }
        }
        let ttl = ttl.min(longest_ttl(Feature::MissInvalidation));
        // An expired key stays until the keeper deletes it. Its changes invalidate no negative entry, so cache none.
        Ok(TimedAttr { attr: negative(), ttl: if self.tree.is_absent(dir, name) { ttl } else { NO_CACHE } })
    }

    /// Like `resolve`, but a thread that retries after ESTALE finds its own overwrite, or has the value kept open.
    pub(crate) fn resolve_retry(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<TimedAttr> {
        let Some(call) = self.tickets.begin_second_lookup(who, dir, name) else {
            return self.resolve(who, dir, name);
        };
        let at = EntryName::new(dir, name);
        // Check permissions here. The kernel would refuse the inode silently, and the next lookup would still find it.
        let may_open = |own: &PendingWrite, flags| {
            self.access.may_use(who, own.node, own.file.ignoring_data(), flags).is_ok()
        };
        let flags = if let Call::Open(flags) = call { flags } else { Flags(libc::O_RDONLY) };
        if let Some(own) = self.retries.reserved(who).filter(|own| own.place() == at && may_open(own, flags))
        {
            return self
                .view
                .staged_entry(&own)
                .inspect(|_| self.tickets.end_second_lookup(who, Some(at), Some(own.node), None));
        }
        let written = self.writes.at(dir, name);
        let own =
            Writes::joinable(who, flags, &written).filter(|own| own.state(|write| !write.shares_inode()));
        let seen = match own.map(|own| self.view.staged_entry(own)) {
            Some(Ok(seen)) => seen,
            Some(Err(e)) if e.kind() == Kind::WouldWait => return Err(e),
            _ => self.resolve(who, dir, name)?,
        };
        let kind = match seen.attr.kind {
            FileType::RegularFile => RecordKind::File,
            FileType::Symlink => RecordKind::Symlink,
            _ => return Ok(seen),
        };
        let node = (!seen.is_absent()).then(|| self.inodes.node_or_nowhere(seen.attr.ino));
        let keep_open =
            |id| self.keep_found_open(who, id, kind).inspect_err(|_| self.lookups.release_node(id, 1));
        let kept_open = node.map(keep_open).transpose()?.flatten();
        self.tickets.end_second_lookup(who, (kind == RecordKind::File).then_some(at), node, kept_open);
        Ok(seen)
    }

    /// Opens the value that a retry's lookup found, unless it is attached (a copy will replace it) or not verified yet.
    fn keep_found_open(&self, who: Caller, node: NodeId, kind: RecordKind) -> Result<Option<KeptOpenValue>> {
        if let Some(open) = self.opens.node(node).filter(|_| self.tree.is_pending(node)) {
            let seen = open.writing.as_ref().map_or(Visibility::Hidden, |writing| writing.visibility(who));
            let file = Arc::clone(open.file.ignoring_data());
            let tenant_epoch = Arc::clone(&open.tenant_epoch);
            return Ok(Some(KeptOpenValue { node, kind, file, tenant_epoch, staged: Some(seen) }));
        }
        if self.records.is_attached(node) || self.reader.verifies_first(node) {
            return Ok(None);
        }
        match self
            .records
            .tenant_epoch_of(node)
            .and_then(|tenant_epoch| Ok((tenant_epoch, self.attributes.attribute_file(node)?)))
        {
            Ok((tenant_epoch, file)) => Ok(file.map(|file| KeptOpenValue {
                node,
                kind,
                file: Arc::new(file),
                tenant_epoch,
                staged: None,
            })),
            Err(e) if e.kind() == Kind::NotFound => Err(Error::raced()),
            Err(e) => Err(e),
        }
    }

    /// READLINK. For a link that was replaced just now, this returns either the old target or the new one.
    pub(crate) fn readlink(self: &Arc<Self>, who: Caller, ino: INodeNo) -> Result<Vec<u8>> {
        let id = self.inodes.node(ino)?;
        let is_gone = |e: &Error| e.kind() == Kind::NotFound;
        self.reader.read_link(id).or_else(|e| match (self.retries.found(who, id), self.tree.successor(id)) {
            (Some(link), _) if is_gone(&e) => crate::os::read_all(&link.file),
            (_, Some(next)) if is_gone(&e) => {
                self.reader.read_link(next).map_err(|e| if is_gone(&e) { Error::raced() } else { e })
            }
            _ => Err(self.tickets.overtaken(who, id, e)),
        })
    }

    pub(crate) fn getattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        self.scheduler
            .wait_unlocked(self, who.tid, None, move |resolver| resolver.getattr_now(who, ino, fh, reply));
    }

    fn getattr_now(self: &Arc<Self>, who: Caller, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let id = match self.inodes.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) => return reply.attr(&NO_CACHE, &self.virtual_files.virtual_attr(v)),
        };
        let run = move |resolver: &Arc<Self>, _: &_| {
            // The GETATTR of an lseek or a read has a handle, which tells the new value from the old one on a shared inode.
            // These calls need only the length. The GETATTR of an fstat has no handle.
            let handle = fh.and_then(|fh| resolver.opens.handle(fh.0));
            let written =
                handle.as_ref().and_then(|h| h.writing.as_ref().filter(|w| h.replaces() || w.is_staged()));
            // Before Linux 6.6, each read of a file that is being written comes with this request.
            let behind = || handle.as_ref()?.write().filter(|writing| writing.file.is_behind());
            match written.or_else(behind) {
                Some(writing) => resolver.view.written_length(id, writing),
                None => resolver.view.attr_of(id, who),
            }
        };
        let after = match fh {
            _ if self.view.is_listed_early(id) => self.scheduler.closing_at(id, None),
            Some(_) => self.scheduler.last_closes_of(id),
            None => self.scheduler.writes_to_await(id),
        };
        self.scheduler.schedule(
            self,
            Plan { after, ..Plan::READ },
            reply,
            run,
            move |resolver, reply: ReplyAttr, got| {
                reply.answer(got.map_err(|e| resolver.tickets.overtaken(who, id, e)));
            },
        );
    }

    /// The attributes of a file that was opened when an earlier daemon served. Before Linux 6.16 a path may still lead to its inode, so
    /// a failure starts a retry.
    pub(crate) fn attr_of_inherited(self: &Arc<Self>, who: Caller, ino: INodeNo) -> Result<TimedAttr> {
        match self.inodes.inherited().file(ino.0).map(|id| self.view.attr_of(id, who)) {
            Some(Ok(found)) => Ok(TimedAttr::uncached(FileAttr { ino, ..found.attr })),
            Some(Err(e)) if e.is_of_disk() => Err(e),
            _ => Err(self.tickets.request_retry(who, NOWHERE)),
        }
    }

    /// access(2) for root, who may do anything except execute a file that has no execute bit.
    pub(crate) fn check_root_access(&self, who: Caller, ino: INodeNo, mask: AccessFlags) -> Result<()> {
        let Inode::Node(id) = self.inodes.inode(ino) else { return Ok(()) };
        let attr = self.view.attr_of(id, who)?.attr;
        if mask.contains(AccessFlags::X_OK) && attr.kind == FileType::RegularFile && attr.perm & 0o111 == 0 {
            return Err(Error::new(Kind::AccessDenied, "the file has no execute permission"));
        }
        Ok(())
    }
}
