//! Draws the next step. Each seed has its own mix of operations and faults, so that rare combinations are frequent in some seeds.

use super::isolation::GUARDED;
use super::limits::LONGEST_VALUE;
use super::model::{Entry, TENANTS, TTL_SECONDS};
use super::steps::{AfterFailure, Data, Fault, Op, Path, Step};
use super::world::{STORE_QUOTA_BYTES, WRITERS, World};
use crate::config::TenantEviction;
use crate::os::RenameHow;
use crate::random::Random;
use crate::scope::Mode;
use crate::store::names::tenants::tenant_limits::TenantLimits;

/// A file name, as a letter and the number of times that it is repeated.
type Name = (&'static str, usize);

/// Short, medium and long names. On ext4, a record's attribute fits in the inode with one key of 20 to 30 bytes, but
/// not with two (as during a rename). With a key of 150 bytes it needs an extra block.
const NAMES: [&[Name]; 3] = [
    &[("a", 1), ("b", 1), ("\n", 1), ("d", 1), ("e", 1)],
    &[("o", 30), ("p", 30), ("q", 26), ("r", 26), ("s", 20)],
    &[("t", 150), ("u", 150)],
];
/// Names so long that a record's attribute cannot hold two of them, so a rename between them must copy the record.
const LONGEST_NAMES: [Name; 2] = [("x", 2500), ("y", 2500)];
const LENGTHS: [usize; 8] = [0, 1, 100, 4096, 4097, 9000, 20_000, 50_000];
const ERRNOS: [i32; 5] = [libc::EIO, libc::EIO, libc::EROFS, libc::ENOSPC, libc::EDQUOT];
const BREAKABLE: [&str; 8] =
    ["rename", "unlink", "setxattr", "removexattr", "mkdir", "create", "fsync", "fdatasync"];

type Draw = fn(&mut Generator, &World<'_>) -> Op;

/// The operations, with their usual weights.
const OPS: [(usize, Draw); 35] = [
    (24, |g, w| Op::Put { path: g.any_path(w), data: g.data(), pinned: g.one_in(12) }),
    (3, |g, w| Op::Get(g.value(w))),
    (5, |g, w| Op::Edit { path: g.value(w), offset: g.random.below(9000), data: g.data() }),
    (3, |g, w| Op::Truncate { path: g.value(w), length: g.random.below(9000) }),
    (10, |g, w| {
        let from = g.value(w);
        g.rename(w, from)
    }),
    (7, |g, w| {
        let from = g.directory(w);
        g.rename(w, from)
    }),
    (5, |g, w| match g.existing(w, |_, _| true) {
        path if w.model.value(&path).is_some_and(|value| value.bytes.len() % 3 == 1) => Op::Supersede(path),
        path => Op::Unlink(path),
    }),
    (7, |g, w| Op::MakeDir(g.any_path(w))),
    (2, |g, w| Op::RemoveDir(if g.one_in(5) { g.any_path(w) } else { g.directory(w) })),
    (2, |g, w| Op::MakeLink(g.any_path(w), Data { length: 30, ..g.data() })),
    (3, |g, w| Op::Pin(g.value(w), g.one_in(2))),
    (2, |g, w| Op::SetTtl(g.value(w), !g.one_in(4))),
    (3, |g, w| Op::Age(g.value(w))),
    (10, |g, w| match g.random.below(WRITERS) {
        writer if !w.has_writer(writer) && g.one_in(3) => {
            Op::OpenUnnamed { writer, dir: g.any_path(w).parent(), data: g.data() }
        }
        writer if w.has_unnamed_writer(writer) && !g.one_in(3) => {
            g.focus = w.writers[writer].as_ref().map(|writer| writer.tenant).filter(|_| !g.one_in(8));
            Op::Name { writer, path: g.any_path(w) }
        }
        writer if !w.has_writer(writer) => Op::Open { writer, path: g.any_path(w), data: g.data() },
        writer if g.one_in(2) => Op::Sync { writer },
        writer => Op::Close { writer },
    }),
    (2, |g, _| Op::MakeTenant(g.pick(&TENANTS))),
    (1, |g, _| Op::RemoveTenant(g.pick(&TENANTS))),
    (4, Generator::limits),
    (1, |g, _| Op::KeepDirectories(g.pick(&TENANTS), !g.one_in(3))),
    (2, |g, _| {
        let tenant = g.pick(&TENANTS);
        g.removal(tenant)
    }),
    (1, |_, _| Op::CollectTrash),
    (1, |g, _| Op::Evict { to_percent: g.pick(&[0, 20, 50]) }),
    (4, |_, _| Op::Background),
    (1, |g, _| Op::Restart { is_clean: true, runs_fsck: g.one_in(3) }),
    (2, |g, _| Op::Restart { is_clean: false, runs_fsck: g.one_in(3) }),
    (2, |_, _| Op::FillDisk),
    (1, |g, _| Op::FailSync(g.pick(&[AfterFailure::Recovery, AfterFailure::Stop, AfterFailure::Crash]))),
    (1, |_, _| Op::CutPower),
    (1, |g, w| Op::FailFile(g.value(w))),
    (1, |g, _| Op::BreakDisk { call: g.pick(&BREAKABLE), errno: g.pick(&ERRNOS) }),
    (1, |g, w| Op::Put { path: g.value(w), data: Data { tag: 0, length: 0 }, pinned: false }),
    (7, |g, w| Op::Retain(g.value(w), g.pick(&[0, 1, 2, 5]))),
    (2, |_, _| Op::Wait),
    (4, |g, w| Op::Hold { path: g.value(w), edits: g.one_in(6) }),
    (3, |_, _| Op::LetGo),
    (1, |_, _| Op::Rest),
];

/// The operations, with their weights, for a run that drives the store to one of its limits. Most puts use new keys, so
/// the store fills up.
const PRESSING_OPS: [(usize, Draw); 16] = [
    (50, |g, _| Op::Put { path: g.new_key(), data: g.large_data(), pinned: g.one_in(40) }),
    (8, |g, _| Op::Put { path: g.new_key(), data: Data { tag: 0, length: 0 }, pinned: false }),
    (12, |g, _| {
        let data = Data { length: g.pick(&[0, 100]), ..g.data() };
        Op::Put { path: Path::top("b").join(&format!("k{}", g.steps_left)), data, pinned: false }
    }),
    (4, |g, w| Op::Put { path: g.value(w), data: g.large_data(), pinned: false }),
    (4, |g, w| Op::Get(g.value(w))),
    (2, |g, w| Op::Pin(g.value(w), false)),
    // With so long a name, the directory's record needs a block, so empty directories take space too.
    (24, |g, _| Op::MakeDir(Path::top("default").join(&format!("{:d>150}", g.steps_left)))),
    (14, |_, _| Op::Background),
    (3, Generator::pressing_limits),
    (4, Generator::oversized_put),
    (2, |_, _| Op::Squeeze),
    (1, |g, _| Op::Restart { is_clean: g.one_in(2), runs_fsck: false }),
    (16, |g, w| Op::Retain(g.value(w), g.pick(&[1, 5]))),
    (1, |_, _| Op::Wait),
    (8, |g, w| Op::Hold { path: g.value(w), edits: g.one_in(4) }),
    (7, |_, _| Op::LetGo),
];

/// The extra operations of a run that tests isolation: one tenant's small puts, and neighbours that take all they can.
const HOSTILE_OPS: [(usize, Draw); 11] = [
    (24, |g, _| Op::Put { path: g.guarded_key(), data: g.small_data(), pinned: false }),
    (8, |g, _| Op::Open { writer: g.random.below(WRITERS), path: g.guarded_key(), data: g.small_data() }),
    (6, |g, _| Op::Unlink(g.guarded_key())),
    (30, |g, _| Op::Put {
        path: g.new_key(),
        data: Data { length: LONGEST_VALUE as usize, ..g.data() },
        pinned: g.one_in(20),
    }),
    (40, |g, w| {
        let path =
            g.existing(w, |_, entry| matches!(entry, Entry::Value(value) if value.bytes.len() >= 20_000));
        Op::Hold { path, edits: g.holds_to_edit }
    }),
    (8, |g, w| {
        let data = Data { length: g.pick(&[200_000, 500_000]), ..g.data() };
        Op::OpenUnnamed { writer: g.random.below(WRITERS), dir: g.any_path(w).parent(), data }
    }),
    (16, |g, w| Op::Retain(g.value(w), 5)),
    (2, |_, _| Op::LetGo),
    (12, |_, _| Op::Background),
    (3, |g, _| Op::Restart { is_clean: !g.one_in(4), runs_fsck: false }),
    (6, |g, _| Op::GrowSurvivors(g.pick(&[40_000, 300_000, 6 << 20]))),
];

pub(super) struct Generator {
    random: Random,
    steps_left: usize,
    /// The operations to draw from at random. Each is repeated as often as its weight for this seed.
    urn: Vec<Draw>,
    /// The names to draw from at random. Each is repeated as often as the weight that this seed gives to names of its
    /// length.
    names: Vec<Name>,
    /// The tenant from which this step takes its paths; any if `None`.
    focus: Option<&'static str>,
    /// On average, one in this many steps gets an injected fault.
    fault_rarity: usize,
    /// Whether the steps keep the tenant [`GUARDED`] within its reserved bytes, and never fill or break the disk.
    is_guarded: bool,
    holds_to_edit: bool,
}

impl Generator {
    pub(super) fn new(seed: u64, steps: usize) -> Generator {
        let mut generator = Generator {
            random: Random(!seed),
            steps_left: steps,
            urn: Vec::new(),
            names: Vec::new(),
            focus: None,
            fault_rarity: 0,
            is_guarded: false,
            holds_to_edit: false,
        };
        for (n, (weight, draw)) in OPS.into_iter().enumerate() {
            // Never give the first operation, the put, a weight of zero: every seed needs puts.
            let factor = if n == 0 { 1 } else { generator.pick(&[0, 1, 1, 1, 3]) };
            generator.urn.extend(std::iter::repeat_n(draw, weight * factor));
        }
        for names in NAMES {
            let factor = generator.pick(&[1, 1, 5]);
            generator.names.extend(names.repeat(factor));
        }
        generator.fault_rarity = generator.pick(&[usize::MAX, 20, 6, 3]);
        generator
    }

    /// A generator without faults, whose steps fill the store.
    pub(super) fn pressing(seed: u64, steps: usize) -> Generator {
        let mut generator =
            Generator { urn: Vec::new(), fault_rarity: usize::MAX, ..Generator::new(seed, steps) };
        for (n, (weight, draw)) in PRESSING_OPS.into_iter().enumerate() {
            let factor = if n == 0 { 1 } else { generator.pick(&[0, 1, 1, 1, 2]) };
            generator.urn.extend(std::iter::repeat_n(draw, weight * factor));
        }
        generator
    }

    /// A generator in which one tenant stays within its reserved bytes, while the others do anything.
    pub(super) fn guarded(seed: u64, steps: usize) -> Generator {
        let mut generator = Generator { is_guarded: true, ..Generator::new(seed, steps) };
        generator.holds_to_edit = generator.one_in(3);
        // Make faults rarer, because an injected crash closes every file, and these runs need files that stay open.
        generator.fault_rarity = generator.fault_rarity.saturating_mul(8);
        for (weight, draw) in HOSTILE_OPS {
            generator.urn.extend(std::iter::repeat_n(draw, weight * 2));
        }
        generator
    }

    fn guarded_key(&mut self) -> Path {
        Path::top(GUARDED).join(self.pick(&["g1", "g2", "g3"]))
    }

    fn small_data(&mut self) -> Data {
        Data { length: self.pick(&[1, 4096, 9000]), ..self.data() }
    }

    /// Whether `op` suits a run that tests isolation: it harms no disk, and keeps [`GUARDED`] within its reserved bytes.
    fn is_fit_beside_guarded(op: &Op, world: &World<'_>) -> bool {
        let is_own_key = |path: &Path| ["g1", "g2", "g3"].contains(&&*path.key);
        match op {
            Op::FillDisk | Op::FailSync(_) | Op::CutPower | Op::BreakDisk { .. } => false,
            Op::Remove { tenant, .. } => tenant.is_some_and(|name| name != GUARDED),
            Op::Name { writer, .. } => world.has_unnamed_writer(*writer),
            _ if world.tenant_of(op) != Some(GUARDED) => true,
            Op::Put { path, data, pinned: false } | Op::Open { path, data, .. } => {
                is_own_key(path) && data.length <= 9000
            }
            Op::Get(_) | Op::Unlink(_) | Op::Supersede(_) | Op::Sync { .. } | Op::Close { .. } => true,
            _ => false,
        }
    }

    /// Returns a key that was not used before, most often in tenant `a`, which may get a large reserve.
    fn new_key(&mut self) -> Path {
        Path::top(self.pick(&["a", "a", "a", "b", "b", "default"])).join(&format!("k{}", self.steps_left))
    }

    fn large_data(&mut self) -> Data {
        Data { length: self.pick(&[9000, 20_000, LONGEST_VALUE as usize]), ..self.data() }
    }

    /// Draws a put that tenant `b` must refuse, if it has a quota.
    fn oversized_put(&mut self, world: &World<'_>) -> Op {
        let length = world.model.limits_of("b").quota_bytes.map_or(0, |quota| 2 * quota as usize);
        Op::Put {
            path: Path::top("b").join("oversized"),
            data: Data { length, ..self.data() },
            pinned: false,
        }
    }

    /// Draws a change of limits: either a reserve for tenant `a`, of up to the whole store, or a small quota for tenant
    /// `b`.
    fn pressing_limits(&mut self, _: &World<'_>) -> Op {
        if self.one_in(2) {
            let reserve_bytes = self.pick(&[
                None,
                Some(STORE_QUOTA_BYTES / 2),
                Some(STORE_QUOTA_BYTES),
                Some(STORE_QUOTA_BYTES),
            ]);
            Op::SetLimits("a", TenantLimits { reserve_bytes, ..TenantLimits::default() })
        } else {
            let quota_bytes = self.pick(&[None, Some(STORE_QUOTA_BYTES / 4), Some(STORE_QUOTA_BYTES / 2)]);
            Op::SetLimits("b", TenantLimits { quota_bytes, ..TenantLimits::default() })
        }
    }

    pub(super) fn next(&mut self, world: &World<'_>) -> Option<Step> {
        self.steps_left = self.steps_left.checked_sub(1)?;
        if self.steps_left == 0 {
            return Some(Op::Rest.into());
        }
        let mut op = self.draw(world);
        while self.is_guarded && !Self::is_fit_beside_guarded(&op, world) {
            op = self.draw(world);
        }
        let is_spared = matches!(op, Op::FailSync(_) | Op::CutPower)
            || self.is_guarded && world.tenant_of(&op) == Some(GUARDED);
        let fault = (self.one_in(self.fault_rarity) && !is_spared).then(|| self.fault(&op));
        Some(Step { op, fault })
    }

    fn draw(&mut self, world: &World<'_>) -> Op {
        // Spend extra steps on two states that are otherwise rare: a full tenant, and an unfinished directory rename.
        self.focus = world.full_tenant().filter(|_| self.one_in(2));
        // End a full or broken disk only with a small chance per step, so that the condition lasts for several steps.
        if world.is_full && self.one_in(14) {
            Op::FreeDisk
        } else if let Some(tenant) = world.moving_tenant().filter(|_| self.one_in(3)) {
            match self.random.below(4) {
                0 => Op::Restart { is_clean: self.one_in(2), runs_fsck: self.one_in(3) },
                1 | 2 if !world.is_full => Op::FillDisk,
                _ => self.removal(tenant),
            }
        } else if world.broken.is_some() && self.one_in(8) {
            Op::RepairDisk
        } else if world.waiting_limits.is_some() && self.one_in(8) {
            Op::RetryLimits
        } else if !world.pending.is_empty() && self.one_in(4) {
            Op::FinishRemovals
        } else {
            let at = self.random.below(self.urn.len());
            self.urn[at](self, world)
        }
    }

    fn fault(&mut self, op: &Op) -> Fault {
        // Estimate how many disk calls the operation makes, so that the fault is likely to hit one of them.
        let calls = match op {
            Op::Sync { .. } => 1,
            Op::Restart { .. } => self.pick(&[40, 150, 600]),
            Op::Remove { .. } | Op::FinishRemovals | Op::Rename { .. } => self.pick(&[25, 60, 200]),
            _ => self.pick(&[8, 20, 30]),
        };
        let call = self.random.below(calls);
        let errno = self.pick(&ERRNOS);
        self.pick(&[
            Fault::Once { call, errno },
            Fault::Once { call, errno },
            Fault::From { call, errno },
            Fault::Crash { call },
        ])
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.random.below(n) == 0
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len())].clone()
    }

    fn data(&mut self) -> Data {
        Data { tag: self.steps_left as u16, length: self.pick(&LENGTHS) }
    }

    /// Draws a path whose parent directory exists, in `tenant` if given, and otherwise in any tenant.
    fn path_in(&mut self, world: &World<'_>, tenant: Option<&str>) -> Path {
        // Ignore a tenant that no longer exists: the caller may have taken it from a file that is still open.
        let tenant = tenant.filter(|name| world.model.tree.keys().any(|path| path.tenant == *name));
        let is_fit =
            |path: &Path| tenant.is_none_or(|t| t == path.tenant) && path.key.matches('/').count() < 2;
        let dirs = world.model.tree.iter().filter(|(path, entry)| **entry == Entry::Dir && is_fit(path));
        let dirs: Vec<&Path> = dirs.map(|(path, _)| path).collect();
        let (letter, length) = if self.one_in(25) {
            self.pick(&LONGEST_NAMES)
        } else {
            self.names[self.random.below(self.names.len())]
        };
        self.pick(&dirs).join(&letter.repeat(length))
    }

    fn any_path(&mut self, world: &World<'_>) -> Path {
        self.path_in(world, self.focus)
    }

    /// Draws an existing entry, other than a tenant directory, that satisfies `is_fit`. If there is none, draws any
    /// path.
    fn existing(&mut self, world: &World<'_>, is_fit: impl Fn(&Path, &Entry) -> bool) -> Path {
        let found =
            world.model.tree.iter().filter(|(path, entry)| !path.key.is_empty() && is_fit(path, entry));
        let is_in_focus = |path: &&Path| self.focus.is_none_or(|tenant| tenant == path.tenant);
        let found: Vec<&Path> = found.map(|(path, _)| path).filter(is_in_focus).collect();
        if found.is_empty() { self.any_path(world) } else { self.pick(&found).clone() }
    }

    fn value(&mut self, world: &World<'_>) -> Path {
        self.existing(world, |_, entry| matches!(entry, Entry::Value(_)))
    }

    fn directory(&mut self, world: &World<'_>) -> Path {
        self.existing(world, |_, entry| *entry == Entry::Dir)
    }

    fn rename(&mut self, world: &World<'_>, from: Path) -> Op {
        let how =
            self.pick(&[RenameHow::Replace, RenameHow::Replace, RenameHow::NoReplace, RenameHow::Exchange]);
        let to = if self.one_in(20) {
            self.any_path(world)
        } else if how == RenameHow::Exchange || self.one_in(5) {
            self.existing(world, |path, _| path.tenant == from.tenant)
        } else {
            self.path_in(world, Some(from.tenant))
        };
        Op::Rename { from, to, how }
    }

    /// Draws a removal of `tenant` or, now and then, of all tenants.
    fn removal(&mut self, tenant: &'static str) -> Op {
        let tenant = (!self.one_in(6)).then_some(tenant);
        let mode = if tenant.is_some() && self.one_in(3) { Mode::Logical } else { Mode::Physical };
        Op::Remove { tenant, mode, at_once: !self.one_in(5) }
    }

    /// Draws tenant limits close to the tenant's current usage, so that they are soon reached. They are small enough
    /// that the limits of all tenants together fit in the store.
    fn limits(&mut self, world: &World<'_>) -> Op {
        let tenant = self.pick(&TENANTS);
        let used = world.accounts.get(tenant).map_or(0, |account| account.bytes);
        let quota =
            self.pick(&[used / 2, used, used + 4096, used + 16_384, used + 65_536]).clamp(8192, 160 << 10);
        let evict = self.pick(&[TenantEviction::Auto, TenantEviction::Never]);
        let limits = TenantLimits {
            quota_bytes: (evict == TenantEviction::Never || self.one_in(2)).then_some(quota),
            reserve_bytes: self.one_in(3).then_some(quota / 2),
            ttl_seconds: self.one_in(3).then_some(TTL_SECONDS),
            evict,
        };
        Op::SetLimits(tenant, limits)
    }
}
