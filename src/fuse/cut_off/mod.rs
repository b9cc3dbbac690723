//! `DescriptorRevoker` stops the descriptors of a value that was discarded for its growth, if one of them can read it, and
//! those of a removed file that is open for writing (`removed.rs`). It owns the aliases (see below), and the path of the
//! daemon's own mount.
//!
//! With passthrough the kernel reads and writes without asking the daemon. Both ways to stop that need a system call on the
//! inode, in the daemon's own mount. The call uses an *alias*: a random name in `.fencefs` that exists for that call.
//!
//! - **Refuse writes.** After an inode's attributes were set, its next write asks for `security.capability`, and removes
//!   that attribute if it exists. The daemon says that it exists, and fails the removal, which fails the write with the
//!   value's errno. Reads go on. This stops no write through a map, and ends with the daemon.
//! - **Revoke.** A look-up that gives the inode another generation makes the kernel mark it as bad for good: every read
//!   and write fails with EIO. Only then is the file truncated. This also works on an inode of an earlier daemon.

mod removed;

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fuser::{FileAttr, Generation, INodeNo};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};

use crate::channels::threads::{HELD_THREADS, WRITER_CUT_OFF_THREAD};
use crate::error::{Error, Kind, Result};
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::reply::negative_entry_attr;
use crate::fuse::shared::Shared;
use crate::key::RESERVED;
use crate::os;
use crate::os::device::Number;
use crate::store::NodeId;
use crate::store::Store;
use crate::store::base::open_writes::DescriptorDisablingMethod;
use crate::store::base::open_writes::StagedState;
use crate::store::values::survivors::descriptors::{Descriptors, FuseConnectionAndInode, OpenFile};
use crate::sync::Mutex;
use crate::workers::pool::Pool;

/// The attribute that the kernel asks for before a write.
pub(super) const CAPABILITY_XATTR: &str = "security.capability";
/// How many inodes have their descriptors revoked at once. Each needs a thread, which waits for the inode's current write.
const MAX_CONCURRENT_REVOCATIONS: usize = 16;
/// The pause after a failed attempt to revoke an inode's descriptors.
const REVOCATION_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The inode for which a temporary name in `.fencefs` stands, and what the system call on that name does to it.
#[derive(Debug, Clone, Copy)]
enum InodeAliasTarget {
    Node(NodeId, DescriptorDisablingMethod),
    /// An inode that an earlier daemon gave to the kernel. Its open descriptors are to be revoked.
    Earlier(INodeNo),
}

/// The temporary names in `.fencefs` by which the daemon reaches an inode, and the threads that make system calls on them.
struct InodeAliasTable {
    by_name: Mutex<HashMap<Box<[u8]>, InodeAliasTarget>>,
    pool: Pool,
    mount: OnceLock<Arc<WeakRevokerHandle>>,
}

tables!(InodeAliasTable { by_name, pool });

impl Default for InodeAliasTable {
    fn default() -> Self {
        InodeAliasTable {
            by_name: Mutex::default(),
            pool: Pool::with_threads_on_demand(WRITER_CUT_OFF_THREAD, MAX_CONCURRENT_REVOCATIONS),
            mount: OnceLock::new(),
        }
    }
}

/// Lets the store list and revoke this mount's descriptors. `connection` names a FUSE connection that outlives its daemons.
pub(super) fn register_revoker_with_store(
    revoker: &Arc<DescriptorRevoker>,
    mountpoint: &Path,
    device: &Arc<OwnedFd>,
    connection: Option<u64>,
) {
    let directory = mountpoint.join(String::from_utf8_lossy(RESERVED).as_ref());
    let mount = Arc::new(WeakRevokerHandle {
        revoker: Arc::downgrade(revoker),
        directory,
        device: Arc::downgrade(device),
        connection,
    });
    revoker.aliases.mount.get_or_init(|| Arc::clone(&mount));
    revoker.store.survivors.set_mount_descriptors(mount.clone());
    let of_removals = Arc::clone(&mount);
    let cleared = revoker.store.remover.set_revoke_writers_callback(Arc::new(move |tenants| {
        of_removals.revoker.upgrade().inspect(|revoker| revoker.store.survivors.save_all_puts());
        of_removals.revoke_writers(tenants)
    }));
    if !cleared.is_empty() {
        let mount = Arc::clone(&mount);
        revoker.aliases.pool.run(move || {
            if let Err(e) = mount.revoke_inherited_writers(&cleared) {
                log::warn!("a program may still read a file that a removal has deleted: {e}");
            }
        });
    }
    revoker.store.watch.set_disable_descriptors_callback(Arc::new(move |id, state, means| {
        mount
            .upgrade_to_revoker_and_path()
            .is_some_and(|(revoker, route)| revoker.begin_revoking(id, state, means, route))
    }));
}

/// The store's reference to the mount, which does not keep the mount alive.
struct WeakRevokerHandle {
    revoker: Weak<DescriptorRevoker>,
    directory: PathBuf,
    device: Weak<OwnedFd>,
    connection: Option<u64>,
}

impl WeakRevokerHandle {
    fn upgrade_to_revoker_and_path(&self) -> Option<(Arc<DescriptorRevoker>, OwnMountPathAndDevice)> {
        let revoker = self.revoker.upgrade()?;
        let device = self.device.upgrade()?;
        Some((revoker, OwnMountPathAndDevice { directory: self.directory.clone(), device }))
    }
}

impl Descriptors for WeakRevokerHandle {
    fn open_files(&self) -> Vec<OpenFile> {
        self.revoker.upgrade().map(|revoker| revoker.shared.opens.passthrough_files()).unwrap_or_default()
    }

    fn holder(&self, id: NodeId) -> Option<FuseConnectionAndInode> {
        Some(FuseConnectionAndInode {
            connection: self.connection?,
            inode: self.revoker.upgrade()?.shared.inodes.number(id).0,
        })
    }

    fn changed_puts(&self, is_last: bool) -> Option<String> {
        self.revoker.upgrade()?.shared.inodes.changed_puts(self.connection, is_last)
    }

    fn revoke(&self, holders: Vec<FuseConnectionAndInode>, done: Box<dyn FnOnce(Result<()>) + Send>) {
        let is_ours = holders.iter().all(|holder| Some(holder.connection) == self.connection);
        let Some((revoker, route)) = self.upgrade_to_revoker_and_path().filter(|_| is_ours) else {
            return done(Err(Error::new(Kind::Stale, "it was opened through an earlier mount")));
        };
        Arc::clone(&revoker).aliases.pool.run(move || {
            let revoke = |holder: &FuseConnectionAndInode| {
                revoker.make_syscall_on_inode_alias(InodeAliasTarget::Earlier(INodeNo(holder.inode)), &route)
            };
            done(
                holders
                    .iter()
                    .try_for_each(revoke)
                    .inspect_err(|_| std::thread::sleep(REVOCATION_RETRY_PAUSE)),
            );
        });
    }
}

/// The path of the mount's `.fencefs` and the mount's FUSE device, for a call on the daemon's own mount.
struct OwnMountPathAndDevice {
    directory: PathBuf,
    device: Arc<OwnedFd>,
}

/// Makes the open descriptors of a discarded value fail, by system calls on the daemon's own mount.
pub(super) struct DescriptorRevoker {
    aliases: InodeAliasTable,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(DescriptorRevoker { aliases } except { view, lookups, shared, store });

impl DescriptorRevoker {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
    ) -> Arc<Self> {
        Arc::new(DescriptorRevoker {
            aliases: InodeAliasTable::default(),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    /// Begins to disable a discarded value's descriptors. Returns whether its file may be truncated now.
    fn begin_revoking(
        self: &Arc<Self>,
        id: NodeId,
        state: &Arc<StagedState>,
        means: DescriptorDisablingMethod,
        route: OwnMountPathAndDevice,
    ) -> bool {
        let Some(open) = self.shared.opens.open_inode_of(id) else { return true };
        let cut = &open.uses.cut;
        cut.cause.get_or_init(|| Arc::clone(state));
        // Without passthrough the daemon fails the reads itself.
        if !cut.is_readable.load(Ordering::SeqCst)
            || open.backing.is_none() && means == DescriptorDisablingMethod::Revoke
        {
            cut.is_revoked.store(true, Ordering::SeqCst);
        }
        let is_revoked = cut.is_revoked.load(Ordering::SeqCst);
        let is_done = is_revoked
            || means == DescriptorDisablingMethod::RefuseWrites
                && cut.are_writes_refused.load(Ordering::SeqCst);
        if is_done || open.backing.is_none() || cut.is_under_way.swap(true, Ordering::SeqCst) {
            return is_revoked;
        }
        let revoker = Arc::clone(self);
        self.aliases.pool.run(move || {
            let cut = &open.uses.cut;
            match (revoker.make_syscall_on_inode_alias(InodeAliasTarget::Node(id, means), &route), means) {
                (Ok(()), DescriptorDisablingMethod::RefuseWrites) => cut.are_writes_refused.store(true, Ordering::SeqCst),
                (Ok(()), DescriptorDisablingMethod::Revoke) => {
                    log::warn!(
                        "a discarded value of tenant {} is emptied because its room is needed; the programs that have \
                         it open get EIO",
                        open.tenant_epoch.tenant
                    );
                    cut.is_revoked.store(true, Ordering::SeqCst);
                }
                (Err(e), _) => {
                    if !cut.has_failed.swap(true, Ordering::SeqCst) {
                        log::warn!("cannot stop a writer of tenant {}, whose file may go on growing: {e}", open.tenant_epoch.tenant);
                    }
                    std::thread::sleep(REVOCATION_RETRY_PAUSE);
                }
            }
            cut.is_under_way.store(false, Ordering::SeqCst);
        });
        false
    }

    fn make_syscall_on_inode_alias(
        &self,
        target: InodeAliasTarget,
        route: &OwnMountPathAndDevice,
    ) -> Result<()> {
        let name = uuid::Uuid::new_v4().simple().to_string();
        let path = route.directory.join(&name);
        self.aliases.by_name.lock().insert(name.as_bytes().into(), target);
        let called = call_in_thread_with_own_fd_table(route, None, || match target {
            InodeAliasTarget::Node(_, DescriptorDisablingMethod::RefuseWrites) => {
                let [last_access, last_modification] =
                    [UTIME_NOW, UTIME_OMIT].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
                let times = Timestamps { last_access, last_modification };
                rustix::fs::utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)
            }
            InodeAliasTarget::Node(_, DescriptorDisablingMethod::Revoke) => {
                rustix::fs::lstat(&path).map(drop)
            }
            // Use O_PATH, which fetches no attributes: only the earlier daemon knew this inode's attributes.
            InodeAliasTarget::Earlier(_) => {
                rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(drop)
            }
        });
        self.aliases.by_name.lock().remove(name.as_bytes());
        // Look the temporary name up once more. That fails now, which makes the kernel drop its entry.
        drop(call_in_thread_with_own_fd_table(route, None, || rustix::fs::lstat(&path).map(drop)));
        called
    }

    /// Runs `call` with the path of the daemon's own `.fencefs`. `kept` is the only descriptor that `call` can use.
    pub(super) fn make_syscall_on_own_mount(
        &self,
        kept: BorrowedFd<'_>,
        call: impl FnOnce(&Path) -> rustix::io::Result<()> + Send,
    ) -> Result<()> {
        let (_, route) = self
            .aliases
            .mount
            .get()
            .and_then(|mount| mount.upgrade_to_revoker_and_path())
            .ok_or_else(Error::no_key)?;
        call_in_thread_with_own_fd_table(&route, Some(Number::of(kept)), || call(&route.directory))
    }

    /// The attributes and the generation for a LOOKUP in `.fencefs`, if the name is a temporary alias of an inode.
    pub(super) fn lookup_temporary_inode_alias(&self, name: &[u8]) -> Option<Result<(FileAttr, Generation)>> {
        let target = *self.aliases.by_name.lock().get(name)?;
        let (id, means) = match target {
            InodeAliasTarget::Node(id, means) => (id, means),
            InodeAliasTarget::Earlier(ino) => {
                return Some(Ok((FileAttr { ino, ..negative_entry_attr() }, Generation(1))));
            }
        };
        let attr = || {
            let open = self.shared.opens.open_inode_of(id).ok_or_else(Error::no_key)?;
            Ok(self.view.value_attr(
                id,
                os::stat(&**open.file.file_after_write_blocking())?,
                self.store.node(id).is_named,
            ))
        };
        Some(
            self.lookups
                .with_raised_count(id, attr)
                .map(|attr| (attr, Generation((means == DescriptorDisablingMethod::Revoke).into()))),
        )
    }

    /// The error for the next passthrough write of an inode, if that is to fail.
    pub(super) fn passthrough_write_error(&self, ino: INodeNo) -> Option<Error> {
        let open = self
            .shared
            .opens
            .open_inode_of(self.shared.inodes.node_or_invalid_id(ino))
            .filter(|open| open.backing.is_some())?;
        open.uses.cut.cause.get().map(|state| state.failure_error())
    }
}

/// Runs a system call on the daemon's own mount, in a thread that has none of the daemon's descriptors but `kept`.
/// Otherwise a dying daemon would keep the FUSE device open while it waits for its own answer.
fn call_in_thread_with_own_fd_table(
    route: &OwnMountPathAndDevice,
    kept: Option<Number>,
    call: impl FnOnce() -> rustix::io::Result<()> + Send,
) -> Result<()> {
    let failed = |e| Error::os(format!("cannot reach the mount at {}", route.directory.display()), e);
    let device = Number::of(route.device.as_fd());
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(HELD_THREADS.to_owned());
        let running = thread
            .spawn_scoped(scope, || device.unshare_fd_table_keeping(kept.unwrap_or(device)).map(|()| call()))
            .map_err(failed)?;
        let called =
            running.join().map_err(|_| Error::new(Kind::Io(libc::EIO), "a thread has panicked"))??;
        called.map_err(|e| failed(e.into()))
    })
}
