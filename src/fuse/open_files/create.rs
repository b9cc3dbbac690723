//! CREATE: a value that becomes a key's, and who shares it until then.

use std::sync::Arc;

use fuser::{BackingId, FileAttr, ReplyCreate};

use super::guards::OpenRef;
use super::open::{OpenReply, OpenedFile, Outcome};
use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::OpenInode;
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::locked_dirs::Locked;
use crate::fuse::namespace::access::{wants, writes};
use crate::fuse::namespace::entry::NamedEntry;
use crate::fuse::reply::stale_entry;
use crate::fuse::writes::Flags;
use crate::fuse::writes::rules::{self, Verdict};
use crate::fuse::writes::state::InodeUse;
use crate::key::RecordKind;
use crate::os;
use crate::store::{NodeId, Staged};

impl Fs {
    /// CREATE: a name that the kernel believes to be free. `mode` comes with the caller's umask.
    pub(in crate::fuse) fn create(
        self: &Arc<Self>,
        locked: Locked,
        name: &[u8],
        mode: (u32, u32),
        flags: i32,
        reply: ReplyCreate,
    ) {
        let Locked { who, dirs: [parent, _], .. } = locked;
        let run = move |fs: &Arc<Fs>, reply: &OpenReply, [name]: [&[u8]; 1]| {
            fs.create_in(who, &fs.named(who, parent, name)?, mode, flags, reply)
        };
        let change = Change {
            waits: self.may_wait_in(parent),
            place: FirstTry::beside_if(self.workers.crowd().meets_others(who.tid, Some(parent))),
            reply: OpenReply::Create(reply),
            run,
            answer: move |fs: &Arc<Fs>, reply: OpenReply, done: Result<OpenedFile>| {
                reply.answer(done.inspect(|opened| fs.opens.note_opened(who, opened.handle)));
            },
        };
        self.change_locked(locked, None, Vec::new(), [name], change);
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
            let is_same = || self.store.child(named.dir, &named.name) == found;
            match done {
                Ok(Outcome::Opened(opened)) => {
                    let id = opened.open.node;
                    return self
                        .truncate_for_reader(who, opened, flags)
                        .inspect_err(|_| self.store.release(id, 1));
                }
                Ok(Outcome::Retry(_)) if is_last => return Err(stale_entry()),
                Ok(Outcome::Retry(_)) => {}
                Err(e)
                    if !is_last && (e.kind() == Kind::Stale || e.kind() == Kind::NotFound && !is_same()) => {}
                Err(e) => return Err(e),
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
    ) -> Result<Outcome> {
        let (parent, name) = (named.dir, &*named.name);
        let _name = self.names.lock(&[(parent, name)], None);
        self.store.give_way(parent, name)?;
        if flags & libc::O_EXCL != 0 {
            self.refuse_taken(parent, name)?;
        }
        // Also what replaces a key that was evicted.
        let written = self.opens.writes_at(parent, name);
        // The kernel knows of no such file, and has judged nothing.
        if let Some(first) = written.first() {
            self.may_use(who, (first.node, &first.file), wants(flags))?;
        }
        let verdicts: Vec<_> = (written.iter().filter(|writing| writing.is_created()))
            .map(|writing| {
                (writing, rules::create(Flags(flags), self.relation(who, writing), writing.is_empty()))
            })
            .collect();
        let with =
            |wanted| verdicts.iter().find(|(_, verdict)| *verdict == wanted).map(|(writing, _)| writing.node);
        // An overwrite on a shared inode is not open as its own node, and is joined through that inode.
        let own = self.joinable_overwrite(who, flags, written.clone()).map(|writing| writing.node);
        if let Some(open) = with(Verdict::Join).or(own).and_then(|id| self.opens.node(id)) {
            return self.with_entry(open.node, || self.open_pending(who, &open, flags).map(Outcome::Opened));
        }
        // Only now: what could not be joined may have been published this very moment.
        let existing = self.store.child(parent, name);
        if let Some(made) =
            with(Verdict::StageOnInode).filter(|_| existing.is_none()).and_then(|id| self.opens.node(id))
        {
            return self
                .with_entry(made.node, || self.open_inode_of(who, &made, flags, reply).map(Outcome::Opened));
        }
        if let Some(id) = existing {
            if let Some(value) = self.store.open_without_hit(id, None)? {
                self.may_use(who, (id, &value.file), wants(flags))?;
            }
            return self.with_entry(id, || self.open_node(who, id, flags, reply));
        }
        let mut staged = match written.first() {
            Some(first) => self.stage_beside(who, first)?,
            None => {
                let owner = self.new_owner(who, parent, mode, umask)?;
                let mut staged = self.store.stage(parent, name, RecordKind::File, owner.owner)?;
                self.opens.spare_descriptors(who, staged.file())?;
                owner.store_acl(staged.file())?;
                // Another process may create it too, and be faster.
                staged.overwrites = Some(0);
                staged.inherit_at_publication();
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
            return self.with_entry(node, || self.open_node(who, node, flags & !libc::O_TRUNC, reply));
        }
        let backing = self.back_staged(reply, &staged);
        let attr = self.value_attr(node, os::stat(&**staged.file())?, true);
        self.node_ref(node)?.keep();
        let inode = InodeUse::Created { by_key: named.by_key };
        let writing = self.opens.begin_write(who, staged, (parent, name.into()), inode, flags);
        let open = self.enter_new(&writing, backing);
        self.opens.add_write(&writing);
        Ok(Outcome::Opened(self.add_writer(open, writing, attr, flags)))
    }

    /// Runs an open of `id` for a CREATE, whose answer also counts as a lookup of the inode that it names.
    fn with_entry(&self, id: NodeId, open: impl FnOnce() -> Result<Outcome>) -> Result<Outcome> {
        let node = self.node_ref(id)?;
        let outcome = open()?;
        if matches!(&outcome, Outcome::Opened(opened) if opened.open.node == id) {
            node.keep();
        }
        Ok(outcome)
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
    pub(super) fn enter_new(&self, writing: &Arc<PendingWrite>, backing: Option<BackingId>) -> OpenRef<'_> {
        let kept = (writing.node, self.store.keep_open(writing.node));
        let (home, file) = (Arc::clone(&writing.home), Arc::clone(&writing.file));
        self.open_ref(OpenInode::new(kept, home, (file, None), backing, Some(Arc::clone(writing))))
    }

    /// OPEN of a staged value's own inode. The value may be published or discarded at any moment.
    pub(super) fn open_staged(
        &self,
        who: Caller,
        open: &Arc<OpenInode>,
        writing: &PendingWrite,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        stall!("open.unfinished");
        let (relation, is_empty) = (self.relation(who, writing), writing.is_empty());
        match writing.state(|write| rules::open_staged(write, Flags(flags), relation, who.arrival, is_empty))
        {
            Verdict::Join => self.open_pending(who, open, flags).map(Outcome::Opened),
            Verdict::StageOnInode | Verdict::StageApart => {
                self.open_inode_of(who, open, flags, reply).map(Outcome::Opened)
            }
            Verdict::Retry => Ok(Outcome::Retry(None)),
            Verdict::Miss => Err(Error::new(Kind::NotFound, "the value is still being written")),
        }
    }

    /// One more open of an inode whose value is not published yet.
    fn open_pending(&self, who: Caller, open: &Arc<OpenInode>, flags: i32) -> Result<OpenedFile> {
        let writing = open.writing.clone().filter(|_| !open.is_cancelled()).ok_or_else(stale_entry)?;
        let open = self.enter_again(open)?;
        if flags & libc::O_ACCMODE != libc::O_WRONLY {
            writing.integrity.note_readable();
        }
        if !writes(flags) {
            return self.answer(open, Arc::clone(&writing.file), None, flags);
        }
        // Nothing may fail once the handle is counted.
        let (attr, _) = self.open_attr(&open)?;
        writing.join(self.opens.processes.of(who), Flags(flags))?;
        let size = if Flags(flags).truncates() { 0 } else { attr.size };
        Ok(self.add_writer(open, writing, FileAttr { size, ..attr }, flags))
    }
}

/// The kernel's part is played: it opens a new inode for a process that has not looked its name up.
#[cfg(test)]
mod tests {
    use std::io::Write;

    use fuser::INodeNo;

    use super::*;
    use crate::fuse::namespace::entry::LookupResult;
    use crate::fuse::open_files::retried_lookups::tests::{open_inode, quiet};
    use crate::fuse::writes::ticket::Call;

    /// No threads of the system have these numbers, so nothing is found out about them.
    const MAKER: Caller = Caller::new(0, 0, u32::MAX - 1);
    const STRANGER: Caller = Caller::new(0, 0, u32::MAX - 2);

    fn half_written(fs: &Arc<Fs>) -> Arc<OpenInode> {
        let named = fs.named(MAKER, INodeNo::ROOT, b"key").unwrap();
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC;
        let made = fs.create_in(MAKER, &named, (0o644, 0), flags, &OpenReply::Nobody).unwrap().open;
        (&*made.file).write_all(b"half").unwrap();
        made
    }

    fn refusal(fs: &Arc<Fs>, made: &OpenInode, flags: i32) -> Option<Kind> {
        open_inode(fs, STRANGER, made.node, flags).err().map(|e| e.kind())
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
        fs.request_retry(
            Caller { call: Call::Open(Flags(libc::O_RDONLY)), ..STRANGER },
            crate::store::NOWHERE,
        );
        misses(&fs, b"another");
        let made = half_written(&fs);
        fs.unlink(MAKER, INodeNo::ROOT, b"key").unwrap();
        assert_eq!(refusal(&fs, &made, libc::O_RDONLY), Some(Kind::Stale));
    }
}
