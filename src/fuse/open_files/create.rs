//! CREATE: a value that becomes a key's, and who shares it until then.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{BackingId, INodeNo, ReplyCreate};

use super::open::{OpenReply, OpenedFile};
use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::{Handle, OpenInode};
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::namespace::access::{wants, writes};
use crate::fuse::namespace::entry::NamedEntry;
use crate::fuse::reply::stale_entry;
use crate::key::RecordKind;
use crate::os;
use crate::store::Staged;

impl Fs {
    /// CREATE: a name that the kernel believes to be free. `mode` comes with the caller's umask.
    pub(in crate::fuse) fn create(
        self: &Arc<Self>,
        who: Caller,
        (parent, name): (INodeNo, &[u8]),
        mode: (u32, u32),
        flags: i32,
        reply: ReplyCreate,
    ) {
        let run = move |fs: &Arc<Fs>, reply: &OpenReply, [name]: [&[u8]; 1]| {
            fs.create_in(who, &fs.named(who, parent, name)?, mode, flags, reply)
        };
        let change = Change {
            waits: self.may_wait_in(parent),
            place: FirstTry::beside_if(self.workers.crowd().meets_others(who.tid, Some(parent))),
            reply: OpenReply::Create(reply),
            run,
            answer: move |fs: &Arc<Fs>, reply: OpenReply, done: Result<OpenedFile>| {
                // Its second look-up may have found nothing. Its next call must not be taken for that one's rest.
                fs.came_back(who);
                reply.answer(done.inspect(|opened| fs.opens.note_opened(who, opened.handle)));
            },
        };
        self.change(Vec::new(), [name], change);
    }

    /// A create holds the lock of its directory in the kernel, and whoever it would wait for may wait for that lock. So where
    /// the name is another's by the time that it is opened, it is looked at again at once.
    fn create_in(
        self: &Arc<Self>,
        who: Caller,
        named: &NamedEntry<'_>,
        modes: (u32, u32),
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let mut tries = tries();
        loop {
            let is_last = tries.next().is_none();
            let found = self.store.child(named.dir, &named.name);
            let done = self.try_create(who, named, modes, flags, reply);
            let lost = done.as_ref().is_err_and(|e| matches!(e.kind(), Kind::Stale | Kind::NotFound));
            if lost {
                // Not the kernel is to look again.
                self.came_back(who);
            }
            let same = || self.store.child(named.dir, &named.name) == found;
            let is_stale = done.as_ref().is_err_and(|e| e.kind() == Kind::Stale);
            if !lost || is_last || (!is_stale && same()) {
                return done;
            }
        }
    }

    fn try_create(
        self: &Arc<Self>,
        who: Caller,
        named: &NamedEntry<'_>,
        (mode, umask): (u32, u32),
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let (parent, name) = (named.dir, &*named.name);
        let _name = self.names.lock(&[(parent, name)], None);
        let creating = self.opens.creating(parent, name);
        self.store.give_way(parent, name)?;
        if flags & libc::O_EXCL != 0 {
            self.refuse_taken(parent, name)?;
        }
        // Also what replaces a key that was evicted.
        let written = self.opens.writings_at(parent, name);
        // The kernel knows of no such file, and has judged nothing.
        if let Some(first) = written.first() {
            self.may_use(who, (first.node, &first.file), wants(flags))?;
        }
        if let Some(open) = creating.iter().find(|o| o.unsettled().is_some_and(|w| joins(w, who.tid, flags)))
        {
            self.store.retain(open.node)?;
            return self
                .open_pending(who, Arc::clone(open), flags)
                .inspect_err(|_| self.store.release(open.node, 1));
        }
        // Only now: what could not be joined may have been published this very moment.
        let existing = self.store.child(parent, name);
        if writes(flags)
            && existing.is_none()
            && let Some(made) = creating.iter().find(|o| o.unsettled().is_some_and(|w| w.may_be_lock()))
        {
            return self.open_beside(who, made, flags, reply);
        }
        if let Some(id) = existing {
            if let Some(value) = self.store.open_without_hit(id, None)? {
                self.may_use(who, (id, &value.file), wants(flags))?;
            }
            self.store.retain(id)?;
            return self.open_node(who, id, flags, reply).inspect_err(|_| self.store.release(id, 1));
        }
        let mut staged = match written.first() {
            Some(first) => self.stage_beside(who, (first.node, &first.file))?,
            None => {
                let owner = self.new_owner(who, parent, mode, umask)?;
                let mut staged = self.store.stage(parent, name, RecordKind::File, owner.owner)?;
                self.opens.spare_descriptors(who, staged.file())?;
                owner.store_acl(staged.file())?;
                // Another process may create it too, and be faster.
                staged.overwrites = Some(0);
                staged
            }
        };
        self.store.note_create(parent);
        staged.opener = self.opener(who);
        let node = staged.node();
        if !writes(flags) {
            // Nothing can be written through it: the value is empty, and whole.
            self.store.publish(&mut staged, false)?;
            self.cache.listing_changed(parent);
            self.entry_appeared(named);
            self.store.retain(node)?;
            let opened = self.open_node(who, node, flags & !libc::O_TRUNC, reply);
            return opened.inspect_err(|_| self.store.release(node, 1));
        }
        let backing = self.back_staged(reply, &staged);
        let attr = os::stat(&**staged.file())?;
        self.store.retain(node)?;
        let writing = self.opens.begin_write(staged, parent, name, who.tid, flags);
        writing.by_key.store(named.by_key, Ordering::Relaxed);
        let file = Arc::clone(&writing.file);
        let open = self.enter_new(&writing, backing);
        self.opens.add_creating(&writing, &open);
        let handle = Handle { writing: Some(writing), ..Handle::new(&open, file) };
        let flags = self.open_flags(&open, flags);
        let handle = self.opens.add_handle(handle);
        let node_attr = crate::store::NodeAttr { kind: RecordKind::File, attr, links: 1 };
        Ok(OpenedFile { attr: self.file_attr(node, &node_attr), handle, flags, open })
    }

    /// Has the kernel write a new value by itself. What is to have a checksum is written through the daemon; its readers are passed
    /// through later.
    pub(super) fn back_staged(&self, reply: &OpenReply, staged: &Staged) -> Option<BackingId> {
        if self.store.keeps_checksums() {
            return None;
        }
        self.back(reply, staged.file()).inspect(|_| staged.leave_to_kernel())
    }

    /// Counts the first open of a new value's own inode.
    pub(super) fn enter_new(
        &self,
        writing: &Arc<PendingWrite>,
        backing: Option<BackingId>,
    ) -> Arc<OpenInode> {
        let kept = (writing.node, self.store.keep_open(writing.node));
        let (home, file) = (Arc::clone(&writing.home), Arc::clone(&writing.file));
        self.opens.enter(OpenInode::new(kept, home, (file, None), backing, Some(Arc::clone(writing))))
    }

    /// OPEN of a value that is not published yet. Anybody may get here: the kernel fills the name's negative entry with the new inode
    /// while others walk past it, and asks nothing for them. So who does not find the name is sent back, which tells a path from a
    /// descriptor. Where nothing is known of the caller, it is given what CREATE gives another process, and nothing to read. The value
    /// may be published or given up at any moment, which must not change what the caller is taken for.
    pub(super) fn open_unfinished(
        self: &Arc<Self>,
        who: Caller,
        (open, writing): (Arc<OpenInode>, &PendingWrite),
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        stall!("open.unfinished");
        let is_known = who.tid != 0;
        if is_known && (writing.is_read_by(who.tid) || self.has_no_path(who)) {
            return self.open_pending(who, open, flags);
        }
        if is_known && !writing.is_only_seen_by(who.tid) && !self.has_found(who, open.node) {
            return Err(self.send_back(who));
        }
        if !writes(flags) && (is_known || !writing.is_empty()) {
            return Err(Error::new(Kind::NotFound, "the value is still being written"));
        }
        // Who has looked a second time found it empty, and cannot be sent back again.
        if is_known && !writing.may_be_lock() && !self.has_found(who, open.node) {
            return Err(self.send_back(who));
        }
        if !joins(writing, who.tid, flags) {
            return self.open_inode_of(who, &open, flags, reply);
        }
        self.open_pending(who, open, flags)
    }

    /// Counts one more open of an inode that was being created. If it was closed since, whoever has it open now does not write that value.
    pub(super) fn enter_again(&self, made: &Arc<OpenInode>) -> Result<()> {
        let open = self.opens.enter_if_open(made.node).ok_or_else(stale_entry)?;
        if Arc::ptr_eq(&open, made) {
            return Ok(());
        }
        self.leave(&open);
        Err(stale_entry())
    }

    /// One more open of an inode whose value is not published yet.
    pub(super) fn open_pending(
        self: &Arc<Self>,
        who: Caller,
        open: Arc<OpenInode>,
        flags: i32,
    ) -> Result<OpenedFile> {
        if open.is_cancelled() {
            return Err(stale_entry());
        }
        self.enter_again(&open)?;
        if let Some(writing) = open.writing.as_ref().filter(|_| flags & libc::O_ACCMODE != libc::O_WRONLY) {
            writing.integrity.note_readable();
        }
        let writing = open.writing.clone().filter(|_| writes(flags));
        let file = Arc::clone(&open.file);
        if let Some(writing) = &writing
            && let Err(e) = writing.join(who.tid, flags)
        {
            self.leave(&open);
            return Err(e);
        }
        self.answer(open, file, writing, None, flags)
    }
}

/// Whether a CREATE by another process shares the value that is being created. Without O_TRUNC it means the file that
/// is there; a lock file (read-write, still empty) is one file for all who lock it. Whoever truncates writes a value
/// of his own, and the last close wins; while the other is empty, by the same inode ([`Fs::open_beside`]).
fn joins(writing: &PendingWrite, tid: u32, flags: i32) -> bool {
    flags & libc::O_TRUNC == 0
        || writing.opened_by(tid)
        || (flags & libc::O_ACCMODE == libc::O_RDWR && writing.is_empty())
}

/// The kernel's part is played: it opens a new inode for a process that has not looked its name up.
#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::fuse::namespace::entry::LookupResult;
    use crate::fuse::open_files::retried_lookups::tests::quiet;

    /// No threads of the system have these numbers, so nothing is found out about them.
    const MAKER: Caller = Caller { uid: 0, gid: 0, tid: u32::MAX - 1 };
    const STRANGER: Caller = Caller { uid: 0, gid: 0, tid: u32::MAX - 2 };

    fn half_written(fs: &Arc<Fs>) -> Arc<OpenInode> {
        let named = fs.named(MAKER, INodeNo::ROOT, b"key").unwrap();
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC;
        let made = fs.create_in(MAKER, &named, (0o644, 0), flags, &OpenReply::Nobody).unwrap().open;
        (&*made.file).write_all(b"half").unwrap();
        made
    }

    fn refusal(fs: &Arc<Fs>, made: &OpenInode, flags: i32) -> Option<Kind> {
        let done = fs.open_looked_up(STRANGER, made.node, flags, &OpenReply::Nobody);
        fs.note_open(STRANGER, &done);
        done.err().map(|e| e.kind())
    }

    fn misses(fs: &Arc<Fs>, name: &[u8]) {
        assert!(matches!(fs.see_again(STRANGER, fs.inodes.top(), name), Ok(LookupResult::Absent(_))));
    }

    #[test]
    fn who_is_led_to_anothers_new_value_is_sent_back() {
        for flags in [libc::O_RDONLY, libc::O_RDWR, libc::O_WRONLY | libc::O_TRUNC] {
            let (_dir, fs) = quiet();
            let made = half_written(&fs);
            assert_eq!(refusal(&fs, &made, flags), Some(Kind::Stale));
            misses(&fs, b"key");
            assert_eq!(os::stat(&*made.file).unwrap().size_bytes, 4);
        }
    }

    #[test]
    fn a_reader_who_is_led_there_again_gets_a_miss() {
        let (_dir, fs) = quiet();
        let made = half_written(&fs);
        assert_eq!(refusal(&fs, &made, libc::O_RDONLY), Some(Kind::Stale));
        misses(&fs, b"key");
        assert_eq!(refusal(&fs, &made, libc::O_RDONLY), Some(Kind::NotFound));
    }

    #[test]
    fn who_comes_back_without_a_path_opens_his_descriptor_again() {
        let (_dir, fs) = quiet();
        let made = half_written(&fs);
        assert_eq!([(); 2].map(|()| refusal(&fs, &made, libc::O_RDONLY)), [Some(Kind::Stale), None]);
    }

    #[test]
    fn a_value_that_was_given_up_is_not_for_who_was_sent_back_in_an_earlier_call() {
        let (_dir, fs) = quiet();
        fs.send_back(STRANGER);
        misses(&fs, b"another");
        let made = half_written(&fs);
        fs.unlink(MAKER, INodeNo::ROOT, b"key").unwrap();
        assert_eq!(refusal(&fs, &made, libc::O_RDONLY), Some(Kind::Stale));
    }
}
