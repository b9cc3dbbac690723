//! One run of the simulation: the store, its disk and the model, which advance together step by step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Verdict;
use super::actions::node;
use super::checks::{Account, Outcome, require};
use super::disk::{Disk, Injector};
use super::fairness::LaterPuts;
use super::isolation::{GUARDED, GUARDED_RESERVE_BYTES};
use super::limits::{Binding, MOST_KEYS};
use super::model::{Answer, Entry, Model, TENANTS, Tree, Value};
use super::open_files::OpenFiles;
use super::steps::{AfterFailure, Data, Fault, Op, Path, Step};
use crate::config::{Checksum, Durability, PolicyName, Quota, StoreSettings, TenantEviction, limits};
use crate::error::Kind;
use crate::ledger::Pending;
use crate::random::Random;
use crate::store::names::tenants::tenant_limits::TenantLimits;
use crate::store::tests::{attach, open_pending, packs, tenant};
use crate::store::{Staged, Store};

/// The most values that can be open for writing at once.
pub(super) const WRITERS: usize = 3;
pub(super) const STORE_QUOTA_BYTES: u64 = 512 << 10;
pub(super) const HIGH_WATERMARK_PERCENT: u8 = 90;
pub(super) const LOW_WATERMARK_PERCENT: u8 = 80;

/// The settings that a seed chooses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    durability: Durability,
    checksum: Checksum,
    policy: PolicyName,
    has_buckets: bool,
    has_large_directory: bool,
    /// The limit that this run drives the store to. `None` for a general run, which mixes all operations under the
    /// store's quota.
    pub(super) pressure: Option<Binding>,
    /// Whether the tenant [`GUARDED`] has reserved bytes and stays within them, so that it must never lose a value.
    is_guarded: bool,
}

impl Setup {
    pub(super) fn of(seed: u64) -> Setup {
        let mut random = Random(seed);
        Setup {
            durability: [Durability::Rename, Durability::Fsync][random.below(2)],
            checksum: [Checksum::Off, Checksum::On][random.below(2)],
            policy: [PolicyName::MqChain, PolicyName::Lru, PolicyName::Fifo][random.below(3)],
            has_buckets: random.below(3) == 0,
            has_large_directory: random.below(5) == 0,
            pressure: None,
            is_guarded: false,
        }
    }

    /// Returns the settings for a run in which one tenant stays within its reserved bytes.
    pub(super) fn guarded(seed: u64) -> Setup {
        Setup { has_buckets: false, has_large_directory: false, is_guarded: true, ..Setup::of(seed) }
    }

    /// Returns the settings for a run that drives the store to the limit `binding`.
    pub(super) fn pressing(seed: u64, binding: Binding) -> Setup {
        Setup { has_buckets: false, has_large_directory: false, pressure: Some(binding), ..Setup::of(seed) }
    }
}

/// A value that is open for writing.
pub(super) struct Writer {
    pub(super) staged: Staged,
    pub(super) tenant: &'static str,
    pub(super) data: Data,
    /// The value's tenant was cleared or deleted after the value was opened, so the value must never be published.
    pub(super) is_cancelled: bool,
    pub(super) has_failed_sync: bool,
}

pub(super) struct World<'a> {
    pub(super) disk: &'a Disk,
    settings: StoreSettings,
    pub(super) writers: [Option<Writer>; WRITERS],
    pub(super) open_files: OpenFiles,
    pub(super) is_guarded: bool,
    store: Option<Arc<Store>>,
    pub(super) model: Model,
    /// What each tenant used after the last step.
    pub(super) accounts: BTreeMap<&'static str, Account>,
    /// The generation of the last removal. This field and `pending`, the unacknowledged removals, stand in for the
    /// ledger.
    pub(super) generation: u64,
    pub(super) pending: Vec<Pending>,
    pub(super) is_full: bool,
    pub(super) binding: Binding,
    /// This run is meant to drive the store to the limit in `binding`.
    pub(super) is_under_pressure: bool,
    /// The last step was [`Op::Squeeze`].
    pub(super) is_squeezed: bool,
    pub(super) broken: Option<(&'static str, i32)>,
    /// An error was injected since the last start.
    pub(super) has_met_errors: bool,
    /// An edit was open after an error, and a checkpoint has carried its possibly wrong usage over to this start.
    pub(super) has_inherited_errors: bool,
    /// An in-place write ran into the full disk in this step, so only part of its data may have been written.
    pub(super) is_write_cut: bool,
    /// Tenants whose mkdir, rmdir or change of limits failed. The next start may find that operation done, or partly
    /// done.
    pub(super) in_doubt: BTreeSet<&'static str>,
    /// The declared limits of tenant `b`, while they do not fit.
    pub(super) waiting_limits: Option<TenantLimits>,
    /// Directories that pending removals must recreate, because their tenants are set to keep directories.
    pub(super) kept_dirs: BTreeSet<Path>,
    /// Directories that had no record before this step. A restart drops those that are empty.
    pub(super) unrecorded_dirs: Vec<Path>,
    /// What the attached Mooncake bucket files held at the beginning.
    pub(super) in_buckets: Tree,
    /// Values that were evicted in a step with an error, and may still be in their Mooncake bucket files.
    pub(super) left_in_buckets: BTreeSet<Path>,
}

impl<'a> World<'a> {
    pub(super) fn new(disk: &'a Disk, setup: Setup) -> World<'a> {
        crate::step::set_single_threaded(true);
        disk.wipe();
        crate::store::space::lifetimes::retention::TEST_CLOCK_ADVANCE_SECONDS
            .store(0, std::sync::atomic::Ordering::Relaxed);
        let Setup { durability, checksum, policy, has_buckets, has_large_directory, pressure, is_guarded } =
            setup;
        let binding = pressure.unwrap_or(Binding::Quota);
        let max_keys = (binding == Binding::MaxKeys).then_some(MOST_KEYS);
        let mut model = Model::default();
        model.tree.extend(TENANTS.map(|name| (Path::top(name), Entry::Dir)));
        let base = if has_buckets { write_buckets(disk, &mut model) } else { StoreSettings::default() };
        let quota = Quota::new(
            Some(binding.quota_bytes()),
            max_keys,
            Some(HIGH_WATERMARK_PERCENT),
            Some(LOW_WATERMARK_PERCENT),
        )
        .unwrap();
        let settings = StoreSettings { quota, durability, checksum, policy, keep_awake: false, ..base };
        let store = open_pending(&disk.store(), &settings, &[]).unwrap();
        for name in TENANTS.into_iter().filter(|name| store.tenant_epoch(&tenant(name)).is_err()) {
            store.make_own_tenant(name.as_bytes(), 0o755).unwrap();
        }
        let mut world = World {
            disk,
            settings,
            writers: Default::default(),
            open_files: OpenFiles::default(),
            is_guarded,
            store: Some(store),
            in_buckets: model.tree.clone(),
            left_in_buckets: BTreeSet::new(),
            model,
            accounts: BTreeMap::new(),
            generation: 0,
            pending: Vec::new(),
            is_full: false,
            binding,
            is_under_pressure: pressure.is_some(),
            is_squeezed: false,
            broken: None,
            has_met_errors: false,
            has_inherited_errors: false,
            is_write_cut: false,
            in_doubt: BTreeSet::new(),
            waiting_limits: None,
            kept_dirs: BTreeSet::new(),
            unrecorded_dirs: Vec::new(),
        };
        if has_large_directory {
            world.write_large_directory();
        }
        if is_guarded {
            let limits =
                TenantLimits { reserve_bytes: Some(GUARDED_RESERVE_BYTES), ..TenantLimits::default() };
            world.act(&Op::SetLimits(GUARDED, limits)).unwrap();
            world.model.limits.insert(GUARDED, limits);
        }
        world.open_files.connect(world.store());
        world.accounts = world.read_accounts();
        world
    }

    /// Creates a directory with so many empty values that a rename leaves some records for background work to move.
    fn write_large_directory(&mut self) {
        let dir = Path::top("a").join("d");
        let data = Data { tag: 0, length: 0 };
        let put = |n: usize| Op::Put { path: dir.join(&n.to_string()), data, pinned: false };
        for op in
            std::iter::once(Op::MakeDir(dir.clone())).chain((0..limits::FOLLOWERS_AT_ONCE + 20).map(put))
        {
            self.act(&op).unwrap();
            assert_eq!(self.model.apply(&op), Some(Answer::Done));
        }
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        self.store.as_ref().expect("the store is open between steps")
    }

    pub(super) fn has_writer(&self, writer: usize) -> bool {
        self.writers[writer].is_some()
    }

    pub(super) fn has_unnamed_writer(&self, writer: usize) -> bool {
        self.writers[writer].as_ref().is_some_and(|writer| !self.store().node(writer.staged.node()).is_named)
    }

    /// Whether a pending removal covers the tenant.
    pub(super) fn is_closed(&self, name: &str) -> bool {
        self.pending.iter().any(|removal| removal.scope.includes_tenant(&tenant(name)))
    }

    /// Carries out a step, and checks its answer and everything that the store holds afterwards.
    pub(super) fn step(&mut self, Step { op, fault }: &Step) -> Verdict {
        if matches!(op, Op::Rest) {
            return self.come_to_rest();
        }
        let Some((answer, mut after)) = self.expect(op) else { return Ok(()) };
        self.prepare_disk(op);
        self.adjust_room();
        self.note_directories(op);
        let evictions_before = self.evictions();
        let was_moving = self.is_moving();
        let tenant = self.tenant_of(op);
        let is_tight = self.is_tight(op);
        self.is_write_cut = false;
        let disk_before = self.store().disk_check.disk_status();
        let damaged = matches!(op, Op::FailSync(_)).then(|| self.lose_writes());
        let torn = matches!(op, Op::CutPower).then(|| self.tear_unsynced_values()).transpose()?;
        let shadowing: Vec<_> =
            damaged.iter().chain(&torn).flatten().filter(|it| self.has_shadow(it)).cloned().collect();
        if let Op::FailFile(path) = op {
            self.fail_file(path);
        }
        let next_victim = self.next_victim(op);
        let staged = self.staged_under(op);
        let protected_bytes = self.held_keys().map(|it| it.bytes).sum();
        let had_loans = self.has_loans();
        let doubted_bytes = self.doubted_bytes();
        // Without file handles no open file survives a restart. Close them now, so that the injected fault hits the stop.
        if matches!(op, Op::Restart { .. }) && !self.disk.has_handles {
            self.open_files.let_go_of_all();
        }
        let is_put = matches!(op, Op::Put { .. } | Op::Close { .. });
        let later_puts = tenant.filter(|_| is_put).and_then(|name| LaterPuts::start(self.store(), name));
        let injector = Injector::start(*fault, self.broken);
        let result = self.act(op);
        later_puts.map_or(Ok(()), LaterPuts::end)?;
        let disk_after = self.store().disk_check.disk_status();
        let has_disk_failed = disk_after.failures > disk_before.failures;
        let restarts = injector.0.borrow().has_crashed
            || matches!(
                op,
                Op::Restart { .. } | Op::CutPower | Op::FailSync(AfterFailure::Stop | AfterFailure::Crash)
            );
        self.open_files.has_crashed_unasked = injector.0.borrow().has_crashed;
        if restarts {
            self.open_files.outlive(self.writers.iter().flatten(), self.disk);
            self.writers.fill_with(|| None);
        }
        // Count the evictions only now, because closing an edit that was kept open may have evicted its key.
        let evictions = self.evictions().since(&evictions_before);
        if restarts {
            self.store = None;
            self.waiting_limits = None;
        }
        let injected = injector.0.take();
        drop(injector);
        let mut is_faulted = injected.has_failed;
        self.has_met_errors |= is_faulted;
        if restarts {
            if torn.is_some() {
                self.forget_page_cache();
            }
            if matches!(op, Op::Restart { runs_fsck: true, .. }) {
                self.check_with_fsck()?;
            }
            // If the fault did not fire during the stop, apply it to the start that follows.
            is_faulted |=
                self.start(fault.filter(|_| !injected.has_failed).map(|f| f.after(injected.calls)))?;
        }
        require!(
            !has_disk_failed || injected.has_failed_sync || damaged.is_some(),
            "one file's error fails the disk: {:?}",
            self.store().reporter.status().last_error
        );
        self.drop_damaged(&mut after)?;
        // A loan first writes its value back, and drops the value if that fails.
        if let Op::Hold { path, edits: false } = op
            && is_faulted
            && disk_after.lost_values > disk_before.lost_values
        {
            self.recover_disk(std::slice::from_ref(path), &mut after)?;
        }
        if has_disk_failed {
            // An injected sync error damages nothing, but the store cannot know that, so it may delete any value.
            let values = || {
                let entries = self.model.tree.iter().chain(&after.tree);
                entries.filter(|(_, entry)| **entry != Entry::Dir).map(|(path, _)| path.clone()).collect()
            };
            let suspects: Vec<Path> = damaged.unwrap_or_else(values);
            self.recover_disk(&suspects, &mut after)?;
            self.expect_older_copies(&shadowing, &mut after);
        }
        if let Some(torn) = torn {
            self.recover_disk(&torn, &mut after)?;
            self.expect_older_copies(&shadowing, &mut after);
        }
        let outcome = Outcome {
            op,
            tenant,
            answer,
            result,
            after,
            evictions,
            is_tight,
            is_faulted,
            restarts,
            was_moving,
            has_disk_failed,
            next_victim,
            protected_bytes,
            had_loans,
            doubted_bytes,
            staged,
        };
        self.check(outcome)?;
        self.is_squeezed =
            matches!(op, Op::Squeeze) && matches!(self.binding, Binding::MinFree | Binding::Disk);
        Ok(())
    }

    /// Returns the expected result of an operation and the model after it. Returns `None` if the operation makes no
    /// sense in the current state.
    fn expect(&self, op: &Op) -> Option<(Answer, Model)> {
        let mut after = self.model.clone();
        let answer = match op {
            Op::KeepDirectories(name, _) if self.is_closed(name) || !self.model.is_dir(&Path::top(name)) => {
                return None;
            }
            Op::Open { writer, .. } | Op::OpenUnnamed { writer, .. } if self.has_writer(*writer) => {
                return None;
            }
            Op::Name { writer, path } => match self.writers[*writer].as_ref().filter(|w| !w.is_cancelled)? {
                writer if writer.tenant == path.tenant => after.apply(op)?,
                _ => after.apply(op).map(|_| Answer::Refused(Kind::CrossTenant))?,
            },
            // Skip these while an edit is open, since their effect on the record is then delayed.
            Op::Edit { path, .. }
            | Op::Truncate { path, .. }
            | Op::Age(path)
            | Op::Rename { from: path, .. }
                if self.is_editing(Some(path.tenant)) =>
            {
                return None;
            }
            Op::RetryLimits => after.apply(&Op::SetLimits("b", self.waiting_limits?))?,
            Op::FailSync(_) if self.broken.is_some() => return None,
            Op::CutPower if self.broken.is_some() || self.is_editing(None) => return None,
            // Do not hold an attached value open, because a removal would wait for the readers of its bucket file.
            Op::Hold { path, .. }
                if node(self.store(), path).is_ok_and(|id| self.store().records.is_attached(id)) =>
            {
                return None;
            }
            // Skip this for a value in a Mooncake bucket file, to which nothing writes.
            Op::FailFile(path) if self.in_buckets.contains_key(path) => return None,
            Op::Sync { writer } if self.writers[*writer].as_ref()?.staged.is_doomed() => return None,
            Op::Close { writer } => match self.writers[*writer].as_ref()? {
                Writer { is_cancelled: true, .. } => Answer::Refused(Kind::Stale),
                Writer { staged, tenant, data, .. } => match self.path_of(staged, tenant) {
                    Some(path) => after.apply(&Op::Put { path, data: *data, pinned: false })?,
                    None => Answer::Refused(Kind::NotFound),
                },
            },
            _ => after.apply(op)?,
        };
        let waits = matches!(
            op,
            Op::Put { .. }
                | Op::MakeDir(_)
                | Op::MakeLink(..)
                | Op::Open { .. }
                | Op::OpenUnnamed { .. }
                | Op::RemoveTenant(_)
        );
        if waits && answer == Answer::Done && self.tenant_of(op).is_some_and(|name| self.is_closed(name)) {
            return Some((Answer::Refused(Kind::Busy), self.model.clone()));
        }
        Some((answer, after))
    }

    /// The path that a staged value would get now; `None` if its directory is gone.
    fn path_of(&self, staged: &Staged, tenant: &'static str) -> Option<Path> {
        let (parent, name) = self.store().last_parent_and_name(staged.node()).ok()?;
        let dir = self
            .store()
            .tree
            .tenant_key_and_record_location(parent)
            .ok()
            .filter(|_| self.store().node(parent).is_named)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Some(Path { tenant, key: text(dir.key.as_bytes()) }.join(&text(&name)))
    }

    /// Returns the tenant on whose behalf an operation runs, if there is one.
    pub(super) fn tenant_of(&self, op: &Op) -> Option<&'static str> {
        match op {
            Op::Put { path, .. }
            | Op::Edit { path, .. }
            | Op::Truncate { path, .. }
            | Op::Open { path, .. }
            | Op::OpenUnnamed { dir: path, .. }
            | Op::Rename { from: path, .. }
            | Op::Hold { path, .. }
            | Op::FailFile(path)
            | Op::Get(path)
            | Op::Unlink(path)
            | Op::Supersede(path)
            | Op::MakeDir(path)
            | Op::RemoveDir(path)
            | Op::MakeLink(path, _)
            | Op::Pin(path, _)
            | Op::Retain(path, _)
            | Op::SetTtl(path, _)
            | Op::Age(path) => Some(path.tenant),
            Op::Sync { writer } | Op::Close { writer } => {
                self.writers[*writer].as_ref().map(|writer| writer.tenant)
            }
            Op::RetryLimits => Some("b"),
            Op::MakeTenant(name) | Op::RemoveTenant(name) | Op::SetLimits(name, _) => Some(name),
            _ => None,
        }
    }

    /// Returns whether a directory rename still has records to move to their new keys.
    pub(super) fn is_moving(&self) -> bool {
        self.store()
            .index
            .lock()
            .tenants()
            .iter()
            .any(|entry| entry.tenant_epoch.relocation.has_unfinished_directory_rename())
    }

    /// Returns a tenant in which a directory rename still has records to move, if there is one.
    pub(super) fn moving_tenant(&self) -> Option<&'static str> {
        let is_moving = |name| {
            self.store()
                .tenant_epoch(&tenant(name))
                .is_ok_and(|tenant_epoch| tenant_epoch.relocation.has_unfinished_directory_rename())
        };
        TENANTS.into_iter().find(|name| is_moving(*name))
    }

    /// A tenant that never evicts and has reached its quota.
    pub(super) fn full_tenant(&self) -> Option<&'static str> {
        TENANTS.into_iter().find(|name| {
            let limits = self.model.limits_of(name);
            let top = Path::top(name);
            let used = self.accounts.get(name).map_or(0, |account| account.bytes);
            limits.evict == TenantEviction::Never
                && self.model.is_dir(&top)
                && limits.quota_bytes.is_some_and(|quota| used >= quota)
        })
    }

    fn note_directories(&mut self, op: &Op) {
        let store = Arc::clone(self.store());
        let dirs = || self.model.tree.keys().filter(|path| self.model.is_dir(path) && !path.key.is_empty());
        let is_recorded = |path: &Path| {
            node(&store, path).is_ok_and(|id| store.index.lock().dir(id).is_ok_and(|dir| dir.recorded))
        };
        let keeps = |name| {
            node(&store, &Path::top(name))
                .and_then(|top| store.attributes.removals_keep_directories(top))
                .unwrap()
        };
        let is_kept = |path: &&Path| {
            matches!(op, Op::Remove { tenant, .. } if tenant.is_none_or(|name| name == path.tenant))
                && keeps(path.tenant)
        };
        let kept: Vec<Path> = dirs().filter(is_kept).cloned().collect();
        self.unrecorded_dirs = dirs().filter(|path| !is_recorded(path)).cloned().collect();
        self.kept_dirs.extend(kept);
    }

    fn prepare_disk(&mut self, op: &Op) {
        match op {
            Op::FreeDisk => {
                self.disk.free();
                self.is_full = false;
            }
            Op::BreakDisk { call, errno } => self.broken = Some((call, *errno)),
            Op::RepairDisk => self.broken = None,
            _ => {}
        }
        if self.is_full || matches!(op, Op::FillDisk) {
            self.is_full = self.disk.fill();
        }
    }

    /// Opens the store, and returns whether an error was injected. If the injected error makes the start fail, starts
    /// again without faults.
    fn start(&mut self, fault: Option<Fault>) -> Result<bool, String> {
        let open = || open_pending(&self.disk.store(), &self.settings, &self.pending);
        let injector = Injector::start(fault, self.broken);
        let first = open().ok().filter(|_| !injector.0.borrow().has_crashed);
        let is_faulted = injector.0.borrow().has_failed;
        self.open_files.has_crashed_unasked |= injector.0.borrow().has_crashed;
        drop(injector);
        let had_errors = self.has_met_errors || self.has_inherited_errors;
        self.has_met_errors = is_faulted && first.is_some();
        self.store = Some(first.map_or_else(open, Ok).map_err(|e| format!("the store does not start: {e}"))?);
        self.has_inherited_errors =
            had_errors && self.is_editing(None) && self.store().run_state.is_from_checkpoint();
        self.open_files.connect(self.store());
        Ok(is_faulted)
    }
}

impl Drop for World<'_> {
    fn drop(&mut self) {
        crate::step::set_single_threaded(false);
    }
}

/// Writes two Mooncake bucket files that hold values of all tenants, and adds those values to `model`. Returns the settings
/// that attach them.
fn write_buckets(disk: &Disk, model: &mut Model) -> StoreSettings {
    std::fs::create_dir(disk.legacy()).unwrap();
    for (bucket, keys) in [(1, ["a", "m/a", "k1"]), (2, ["b", "k2", "k3"])] {
        let mut values = Vec::new();
        for (tenant, (n, key)) in
            TENANTS.into_iter().flat_map(|t| keys.into_iter().enumerate().map(move |key| (t, key)))
        {
            let bytes =
                Data { tag: 1000 * bucket + values.len() as u16, length: [100, 9000, 5000][n] }.bytes();
            let path = Path { tenant, key: key.to_owned() };
            model.tree.insert(path.parent(), Entry::Dir);
            model.tree.insert(path, Entry::Value(Value { bytes: bytes.clone().into(), ..Value::default() }));
            values.push((format!("{tenant}\0{key}"), bytes));
        }
        let values: Vec<_> = values.iter().map(|(key, bytes)| (key.as_bytes(), &bytes[..])).collect();
        packs::write_bucket(&disk.legacy(), bucket.into(), &values);
    }
    attach::attaching(&disk.legacy(), &[])
}
