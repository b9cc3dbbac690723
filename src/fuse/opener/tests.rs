//! Tests of opens without a kernel. The tests send the requests that the kernel would send.

use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use shuttle::thread;

use super::handles::{OpenReply, OpenRequest};
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::access::permissions::ModeAndUmask;
use crate::fuse::caller::Caller;
use crate::fuse::mount::TestFs;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::scheduler::schedule::retry_on_lost_race;
use crate::fuse::tests::quiet;
use crate::fuse::writes::OpenFileFlags;
use crate::fuse::writes::ticket::RetriedCallKind;
use crate::key::RecordKind;
use crate::os::{self, RenameHow};
use crate::store::Writer;
use crate::store::{self, NodeId, Owner};
use crate::sync::scheduled::{explore_interleavings, find_failing_interleaving};

// Opens that race with replacements of the key, in the orders that a scheduler chooses. Like the kernel, the test looks a
// path up and opens the inode, and does both once more after ESTALE.

const OWNER: Owner = Owner { mode: 0o644, uid: 0, gid: 0 };
/// No real thread has this id, so /proc tells the daemon nothing about the caller.
const READER: Caller = Caller::new(0, 0, u32::MAX - 1);

/// Replaces the key, as an overwrite does or as a temporary file and its rename do.
fn replace(fs: &TestFs, value: u32, renames: bool) {
    let name: &[u8] = if renames { b"temporary" } else { b"key" };
    let mut staged =
        fs.store.writer.stage(fs.shared.inodes.mount_root_node(), name, RecordKind::File, OWNER).unwrap();
    (&**staged.file()).write_all(&value.to_le_bytes()).unwrap();
    fs.store.writer.publish(&mut staged, Writer::Closed).unwrap();
    if renames {
        fs.store
            .namespace
            .rename(
                (fs.shared.inodes.mount_root_node(), name),
                (fs.shared.inodes.mount_root_node(), b"key"),
                RenameHow::Replace,
                None,
            )
            .unwrap();
    }
}

fn open_inode(fs: &Arc<TestFs>, who: Caller, id: NodeId, flags: i32) -> Result<OpenedFile> {
    let who = fs.retrier.match_request_to_retry(who, RetriedCallKind::Open(OpenFileFlags(flags)), id);
    let op = OpenRequest { who, flags: OpenFileFlags(flags), reply: &OpenReply::Nobody };
    fs.opener.end_or_request_estale_retry(
        who,
        id,
        retry_on_lost_race(|| fs.opener.open_node_found_by_lookup(op, id)),
    )
}

/// Does what the kernel does for open(2), with its one retry. `looked` runs between each lookup and its OPEN.
fn open(fs: &Arc<TestFs>, flags: i32, looked: fn(&TestFs)) -> Result<OpenedFile> {
    for _ in 0..2 {
        let found = retry_on_lost_race(|| {
            fs.resolver.resolve_for_estale_retry(READER, fs.shared.inodes.mount_root_node(), b"key")
        })?;
        assert!(!found.is_negative_entry(), "a key that is always there was not found");
        looked(fs);
        let NodeOrVirtualInode::Node(id) = fs.shared.inodes.classify_number(found.attr.ino) else {
            panic!("a value is no virtual file")
        };
        let done = open_inode(fs, READER, id, flags);
        fs.store.tree.release_references(id, 1);
        if !done.as_ref().is_err_and(|e| e.kind() == Kind::Stale) {
            return done;
        }
    }
    Err(Error::stale_inode())
}

fn close(fs: &TestFs, opened: &OpenedFile) {
    let handle = fs.shared.opens.take_handle(opened.fh.0).unwrap();
    if let Some(id) = handle.edits {
        fs.store.editor.end_edit(id, handle.file.file_after_write_blocking()).unwrap();
    }
    if let Some(writing) = &handle.writing {
        fs.publisher.discard(writing);
    }
    fs.publisher.end_inode_open(&handle.open);
}

/// Opens a key that another thread keeps replacing. Each open must succeed, with a value that was current during the call.
fn open_beside_replacements(fs: &Arc<TestFs>, looked: fn(&TestFs)) {
    replace(fs, 0, false);
    let newest = Arc::new(AtomicU32::new(0));
    let theirs = Arc::clone(fs);
    let replaced = Arc::clone(&newest);
    let writer = thread::spawn(move || {
        for value in 1..=4 {
            replace(&theirs, value, value % 2 == 0);
            replaced.store(value, Ordering::SeqCst);
        }
    });
    for flags in [libc::O_RDONLY, libc::O_RDWR] {
        let before = newest.load(Ordering::SeqCst);
        let opened = open(fs, flags, looked).expect("an open was sent away twice");
        let mut value = [0; 4];
        fs.shared
            .opens
            .handle(opened.fh.0)
            .unwrap()
            .file
            .file_after_write_blocking()
            .read_exact_at(&mut value, 0)
            .unwrap();
        assert!(u32::from_le_bytes(value) >= before, "{value:?} is older than {before}");
        close(fs, &opened);
    }
    writer.join().unwrap();
    assert!(fs.opener.shared.retries.is_empty(), "somebody is expected who was served");
    assert_eq!(fs.store.tree.check_index_consistency(), [""; 0]);
}

#[test]
fn in_every_order_an_open_beside_replacements_is_served() {
    let (_dir, fs) = quiet();
    explore_interleavings(200, move || open_beside_replacements(&fs, |_| ()));
}

/// The inode's reader uses the page cache, which the kernel cuts or pads to the length in any reply about that inode.
#[test]
fn in_no_order_is_an_open_inode_told_its_successors_length() {
    let (_dir, fs) = quiet();
    explore_interleavings(200, move || {
        replace(&fs, 0, false);
        let id = fs.store.child(fs.shared.inodes.mount_root_node(), b"key").unwrap();
        fs.store.editor.truncate(id, 2).unwrap();
        fs.store.tree.add_reference(id).unwrap();
        let theirs = Arc::clone(&fs);
        let asker = thread::spawn(move || {
            theirs.view.attr_of(id, Caller::new(0, 0, READER.tid - 1)).unwrap().attr.size
        });
        let opened = open(&fs, libc::O_RDONLY, |_| ()).unwrap();
        replace(&fs, 1, false);
        assert_eq!(asker.join().unwrap(), 2);
        close(&fs, &opened);
        fs.store.tree.release_references(id, 1);
    });
}

/// The open has used its one retry after ESTALE on a key that was unlinked, and finds the key created again.
#[test]
fn an_overwrite_that_cannot_get_its_own_inode_cuts_no_reader_off() {
    let (_dir, fs) = quiet();
    let flags = libc::O_WRONLY | libc::O_TRUNC;
    let writer = Caller::new(0, 0, READER.tid - 1);
    replace(&fs, 0, false);
    let reader = open(&fs, libc::O_RDONLY, |_| ()).unwrap();
    let overwrite = || {
        fs.retrier.request_retry(
            Caller { call: RetriedCallKind::Open(OpenFileFlags(flags)), ..writer },
            store::NOWHERE,
        );
        fs.resolver.resolve_for_estale_retry(writer, fs.shared.inodes.mount_root_node(), b"key").unwrap();
        open_inode(&fs, writer, reader.node(), flags).err().map(|e| e.errno())
    };
    assert_eq!(overwrite(), Some(libc::EBUSY));
    close(&fs, &reader);
    assert_eq!(overwrite(), None);
}

/// Plants a fault: the value that the retry's lookup has found is not kept open.
#[test]
fn an_open_that_is_overtaken_again_and_again_is_found() {
    let (_dir, fs) = quiet();
    let forgets = |fs: &TestFs| fs.opener.shared.retries.forget_kept_open();
    let found = find_failing_interleaving(200, move || open_beside_replacements(&fs, forgets));
    assert!(found.contains("sent away twice"), "{found}");
}

// Like the kernel, these tests open a new inode for a process that has not looked its name up.

fn key() -> ParentInodeAndName {
    ParentInodeAndName::new(fuser::INodeNo::ROOT, "key")
}

/// No real threads have these ids, so /proc tells the daemon nothing about the callers.
const MAKER: Caller = Caller::new(0, 0, u32::MAX - 1);
const STRANGER: Caller = Caller::new(0, 0, u32::MAX - 2);

fn half_written(fs: &Arc<TestFs>) -> Arc<OpenInode> {
    let flags = OpenFileFlags(libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC);
    let op = OpenRequest { who: MAKER, flags, reply: &OpenReply::Nobody };
    let made = fs.opener.attempt_create(
        op,
        &fs.access.resolve_name_to_change(MAKER, &key()).unwrap(),
        ModeAndUmask { mode: 0o644, umask: 0 },
    );
    let made = Arc::clone(&made.unwrap().handle.open);
    (&**made.file.file_after_write_blocking()).write_all(b"half").unwrap();
    made
}

fn refusal(fs: &Arc<TestFs>, made: &OpenInode, flags: i32) -> Option<Kind> {
    open_inode(fs, STRANGER, made.node, flags).err().map(|e| e.kind())
}

fn misses(fs: &Arc<TestFs>, name: &[u8]) {
    assert!(
        fs.resolver
            .resolve_for_estale_retry(STRANGER, fs.shared.inodes.mount_root_node(), name)
            .unwrap()
            .is_negative_entry()
    );
}

#[test]
fn who_is_led_to_anothers_new_value_is_sent_back() {
    for flags in [libc::O_RDONLY, libc::O_RDWR, libc::O_WRONLY | libc::O_TRUNC] {
        let (_dir, fs) = quiet();
        let made = half_written(&fs);
        assert_eq!(refusal(&fs, &made, flags), Some(Kind::Stale));
        misses(&fs, b"key");
        assert_eq!(os::stat(&**made.file.file_after_write_blocking()).unwrap().size_bytes, 4);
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
    fs.retrier.request_retry(
        Caller { call: RetriedCallKind::Open(OpenFileFlags(libc::O_RDONLY)), ..STRANGER },
        crate::store::NOWHERE,
    );
    misses(&fs, b"another");
    let made = half_written(&fs);
    fs.directory_editor.unlink(MAKER, &key()).unwrap();
    assert_eq!(refusal(&fs, &made, libc::O_RDONLY), Some(Kind::Stale));
}
