//! Tests of the store alone, in a temporary directory on a real filesystem, without a mount.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempDir;

use super::records::open::OpenValue;
use super::{NodeId, Owner, ROOT, Staged, Store, StoreRoot};
use crate::config::StoreSettings;
use crate::error::{Kind, Result};
use crate::format::{layout, superblock::Superblock};
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::ledger::Pending;
use crate::os;
use crate::scope::Scope;
use crate::store::Writer;
use crate::store::base::threads::turn::Turn;
use crate::store::space::evictor::victims::EvictionRequester;
use crate::store::values::reader::get::ReadFrom;
use crate::sync::{Mutex, MutexGuard};

mod admission;
mod attach;
#[cfg(feature = "failpoints")]
mod attach_steps;
mod buckets;
#[cfg(feature = "failpoints")]
mod calls;
mod checkpoint;
mod checksum;
mod collision;
mod copied;
#[cfg(feature = "failpoints")]
mod crash;
#[cfg(feature = "failpoints")]
mod disk_work;
mod filesystem_quota;
mod finished;
mod fsck;
#[cfg(feature = "failpoints")]
mod gate;
mod growth;
mod hard_quota;
mod holdings;
mod horizon;
mod import;
mod large;
mod legacy_tree;
mod misfits;
mod nearby;
mod order;
mod packs;
mod pathless;
mod proof;
mod races;
mod ready_files;
mod recount;
mod recovery;
mod refusal;
mod removal;
#[cfg(feature = "failpoints")]
mod removal_steps;
#[cfg(feature = "failpoints")]
mod renamed;
mod renames;
mod reserve;
mod retention;
mod room;
mod schedules;
#[cfg(feature = "failpoints")]
mod simulation;
mod sizing;
mod staged;
mod ttl;
mod turns;
mod victims;
#[cfg(feature = "failpoints")]
mod write_errors;

/// Serialises the tests, because fail points and the hook that forces digest collisions are global to the process.
static GLOBAL: Mutex<()> = Mutex::new(());

/// The user who runs the tests. Only root could give a file to anybody else.
fn owner() -> Owner {
    Owner { mode: 0o644, uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

/// An open store in a directory of its own.
struct Bench {
    dir: TempDir,
    settings: StoreSettings,
    store: Option<Arc<Store>>,
    _global: MutexGuard<'static, ()>,
}

impl Store {
    /// Opens a value in place, as a program that goes on to change it.
    pub(super) fn begin_changing_edit(
        &self,
        id: NodeId,
    ) -> Result<Option<(Arc<std::fs::File>, crate::os::Attr)>> {
        self.editor.begin_edit(id, None, true).inspect(|_| self.editor.outdate_checksum(id))
    }

    /// Makes a tenant that belongs to the user who runs the tests.
    fn make_own_tenant(&self, name: &[u8], mode: u32) -> Result<NodeId> {
        self.tenants.make_tenant(name, mode, owner().uid, owner().gid)
    }

    /// Sets a tenant's quota, durably; `None` takes it away.
    pub(super) fn set_tenant_quota(&self, tenant: &Tenant, bytes: Option<u64>) -> Result<()> {
        self.tenants.change_tenant_limits(tenant, |limits| limits.quota_bytes = bytes)
    }

    /// Sets the bytes of a tenant that other tenants cannot evict, durably; `None` takes this reserve away.
    pub(super) fn set_tenant_reserve(&self, tenant: &Tenant, bytes: Option<u64>) -> Result<()> {
        self.tenants.change_tenant_limits(tenant, |limits| limits.reserve_bytes = bytes)
    }

    /// Sets how long a tenant's keys live after their last change, durably; `None` is for ever.
    pub(super) fn set_tenant_ttl(&self, tenant: &Tenant, seconds: Option<u64>) -> Result<()> {
        self.tenants.change_tenant_limits(tenant, |limits| limits.ttl_seconds = seconds)
    }
}

impl std::ops::Deref for Bench {
    type Target = Arc<Store>;

    fn deref(&self) -> &Arc<Store> {
        self.store.as_ref().expect("the store is open")
    }
}

impl Bench {
    fn new(settings: StoreSettings) -> Bench {
        Bench::at(tempfile::tempdir().unwrap(), settings)
    }

    /// Creates a store in tmpfs, for tests with many disk writes. Uses the disk if tmpfs has no user
    /// attributes (before Linux 6.6).
    fn in_memory(settings: StoreSettings) -> Bench {
        let keeps = |dir: &TempDir| {
            let opened = crate::os::Dir::open_root(dir.path());
            opened
                .and_then(|d| crate::os::xattr_set(&d, "user.test", b"1", crate::os::XattrMode::Set))
                .is_ok()
        };
        // Check the free space, because a container has only 64 MiB in /dev/shm.
        let has_room = |dir: &TempDir| {
            rustix::fs::statvfs(dir.path()).is_ok_and(|fs| fs.f_bavail * fs.f_frsize >= 1 << 30)
        };
        let dir = tempfile::tempdir_in("/dev/shm").ok().filter(keeps).filter(has_room);
        Bench::at(dir.unwrap_or_else(|| tempfile::tempdir().unwrap()), settings)
    }

    fn at(dir: TempDir, settings: StoreSettings) -> Bench {
        let global = GLOBAL.lock();
        let mut bench = Bench { dir, settings, store: None, _global: global };
        bench.open();
        bench
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    /// Opens the store and waits for the start's background work, which could otherwise run at any point in the test.
    fn open(&mut self) {
        self.store = Some(open_when_free(&self.root(), &self.settings).unwrap());
        while !crate::step::is_single_threaded() && *self.keeper.keeper_rounds.lock() == 0 {
            std::thread::yield_now();
        }
        self.remover.ownership_proof_task().join();
    }

    /// Drops the store without a clean stop, and waits until its background threads have released the lock.
    fn drop_store(&mut self) {
        self.store = None;
        if let Ok(lock) = std::fs::File::open(self.root().join("lock")) {
            while !crate::os::lock_exclusive(&lock).unwrap() {
                std::thread::yield_now();
            }
        }
    }

    fn reopen(&mut self) {
        self.drop_store();
        self.open();
    }

    fn close_and_reopen(&mut self) {
        self.close().unwrap();
        self.reopen();
    }

    /// Returns the path of the record of `key` in tenant `default`.
    fn record(&self, key: &[u8]) -> PathBuf {
        record_path(&self.root(), "default", key, RecordKind::File)
    }

    /// Sets or clears the immutable flag of a key's record. Returns whether `chattr` succeeded.
    fn set_immutable(&self, key: &[u8], on: bool) -> bool {
        let flag = if on { "+i" } else { "-i" };
        let done = std::process::Command::new("chattr").arg(flag).arg(self.record(key)).output();
        let done = done.is_ok_and(|o| o.status.success());
        if !done {
            report_lack_of("CAP_LINUX_IMMUTABLE and a filesystem with immutable files");
        }
        done
    }

    /// Asserts that the index is consistent, that its usage matches the disk, and that staging is empty.
    #[track_caller]
    fn sound(&self) {
        assert_sound(self);
    }
}

#[track_caller]
fn assert_sound(store: &Store) {
    assert_sound_with(store, 0);
}

/// Asserts that the index is consistent, that staging is empty, and that the usage is that of the records plus the
/// `legacy_bytes` of an attached Mooncake directory.
#[track_caller]
fn assert_sound_with(store: &Store, legacy_bytes: u64) {
    // Pause the background eviction thread: in mid-eviction a record is already deleted but still counted as usage.
    let _idle = store.keeper.keeper_rounds.lock();
    assert_eq!(store.tree.check_index_consistency(), [""; 0]);
    assert_eq!(
        store.quotas.usage(None).0,
        disk_bytes(store.path()) + legacy_bytes,
        "usage differs from the files"
    );
    assert_eq!(names_in(&store.path().join("data/.staging")), [""; 0]);
}

/// Asserts that the listing of every shard matches its tenant's ownership checksums, so that a removal could prove that the
/// records are the tenant's without opening any.
#[track_caller]
fn assert_known(store: &Store) {
    for tenant_epoch in store.tenant_epochs_in(&Scope::Global) {
        let levels = |entries: Vec<os::DirEntry>| entries.into_iter().map(|e| e.name);
        for upper in levels(tenant_epoch.dir.entries().unwrap()) {
            let dir = tenant_epoch.dir.open_dir_if_any(&upper).unwrap().unwrap();
            for lower in levels(dir.entries().unwrap()) {
                let entries = dir.open_dir(&lower).unwrap().entries().unwrap();
                let shard = tenant_epoch.shards.number([&upper, &lower]);
                let is_known = tenant_epoch
                    .known
                    .compare_with_listing(shard, &entries)
                    .matches_all_ownership_checksums();
                assert!(is_known, "{} {shard}: {entries:?}", tenant_epoch.tenant);
            }
        }
    }
}

/// Reports the test as skipped after a privileged call has failed. Root needs `what` for that call.
fn report_lack_of(what: &str) {
    eprintln!("skipped: needs {}", if os::privileges::is_root() { what } else { "root" });
}

fn open_when_free(root: &Path, settings: &StoreSettings) -> Result<Arc<Store>> {
    for _ in 0..1_000_000 {
        match open_store(root, settings) {
            Err(e) if e.kind() == Kind::Locked => std::thread::yield_now(),
            other => return other,
        }
    }
    open_store(root, settings)
}

fn open_store(root: &Path, settings: &StoreSettings) -> Result<Arc<Store>> {
    Store::open(StoreRoot::lock(root)?, settings, &[], &mut |_, _| {})
}

/// Opens a store with the `pending` removals, and waits until the store's lock file is free.
fn open_pending(root: &Path, settings: &StoreSettings, pending: &[Pending]) -> Result<Arc<Store>> {
    loop {
        match StoreRoot::lock_without_checking_removals(root) {
            Err(e) if e.kind() == Kind::Locked => std::thread::yield_now(),
            locked => return Store::open(locked?, settings, pending, &mut |_, _| {}),
        }
    }
}

fn tenant(name: &str) -> Tenant {
    Tenant::new(name.as_bytes()).unwrap()
}

fn key(bytes: &[u8]) -> Key {
    Key::new(bytes).unwrap()
}

fn record_path(root: &Path, tenant_name: &str, key: &[u8], kind: RecordKind) -> PathBuf {
    let tenant = tenant(tenant_name);
    let shards = Superblock::new().shards();
    root.join(shards.canonical_path(&tenant, Epoch(0), Digest::of(&tenant, key, kind)))
}

/// Returns the path of a shard of `epoch` that does not exist, and is not the shard of the record `name`.
fn free_shard(epoch: &Path, name: &str) -> PathBuf {
    let shards = Superblock::new().shards();
    let digest = Digest::parse(name.as_bytes()).unwrap();
    let mut others = (0..=u16::MAX).map(|n| Digest::from_u128(u128::from(n) << 112));
    let free =
        |other: &Digest| shards.of(*other) != shards.of(digest) && !epoch.join(shards.path(*other)).exists();
    epoch.join(shards.path(others.find(free).unwrap()))
}

fn default_dir(store: &Store) -> NodeId {
    store.tree.tenant_node(&Tenant::default_tenant()).unwrap()
}

/// Stages a value below a directory.
fn stage(store: &Arc<Store>, parent: NodeId, name: &[u8], value: &[u8]) -> Result<Staged> {
    let staged = store.writer.stage(parent, name, RecordKind::File, owner())?;
    (&**staged.file()).write_all(value).unwrap();
    Ok(staged)
}

/// Publishes a value below a directory.
fn put_in(store: &Arc<Store>, parent: NodeId, name: &[u8], value: &[u8]) -> Result<NodeId> {
    let mut staged = stage(store, parent, name, value)?;
    store.writer.publish(&mut staged, Writer::Closed)?;
    Ok(staged.node())
}

/// Publishes a value in tenant `default`.
fn put(store: &Arc<Store>, name: &[u8], value: &[u8]) -> Result<NodeId> {
    put_in(store, default_dir(store), name, value)
}

fn read(store: &Store, id: NodeId) -> Option<Vec<u8>> {
    let OpenValue { mut file, span, .. } = store.reader.open_value(id, None, ReadFrom::PageCache).unwrap()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    Some(match span {
        Some(span) => bytes[span.offset as usize..][..span.bytes as usize].to_vec(),
        None => bytes,
    })
}

/// The value of a key of tenant `default`; `None` is a miss.
fn get(store: &Store, name: &[u8]) -> Option<Vec<u8>> {
    store.records.find_key(&Tenant::default_tenant(), &key(name)).unwrap().and_then(|id| read(store, id))
}

/// Names of the values of tenant `default` itself, in the order of the directory.
fn names(store: &Store) -> Vec<String> {
    let listed = store.tree.list(default_dir(store), 0, usize::MAX).unwrap();
    listed.iter().map(|e| String::from_utf8_lossy(e.name).into_owned()).collect()
}

/// What one path of the tree holds.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Content {
    Dir,
    Link(Vec<u8>),
    Value { bytes: Vec<u8>, pinned: bool },
}

/// Everything that the store serves, by tenant and path.
fn tree(store: &Store) -> BTreeMap<(String, Vec<u8>), Content> {
    let mut found = BTreeMap::new();
    for entry in store.tree.list(ROOT, 0, usize::MAX).unwrap().iter() {
        let name = String::from_utf8_lossy(entry.name).into_owned();
        descend(store, &name, entry.node, b"", &mut found);
    }
    found
}

fn descend(
    store: &Store,
    tenant: &str,
    dir: NodeId,
    at: &[u8],
    found: &mut BTreeMap<(String, Vec<u8>), Content>,
) {
    for entry in store.tree.list(dir, 0, usize::MAX).unwrap().iter() {
        let path = if at.is_empty() { entry.name.to_vec() } else { [at, b"/", entry.name].concat() };
        let content = match entry.kind {
            RecordKind::Directory => {
                descend(store, tenant, entry.node, &path, found);
                Content::Dir
            }
            RecordKind::Symlink => Content::Link(store.reader.read_link(entry.node).unwrap()),
            RecordKind::File => match read(store, entry.node) {
                Some(bytes) => Content::Value { bytes, pinned: store.node(entry.node).is_pinned },
                None => continue,
            },
        };
        found.insert((tenant.to_owned(), path), content);
    }
}

/// Allocated bytes of every record file below the store.
fn disk_bytes(root: &Path) -> u64 {
    bytes_below(&root.join("data/t"))
}

/// Sums the allocated bytes of the records below `top`, which is `data/t` or `data/.trash`.
fn bytes_below(top: &Path) -> u64 {
    // Skip files that background eviction has deleted since they were listed.
    let allocated = |path: &PathBuf| {
        let found = path.symlink_metadata().ok()?;
        // During write-back ext4 reports too few blocks, which `os::stat` waits out.
        let again = (found.blocks() * 512 < found.len()).then(|| std::fs::File::open(path).ok()).flatten();
        let settled = again.and_then(|file| crate::os::stat(file).ok());
        Some(settled.map_or(found.blocks() * 512, |attr| attr.allocated_bytes()))
    };
    records_below(top).iter().filter_map(allocated).sum()
}

fn records(root: &Path) -> Vec<PathBuf> {
    records_below(&root.join("data/t"))
}

/// Lists every regular file in a shard below `top`. The paths have the form `<tenant>/<epoch>/<level>/<level>/<file>`
/// or, in the trash, `<generation>/<tenant@epoch>/...`.
fn records_below(top: &Path) -> Vec<PathBuf> {
    let mut level = vec![top.to_owned()];
    for depth in 0..5 {
        let mut next = Vec::new();
        for dir in level {
            for entry in std::fs::read_dir(dir).unwrap().map(|e| e.unwrap()) {
                let kind = entry.file_type().unwrap();
                if if depth < 4 { kind.is_dir() } else { kind.is_file() } {
                    next.push(entry.path());
                }
            }
        }
        level = next;
    }
    level
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<String> =
        entries.map(|e| e.unwrap().file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}
