//! Starts a mount, runs its session, and ends it without hanging. This folder builds all components, and alone knows `Fs`.

mod dispatch;
mod fs;
mod in_hand;
mod init;

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fuser::{Config, MountOption, Session, SessionACL};

use super::event_loops::{self, EventLoopCounts};
use super::hand_over::ConnectionReleasePlan;
use super::inodes::InodeNumberMap;
use super::kernel_cache::declared_tenants::TenantsFileApplier;
use super::kernel_cache::invalidate::Invalidator;
use super::kernel_cache::{boundary, inherited, probe, store_events};
use super::takeover::backings::BackingFileRegistry;
use super::takeover::take::Takeover;
use super::virtual_files::streams;
use super::{cut_off, passthrough, read_window};
use crate::config::{DirectIo, MountSettings, Passthrough};
use crate::control::removals::Removals;
use crate::control::report::MountFacts;
use crate::error::{Error, Kind, Result};
use crate::os::kernel::{self, FuseKernelFeature};
use crate::os::lending::IdmapUserNamespace;
use crate::os::mounts::{
    attach_or_replace_mount, connection_at, connection_number_of, create_detached_mount, detach_as_any_user,
};
use crate::os::{self, device, idmap, notify};
use crate::store::names::tenants::lives::NEW_TENANT_MODE;
use crate::store::{ROOT, Store};
use crate::sync::{Condvar, Mutex};
use fs::Fs;
use in_hand::Dispatcher;

/// Lets the tests of other modules name the private `Fs`.
#[cfg(test)]
pub(super) type TestFs = Fs;

/// How long a mount that was told to stop waits for files that are still open.
const OPEN_FILES_GRACE_AT_STOP: Duration = Duration::from_secs(1);

/// A live mount.
pub struct Mount {
    session: Session<Dispatcher>,
    fs: Arc<Fs>,
    end: Arc<SessionEndState>,
    mountpoint: PathBuf,
    answer: Option<Vec<u8>>,
    loops: usize,
    connection: Option<u32>,
}

/// Ends a mount from another thread.
#[derive(Clone)]
pub struct Stopper {
    end: Arc<SessionEndState>,
    mountpoint: PathBuf,
    number: u32,
    release_plan: Option<ConnectionReleasePlan>,
}

#[derive(Default)]
struct SessionEndState {
    is_told_to_stop: AtomicBool,
    /// Whether the connection has been handed over to another daemon.
    is_handed_over: AtomicBool,
    /// The session's result, once it has ended.
    over: Mutex<Option<Result<()>>>,
    changed: Condvar,
}

impl Stopper {
    /// Detaches the mount, also with files open; `run` returns soon after. Readers keep what they have open.
    pub fn stop(&self) {
        if !self.end.is_told_to_stop.swap(true, Ordering::SeqCst) {
            let at = self.mountpoint.display();
            match detach_as_any_user(&self.mountpoint, self.number) {
                Ok(true) => {}
                Ok(false) => log::info!("not unmounting {at}: another filesystem is mounted there now"),
                Err(e) if matches!(e.kind(), Kind::Busy | Kind::NotPermitted) => log::warn!("{e}"),
                Err(e) => log::info!("{e}"),
            }
        }
        self.end.changed.notify_all();
    }

    /// Whether [`Stopper::leave`] has let go of the connection.
    pub(crate) fn has_handed_over_connection(&self) -> bool {
        self.end.is_handed_over.load(Ordering::SeqCst)
    }

    /// Lets go of the connection for another daemon to take over. `run` returns soon after. If the hand-over fails, this
    /// daemon goes on serving.
    pub fn leave(&self) {
        let Some(release_plan) = &self.release_plan else {
            return log::warn!("SIGUSR1 is ignored: a hand-over to a new daemon needs --supervise");
        };
        match release_plan.release_to_next_daemon(&self.mountpoint, self.number) {
            Ok(()) => {
                self.end.is_handed_over.store(true, Ordering::SeqCst);
                self.end.changed.notify_all();
            }
            Err(e) => log::error!("the mount is not handed on: {e}"),
        }
    }
}

fn fuse_session_config(
    store: &Store,
    settings: &MountSettings,
    loops: EventLoopCounts,
    is_handed: bool,
) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(store.path().to_string_lossy().into_owned()),
        // This must be a custom option, since fuser leaves its own subtype option out when root mounts.
        MountOption::CUSTOM("subtype=fencefs".into()),
        MountOption::NoDev,
    ];
    if !settings.only_root_sees_it() {
        config.mount_options.push(MountOption::DefaultPermissions);
    }
    for option in &settings.kernel_options {
        config.mount_options.push(match option.as_str() {
            "ro" => MountOption::RO,
            "noexec" => MountOption::NoExec,
            "exec" => MountOption::Exec,
            "noatime" => MountOption::NoAtime,
            "atime" => MountOption::Atime,
            "sync" => MountOption::Sync,
            "dirsync" => MountOption::DirSync,
            "suid" => MountOption::Suid,
            "rw" | "dev" | "nodev" | "nosuid" => continue,
            other => MountOption::CUSTOM(other.into()),
        });
    }
    if !config.mount_options.contains(&MountOption::Suid) {
        config.mount_options.push(MountOption::NoSuid);
    }
    config.acl = if settings.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(loops.all);
    // A hand-over replaces the event loops' descriptor, so on a supervised connection they must all share one.
    config.clone_fd = !is_handed;
    config
}

fn choose_event_loop_counts(
    store: &Store,
    settings: &MountSettings,
    wanted: Option<usize>,
) -> EventLoopCounts {
    let copies = match settings.passthrough {
        Passthrough::Auto => !passthrough::probe_on_temporary_mount(store.path(), &store.disk, &store.writer),
        mode => mode == Passthrough::Off,
    };
    EventLoopCounts::new(wanted, std::thread::available_parallelism().map_or(1, usize::from), copies)
}

/// Whether to allow idmapped mounts. A connection keeps what its first daemon chose.
fn choose_idmap(is_wanted: bool, takeover: Option<&Takeover>) -> Result<bool> {
    let is_allowed = takeover.and_then(Takeover::allows_idmap).unwrap_or(is_wanted);
    if is_allowed != is_wanted {
        let state = if is_allowed { "on" } else { "off" };
        log::warn!(
            "--allow-idmap stays {state}, as in the mount that was taken over; unmount and mount again to change it"
        );
    }
    if is_allowed && !idmap::is_proc_of_own_pid_namespace() {
        let why = "--allow-idmap needs the /proc of the daemon's own PID namespace to identify users; mount that at /proc";
        return Err(Error::new(Kind::Unsupported, why));
    }
    Ok(is_allowed)
}

impl Mount {
    /// Chooses the rules for writers with O_DIRECT. Called before [`Mount::run`].
    pub(crate) fn set_direct_io(&self, rules: DirectIo) {
        self.fs.opener.set_direct_io(rules);
    }

    /// Sets `--uncached-writes`. Called before [`Mount::run`].
    pub(crate) fn set_uncached_writes(&self, is_uncached: bool) {
        self.fs.opener.set_uncached_writes(is_uncached);
    }

    /// Sets `--defer-temp-files`. Called before [`Mount::run`].
    pub(crate) fn set_defers_temp_files(&self, defers: bool) {
        self.fs.publisher.set_defers_temp_files(defers);
    }

    /// Starts passing records' descriptors to clients, or notes for the status why it cannot. Called before [`Mount::run`].
    pub(crate) fn start_passing_record_fds_to_clients(&self, users: Result<IdmapUserNamespace>) {
        let refusal = users
            .and_then(|users| self.fs.lender.enable_descriptor_passing(&users))
            .err()
            .map(|e| e.to_string());
        refusal.iter().for_each(|why| log::info!("the client library gets no lent descriptors: {why}"));
        if let Some(serving) = &mut *self.fs.removals.serving.lock() {
            (serving.lending, serving.lending_off_reason) = (Some(refusal.is_none()), refusal);
        }
    }

    pub(crate) fn tenants_file_applier(&self) -> TenantsFileApplier {
        TenantsFileApplier::new(&self.fs.shared.cache)
    }

    /// Returns a function that reports the current facts about this mount, for the status.
    pub fn facts(&self) -> impl Fn() -> MountFacts + Send + Sync + 'static {
        let files = Arc::clone(&self.fs.virtual_files);
        move || files.mount_facts(&crate::scope::Audience::Store)
    }

    /// Mounts a store at `mountpoint`, or serves the connection of `takeover`. If `replaced` names the connection of a dead
    /// mount there, the new mount takes its place. The mount is live when this returns.
    pub(crate) fn new(
        removals: Arc<Removals>,
        (mountpoint, replaced): (&Path, Option<u32>),
        settings: &MountSettings,
        mut takeover: Option<Takeover>,
        wants_idmap: bool,
        wanted_loops: Option<usize>,
    ) -> Result<Mount> {
        probe::probe_and_record_kernel_features();
        let allows_idmap = choose_idmap(wants_idmap, takeover.as_ref())?;
        let store = Arc::clone(removals.store());
        let top = match &settings.tenant {
            Some(tenant) => store.tree.tenant_node(tenant).or_else(|_| {
                let uid = rustix::process::geteuid().as_raw();
                let gid = rustix::process::getegid().as_raw();
                store.tenants.make_tenant(tenant.as_str().as_bytes(), NEW_TENANT_MODE, uid, gid)
            })?,
            None => ROOT,
        };
        let loops = choose_event_loop_counts(&store, settings, wanted_loops);
        let config = fuse_session_config(&store, settings, loops, takeover.is_some());
        let acl = config.acl;
        let connection = takeover.as_ref().map(Takeover::connection);
        let journal = takeover.as_ref().map(Takeover::journal_file).transpose()?;
        let notes = takeover.as_ref().map(Takeover::journal_file).transpose()?;
        let was_served = takeover.as_ref().is_some_and(Takeover::had_earlier_daemon);
        // The inode of the supervisor's journal file identifies the connection, whose own number the kernel may reuse.
        let identity = journal.as_ref().map(|journal| os::stat(journal).map(|attr| attr.ino)).transpose()?;
        let inodes = match takeover.as_mut().zip(journal) {
            Some((takeover, journal)) => InodeNumberMap::from_previous_daemons_journal(
                &store,
                top,
                takeover.incarnation(),
                journal,
                takeover.make_missing.take(),
            )?,
            None => InodeNumberMap::new(&store, top),
        };
        inodes.add_saved_puts(&store.survivors.read_saved_puts(), identity);
        let fs = Fs::new(removals, settings, inodes, loops)?;
        if allows_idmap {
            fs.idmap.allow();
        }
        let requests = Dispatcher::new(&fs);
        let failed = |e| Error::os(format!("cannot mount at {}", mountpoint.display()), e);
        let mut unseen = None;
        let (session, answer) = match (takeover, replaced) {
            (Some(takeover), _) => {
                takeover.start_session(requests, config).map(|(session, answer)| (session, Some(answer)))?
            }
            (None, None) => (Session::new(requests, mountpoint, &config).map_err(failed)?, None),
            (None, Some(_)) => {
                // The dead mount stays until this one answers.
                let device = device::open_device()?;
                let mount = create_detached_mount(&device, fs.store.path(), settings)
                    .map_err(|e| failed(e.into()))?;
                unseen = Some(mount);
                (Session::from_fd(requests, device, acl, config).map_err(failed)?, None)
            }
        };
        let number = connection.map_or_else(
            || unseen.as_ref().map_or_else(|| connection_at(mountpoint), connection_number_of),
            Ok,
        );
        if let Ok(number) = number {
            fs.shared.cache.set_mount(mountpoint.to_owned(), number);
        }
        if allows_idmap {
            fs.idmap.set_connection(number.map_err(|e| failed(e.into()))?);
        }
        let mount = Mount {
            session,
            fs,
            end: Arc::default(),
            mountpoint: mountpoint.to_owned(),
            answer,
            loops: loops.all,
            connection,
        };
        let device = Arc::new(mount.session.as_fd().try_clone_to_owned().map_err(failed)?);
        if let Some(notes) = notes {
            let backings = BackingFileRegistry::open(&notes, was_served, &device)?;
            mount.fs.opener.set_backing_id_registry(backings);
        }
        let first_backing_id = mount.probe_passthrough()?;
        if !mount.fs.shared.opens.is_passthrough_enabled() {
            mount
                .fs
                .shared
                .opens
                .has_wide_window
                .store(number.is_ok_and(read_window::widen_read_ahead_if_needed), Ordering::Relaxed);
        }
        mount.probe_notifications();
        if kernel::is_feature_missing(FuseKernelFeature::Epoch) {
            mount.fs.shared.inodes.journal_all_inodes();
        }
        mount.fs.shared.cache.connect(&mount.session, Arc::clone(&device))?;
        let for_events = Invalidator::new(&mount.session);
        if mount.fs.shared.inodes.follows_another_daemon() {
            inherited::start_invalidating_inherited_dirs(
                &mount.fs.shared.cache,
                Invalidator::new(&mount.session),
            )?;
            mount.fs.retrier.adopt_previous_daemons_retries();
            mount.fs.opener.adopt_earlier_daemons_open_inodes(mount.fs.stand_in.is_some())?;
        }
        if let Some((backings, first)) = mount.fs.opener.backing_id_registry().zip(first_backing_id) {
            backings.release_earlier_daemons_backing_files(first)?;
        }
        store_events::start_forwarding_store_events(
            &mount.fs.shared.cache,
            &mount.fs.shared.workers,
            for_events,
        )?;
        stall!("mount.revoker");
        cut_off::register_revoker_with_store(&mount.fs.revoker, mountpoint, &device, identity);
        event_loops::start_checking_for_free_loop(
            &mount.fs.event_loops,
            Dispatcher::weak_factory(&mount.fs),
            device,
            acl,
        );
        streams::subscribe_to_removal_results(&mount.fs.virtual_files);
        boundary::register_removal_callbacks(&mount.fs.shared.cache);
        unseen.map_or(Ok(()), |unseen| attach_or_replace_mount(unseen, mountpoint, replaced))?;
        Ok(mount)
    }

    /// Tests passthrough with a file of this store. A failure turns it off, or is an error with `--passthrough on`.
    /// Returns this daemon's first backing ID.
    fn probe_passthrough(&self) -> Result<Option<u32>> {
        let wanted = self.fs.shared.settings.passthrough;
        if wanted == Passthrough::Off {
            log::info!(
                "no kernel passthrough (--passthrough off): all reads and writes go through the daemon"
            );
            return Ok(None);
        }
        let tried = if self.fs.shared.opens.is_passthrough_enabled() {
            let file = self.fs.store.writer.create_unlinked_probe_file()?;
            match self.fs.opener.backing_id_registry() {
                Some(backings) => backings.probe_and_get_first_backing_id(&self.session, &file),
                None => passthrough::try_register_backing_file(&self.session, &file),
            }
        } else {
            let release = kernel::release_name();
            let why =
                format!("it needs Linux 6.9, built with CONFIG_FUSE_PASSTHROUGH, and this is {release}");
            Err(Error::new(Kind::Unsupported, why))
        };
        match tried {
            Ok(first) => Ok(Some(first)),
            Err(why) if wanted == Passthrough::On => {
                let or = if why.kind() == Kind::NotPermitted { ", or as root" } else { "" };
                let sentence =
                    format!("kernel passthrough cannot work here: {why} (mount with --passthrough auto{or})");
                Err(Error::new(Kind::Unsupported, sentence))
            }
            Err(why) => {
                log::info!(
                    "no kernel passthrough ({why}): all reads and writes go through the daemon, which is slower"
                );
                self.fs.shared.opens.set_passthrough(false);
                Ok(None)
            }
        }
    }

    /// Tries each kind of notification, which is harmless before the first request, and logs what the kernel lacks.
    fn probe_notifications(&self) {
        let device = self.session.as_fd();
        let probes = [
            (FuseKernelFeature::Resend, notify::resend(device)),
            (FuseKernelFeature::Epoch, notify::increment_dentry_epoch(device)),
            (FuseKernelFeature::Prune, notify::prune(device, &[])),
        ];
        probes
            .into_iter()
            .filter(|(_, sent)| sent.is_err())
            .for_each(|(f, _)| kernel::mark_feature_missing(f));
        let missing: Vec<String> =
            kernel::missing_fuse_features().into_iter().map(FuseKernelFeature::describe).collect();
        if !missing.is_empty() {
            let is_slower = kernel::is_feature_missing(FuseKernelFeature::Passthrough)
                && self.fs.shared.settings.passthrough != Passthrough::Off;
            let level = if is_slower { log::Level::Warn } else { log::Level::Info };
            log::log!(level, "Linux {} lacks {}", kernel::release_name(), missing.join("; "));
        }
    }

    /// This daemon's answer to the kernel's INIT, which later daemons must repeat. `None` if no daemon can take over.
    pub fn answer(&self) -> Option<&[u8]> {
        self.answer.as_deref()
    }

    /// Returns a handle that ends this mount from another thread.
    pub fn stopper(&self) -> Result<Stopper> {
        let release_plan = self
            .connection
            .map(|_| ConnectionReleasePlan::new(&self.fs.hand_over, &self.session, self.loops));
        let end = Arc::clone(&self.end);
        let mountpoint = self.mountpoint.clone();
        let number = self.connection.map_or_else(|| connection_at(&mountpoint), Ok);
        let number = number.map_err(|e| Error::os("cannot read the device number of the new mount", e))?;
        Ok(Stopper { end, mountpoint, number, release_plan: release_plan.transpose()? })
    }

    /// Serves until the mount is gone: unmounted by anyone, aborted, or stopped.
    pub fn run(self) -> Result<()> {
        let Mount { session, fs, end, .. } = self;
        let tell = Arc::clone(&end);
        let serve = move || {
            let result = session.run().map_err(|e| Error::os("the FUSE session ended", e));
            *tell.over.lock() = Some(result);
            tell.changed.notify_all();
        };
        crate::sync::spawn("fencefs-session", serve)?;
        let mut over = end.over.lock();
        let mut deadline = None;
        while over.is_none() && !end.is_handed_over.load(Ordering::SeqCst) {
            if end.is_told_to_stop.load(Ordering::SeqCst) {
                let until = *deadline.get_or_insert_with(|| Instant::now() + OPEN_FILES_GRACE_AT_STOP);
                if end.changed.wait_until(&mut over, until).timed_out() {
                    log::info!(
                        "unmounted while files were still open; the daemon exits, and those files may fail"
                    );
                    break;
                }
            } else {
                end.changed.wait(&mut over);
            }
        }
        drop(over);
        fs.shared.cache.disconnect();
        fs.publisher.settle_closed_values();
        fs.publisher.publish_all_deferred();
        fs.shared.workers.removal_wait_queue().close_and_drop_jobs();
        fs.virtual_files.end_waiters_at_unmount();
        fs.store.survivors.snapshot_open_files_at_mount_end();
        fs.shared.opens.discard_all_pending_writes();
        end.over.lock().take().unwrap_or(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Coordinator, StoreSettings};
    use crate::fuse::inodes::inherited::InheritedInodes;
    use crate::fuse::takeover::take::ConnectionInfo;
    use crate::store::Owner;

    /// The connections and the journal that a daemon of 0.8.0 leaves to the next one.
    const OF_LAST_RELEASE: &str = include_str!("../../../mount-tests/fixtures/taken-over-f16ee166");

    /// After an upgrade, the new version takes over the old version's mount, so open files and working directories survive.
    #[test]
    fn a_mount_of_an_earlier_version_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let settings = StoreSettings::default();
        let removals = Removals::open(&store, &settings, &Coordinator::Local, &mut |_, _| {}).unwrap();
        let (connections, journal) = OF_LAST_RELEASE.split_once("\n\n").unwrap();
        let mut met = 0;
        for (name, handed) in connections.lines().map(|line| line.split_once(' ').unwrap()) {
            let settings = MountSettings {
                allow_other: name != "private",
                passthrough: if name == "copying" { Passthrough::Off } else { Passthrough::Auto },
                ..MountSettings::default()
            };
            if name == "private" && !settings.only_root_sees_it() {
                eprintln!("skipped: needs root");
                continue;
            }
            let inodes = InodeNumberMap::new(removals.store(), ROOT);
            let loops = choose_event_loop_counts(removals.store(), &settings, None);
            let fs = Fs::new(Arc::clone(&removals), &settings, inodes, loops).unwrap();
            let handed: ConnectionInfo = handed.parse().unwrap();
            let config = fuse_session_config(removals.store(), &settings, loops, true);
            let (_session, answer) =
                handed.start_session_by_replaying_init(Dispatcher::new(&fs), config).unwrap();
            assert!(handed.accepts_init_reply(&answer), "{name}: {answer:?} is another answer than {handed}");
            met += 1;
        }
        assert!(met > 1);

        let store = removals.store();
        let owner = Owner { mode: 0o755, uid: 0, gid: 0 };
        let a = store.tenants.make_tenant(b"a", 0o755, 0, 0).unwrap();
        let [d, f] = [&b"d"[..], b"f"].map(|name| store.namespace.make_dir(a, name, owner).unwrap());
        let sub = store.namespace.make_dir(d, b"sub", owner).unwrap();
        let known = InheritedInodes::from_journal_text(store, ROOT, journal, None);
        let stands_for = [4, 6, 7, 10, 9].map(|number| known.directory_for_request(number));
        assert_eq!(stands_for, [Some(a), Some(d), Some(sub), Some(f), None]);
        assert!(known.cookies.is_some(), "it ended in order");
        removals.close().unwrap();
    }
}
