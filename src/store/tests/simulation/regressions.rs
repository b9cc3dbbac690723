//! Shortened sequences of steps with which the simulation has found bugs.

use super::disk::{Disk, Injector, bytes_below, is_count_right};
use super::limits::{Binding, MOST_KEYS};
use super::steps::{AfterFailure, Data, Fault, Op, Path, Step};
use super::world::{Setup, World};
use crate::config::TenantEviction;
use crate::os::RenameHow;
use crate::scope::Mode;
use crate::store::names::tenants::tenant_limits::TenantLimits;

/// A seed determines the store's settings. These seeds serve only to select the settings that their names describe.
const WITH_BUCKETS: u64 = 1_798_610_974_566;
const WITH_BUCKETS_AND_CHECKSUMS: u64 = 1_798_275_991_056;
const WITH_BUCKETS_AND_FSYNC: u64 = 1_798_280_134_566;
const WITH_BUCKETS_AND_LRU: u64 = 1_799_600_200_033;
const WITH_BUCKETS_FSYNC_AND_FIFO: u64 = 7_799_063_579_389;
const WITH_CHECKSUMS: u64 = 1_798_634_055_350;
const WITH_FIFO: u64 = 1_798_623_319_377;
const WITHOUT_BUCKETS: u64 = 1_798_280_432_196;
const WITHOUT_SYNCS: u64 = 1_798_764_572_329;
const CRASH: Op = Op::Restart { is_clean: false, runs_fsck: false };

/// Runs operations under the settings of a seed, with all checks of the simulation.
fn passes(filesystem: &str, seed: u64, steps: impl IntoIterator<Item = impl Into<Step>>) {
    passes_with(filesystem, Setup::of(seed), steps);
}

fn passes_with(filesystem: &str, setup: Setup, steps: impl IntoIterator<Item = impl Into<Step>>) {
    let _global = crate::store::tests::GLOBAL.lock();
    let mut steps = steps.into_iter().map(Into::into);
    if let Some((history, failure)) = super::run(&Disk::of(filesystem), setup, |_| steps.next()) {
        panic!("step {} fails: {failure}", history.len());
    }
}

/// Returns a step that runs `op` with its disk call number `call`, and all later calls, failing with EIO.
fn failing_from(call: usize, op: Op) -> Step {
    Step { op, fault: Some(Fault::From { call, errno: libc::EIO }) }
}

fn put(path: &Path, length: usize) -> Op {
    Op::Put { path: path.clone(), data: Data { tag: 1, length }, pinned: false }
}

#[test]
fn a_clean_stop_succeeds_while_a_changed_directory_awaits_its_removal() {
    let dir = Path::top("b").join("e");
    let ops = [
        Op::MakeDir(dir.clone()),
        put(&dir.join("s"), 100),
        Op::Remove { tenant: Some("b"), mode: Mode::Physical, at_once: false },
        Op::Restart { is_clean: true, runs_fsck: false },
        Op::FinishRemovals,
    ];
    passes("ext4", 1, ops);
}

#[test]
fn a_full_xfs_blocks_neither_a_start_nor_what_frees_space() {
    let [cut, emptied, pinned] = ["cut", "emptied", "pinned"].map(|name| Path::top("a").join(name));
    let ops = [
        put(&cut, 9000),
        put(&emptied, 9000),
        put(&pinned, 9000),
        Op::Pin(pinned.clone(), true),
        Op::Restart { is_clean: true, runs_fsck: false },
        Op::FillDisk,
        Op::Restart { is_clean: false, runs_fsck: true },
        Op::Truncate { path: cut, length: 8999 },
        put(&emptied, 0),
        Op::Pin(pinned, false),
        Op::Restart { is_clean: true, runs_fsck: false },
        Op::Remove { tenant: Some("b"), mode: Mode::Physical, at_once: true },
        Op::Remove { tenant: None, mode: Mode::Physical, at_once: false },
        Op::Restart { is_clean: false, runs_fsck: false },
        Op::FinishRemovals,
    ];
    passes("xfs", 1, ops);
}

#[test]
fn a_truncate_succeeds_when_a_full_disk_has_no_block_for_the_checksum() {
    // With a key of this length, the record's attribute just fills the inode, so adding a checksum needs a block.
    let path = Path::top("default").join("m").join(&"r".repeat(26));
    let edit = Op::Edit { path: path.clone(), offset: 3534, data: Data { tag: 2, length: 1 } };
    passes(
        "ext4",
        WITH_BUCKETS_AND_CHECKSUMS,
        [Op::FillDisk, put(&path, 0), edit, Op::Truncate { path, length: 8914 }],
    );
}

#[test]
fn a_checksum_takes_no_block_beyond_the_quota_of_a_tenant_that_never_evicts() {
    // With this long a key, the checksum takes an extra disk block. An edit that fails halfway drops the checksum.
    let path = Path::top("default").join(&"r".repeat(30));
    let edit = Op::Edit { path: path.clone(), offset: 100, data: Data { tag: 2, length: 1 } };
    let limits =
        TenantLimits { quota_bytes: Some(4096), evict: TenantEviction::Never, ..TenantLimits::default() };
    for call in 2..7 {
        let steps = [
            put(&Path::top("default").join("a"), 4096).into(),
            put(&path, 0).into(),
            failing_from(call, edit.clone()),
            Op::SetLimits("default", limits).into(),
            edit.clone().into(),
        ];
        passes("ext4", WITH_CHECKSUMS, steps);
    }
}

#[test]
fn the_ledger_grows_into_its_reserve_on_a_full_disk() {
    let remove = |name| Op::Remove { tenant: Some(name), mode: Mode::Logical, at_once: true };
    let restart = |is_clean| Op::Restart { is_clean, runs_fsck: is_clean };
    let round = |n| [restart(n % 3 == 0), remove("default"), remove("a")];
    for filesystem in ["xfs", "btrfs"] {
        passes(
            filesystem,
            1,
            [remove("b"), restart(false), Op::FillDisk].into_iter().chain((0..12).flat_map(round)),
        );
    }
}

/// The ledger file's block count includes an ext4 extent-tree block, so it does not tell where the preallocation ends.
#[test]
fn a_ledger_that_shrinks_on_a_full_ext4_gets_no_hole_in_its_reserve() {
    let remove = |tenant, mode, at_once| Op::Remove { tenant, mode, at_once };
    let checked_crash = || Op::Restart { is_clean: false, runs_fsck: true };
    let ops = [
        remove(Some("default"), Mode::Logical, false),
        checked_crash(),
        Op::FinishRemovals,
        checked_crash(),
        Op::FillDisk,
        remove(None, Mode::Physical, true),
        Op::Restart { is_clean: true, runs_fsck: false },
        Op::FailSync(AfterFailure::Stop),
        remove(Some("b"), Mode::Physical, true),
    ];
    passes("ext4", WITH_BUCKETS, ops);
}

#[test]
fn a_full_btrfs_blocks_neither_a_start_nor_taking_values_out_of_buckets() {
    let restart = || Op::Restart { is_clean: false, runs_fsck: false };
    let ops = [
        Op::Unlink(Path::top("a").join("k1")),
        Op::FillDisk,
        restart(),
        Op::Unlink(Path::top("b").join("k1")),
        Op::Remove { tenant: Some("default"), mode: Mode::Physical, at_once: true },
        restart(),
    ];
    passes("btrfs", WITH_BUCKETS_AND_CHECKSUMS, ops);
}

#[test]
fn a_replaced_directory_is_counted_until_its_record_is_gone_and_never_returns() {
    // With so long a key, the directory's record needs a block, so it shows in the usage.
    let from = Path::top("a").join("d");
    let to = Path::top("a").join(&"u".repeat(150));
    let ops = [
        Op::MakeDir(from.clone()),
        Op::MakeDir(to.clone()),
        Op::BreakDisk { call: "rename", errno: libc::EIO },
        Op::Rename { from, to: to.clone(), how: RenameHow::Replace },
        Op::Background,
        Op::RepairDisk,
        Op::RemoveDir(to),
        Op::Background,
        Op::Restart { is_clean: false, runs_fsck: true },
    ];
    passes("ext4", 1, ops);
}

#[test]
fn an_evicted_value_does_not_come_back_after_its_directory_has_lost_its_name() {
    let dir = Path::top("a").join("m");
    let rename = Op::Rename { from: dir.clone(), to: Path::top("a").join("n"), how: RenameHow::Replace };
    let unlink = |name| Op::Unlink(Path::top("a").join(name));
    for last in [Op::RemoveDir(dir.clone()), rename, Op::RemoveTenant("a")] {
        let mut ops = match last {
            Op::RemoveTenant(_) => vec![unlink("m/a"), Op::RemoveDir(dir.clone())],
            _ => Vec::new(),
        };
        // Make unlinks fail, so that the batch of evictions cannot delete the buckets and the evicted values stay in
        // them.
        ops.extend([
            Op::BreakDisk { call: "unlink", errno: libc::EIO },
            Op::Evict { to_percent: 0 },
            Op::RepairDisk,
        ]);
        ops.extend([last, Op::Restart { is_clean: false, runs_fsck: false }]);
        passes("ext4", WITH_BUCKETS_AND_CHECKSUMS, ops);
    }
}

/// The bug: copying the source from the attached directory into the store evicted the target, so the rename succeeded.
#[test]
fn a_rename_that_must_not_replace_its_target_does_not_evict_it() {
    let a = |name: &str| Path::top("a").join(name);
    let long = "p".repeat(30);
    let rename = |from, to| Op::Rename { from, to, how: RenameHow::NoReplace };
    let default = Path::top("default");
    let limits = TenantLimits { quota_bytes: Some(53_248), ..TenantLimits::default() };
    let steps: [Step; 7] = [
        put(&a("e"), 0).into(),
        Op::Retain(a("k1"), 2).into(),
        rename(default.join("k3"), default.join("m").join(&long)).into(),
        Op::SetLimits("a", limits).into(),
        Step { op: rename(a("m/a"), a(&long)), fault: Some(Fault::Crash { call: 54 }) },
        Op::SetTtl(a("a"), true).into(),
        rename(a("k3"), a("e")).into(),
    ];
    passes("ext4", 2_299_044_327_386, steps);
}

/// The bug: `--evict never` was accepted, and the records then grew past the quota as they got their longer keys.
#[test]
fn a_switch_to_never_evict_counts_the_keys_that_a_directory_rename_will_lengthen() {
    let a = |name: &str| Path::top("a").join(name);
    let long = a(&"u".repeat(150));
    let limits =
        TenantLimits { quota_bytes: Some(40_960), evict: TenantEviction::Never, ..TenantLimits::default() };
    let steps = [
        Op::Retain(a("d/22"), 2),
        Op::Retain(a("d/75"), 5),
        put(&a("d").join(&"o".repeat(30)), 20_000),
        put(&a("b"), 1),
        Op::Rename { from: a("d"), to: long.clone(), how: RenameHow::Replace },
        Op::SetLimits("a", limits),
        Op::Rename { from: long.join("17"), to: long.join("232"), how: RenameHow::Exchange },
    ];
    passes("ext4", 2_799_052_231_778, steps);
}

/// The bug: evicted values came back at the next start, beyond the quota of a tenant that could no longer evict them.
#[test]
fn a_switch_to_never_evict_deletes_the_evicted_values_that_an_error_left_in_buckets() {
    let a = |name: &str| Path::top("a").join(name);
    let rename = |from, to, how| Op::Rename { from, to, how };
    let edit = |path, offset, length| Op::Edit { path, offset, data: Data { tag: 2, length } };
    let limits = |bytes, evict| {
        Op::SetLimits("a", TenantLimits { quota_bytes: Some(bytes), evict, ..TenantLimits::default() })
    };
    let first = a(&"q".repeat(26));
    let second = a(&"p".repeat(30));
    let steps = [
        put(&a("m/e"), 50_000),
        rename(a("m"), first.clone(), RenameHow::NoReplace),
        rename(first, second.clone(), RenameHow::Replace),
        edit(second.join("e"), 6726, 50_000),
        limits(94_208, TenantEviction::Auto),
        Op::BreakDisk { call: "unlink", errno: libc::ENOSPC },
        rename(second, a("a"), RenameHow::Replace),
        put(&a(&"o".repeat(30)), 20_000),
        Op::RepairDisk,
        edit(a("a"), 4107, 9000),
        limits(53_248, TenantEviction::Never),
        Op::Restart { is_clean: true, runs_fsck: true },
    ];
    passes("ext4", 2_799_053_419_982, steps);
}

/// Once a key's temporary protection ends, the store is one key above `--max-keys`, and only one key can be evicted.
#[test]
fn a_put_that_needs_two_keys_and_finds_one_evicts_none() {
    let a = |n| Path::top("a").join(&format!("k{n}"));
    let default = Path::top("default");
    let reserve = TenantLimits { reserve_bytes: Some(524_288), ..TenantLimits::default() };
    let mut steps = vec![Op::SetLimits("a", reserve)];
    steps.extend((1..MOST_KEYS).map(|n| put(&a(n), 9000)));
    steps.extend([
        Op::Put { path: default.join("pinned"), data: Data { tag: 1, length: 9000 }, pinned: true },
        Op::Retain(a(1), 1),
        put(&default.join("k"), 9000),
        Op::Wait,
        put(&Path::top("b").join("k"), 9000),
    ]);
    passes_with("ext4", Setup::pressing(WITH_FIFO, Binding::MaxKeys), steps);
}

#[test]
fn a_removal_that_has_failed_at_any_call_ends_on_a_full_disk() {
    let remove = |call| Step {
        op: Op::Remove { tenant: Some("a"), mode: Mode::Physical, at_once: true },
        fault: Some(Fault::From { call, errno: libc::EIO }),
    };
    let round = |call| [remove(call), Op::FillDisk.into(), Op::FinishRemovals.into(), Op::FreeDisk.into()];
    passes("ext4", 1, (0..60).flat_map(round));
}

#[test]
fn a_value_with_a_long_key_is_edited_after_its_rename_has_failed() {
    let from = Path::top("a").join(&"x".repeat(2500));
    let ops = [
        put(&from, 100),
        Op::BreakDisk { call: "rename", errno: libc::EIO },
        Op::Rename { from: from.clone(), to: Path::top("a").join("b"), how: RenameHow::Replace },
        Op::RepairDisk,
        Op::Truncate { path: from, length: 50 },
    ];
    passes("ext4", 1, ops);
}

#[test]
fn a_failed_mkdir_of_a_tenant_leaves_nothing() {
    let _global = crate::store::tests::GLOBAL.lock();
    let make =
        |call| Step { op: Op::MakeTenant("a"), fault: Some(Fault::Once { call, errno: libc::ENOSPC }) };
    let mut steps = (0..20).flat_map(|call| [Op::RemoveTenant("a").into(), make(call)]);
    let failed = super::run(&Disk::of("ext4"), Setup::of(WITHOUT_BUCKETS), |world| {
        assert_eq!(world.disk.store().join("data/t/a").exists(), world.model.is_dir(&Path::top("a")));
        steps.next()
    });
    assert!(failed.is_none(), "{failed:?}");
}

#[test]
fn a_tenant_without_an_epoch_directory_blocks_neither_a_start_nor_a_removal_on_a_full_disk() {
    let path = Path::top("a").join("k");
    let round = |call| {
        let then = [
            Op::FillDisk,
            CRASH,
            Op::Restart { is_clean: true, runs_fsck: true },
            Op::Remove { tenant: Some("a"), mode: Mode::Physical, at_once: false },
            CRASH,
            Op::FinishRemovals,
            Op::Remove { tenant: Some("a"), mode: Mode::Logical, at_once: true },
            Op::FreeDisk,
            put(&path, 100),
            Op::Unlink(path.clone()),
        ];
        [Op::RemoveTenant("a").into(), failing_from(call, Op::MakeTenant("a"))]
            .into_iter()
            .chain(then.map(Step::from))
    };
    passes("ext4", WITHOUT_BUCKETS, (0..10).flat_map(round));
}

#[test]
fn a_grant_does_not_outlast_a_change_to_eviction_and_a_lower_quota() {
    let limits = |bytes, evict| {
        Op::SetLimits("b", TenantLimits { quota_bytes: Some(bytes), evict, ..TenantLimits::default() })
    };
    let ops = [
        put(&Path::top("b").join("old"), 50_000),
        limits(77_824, TenantEviction::Never),
        Op::Open { writer: 1, path: Path::top("b").join("new"), data: Data { tag: 2, length: 4096 } },
        limits(12_288, TenantEviction::Auto),
        Op::Close { writer: 1 },
    ];
    passes("ext4", WITHOUT_BUCKETS, ops);
}

#[test]
fn a_copy_that_a_directory_rename_cannot_delete_is_counted_and_never_served() {
    // The record's attribute has no room for both the old and the new key, so the directory rename must copy the
    // record.
    let from = Path::top("a").join("d");
    let to = Path::top("a").join("e");
    let name = "y".repeat(2500);
    let moved = to.join(&name);
    for last in [Op::Unlink(moved.clone()), Op::Truncate { path: moved.clone(), length: 50 }, Op::Background]
    {
        let ops = [
            Op::MakeDir(from.clone()),
            put(&from.join(&name), 9000),
            Op::BreakDisk { call: "unlink", errno: libc::EROFS },
            Op::Rename { from: from.clone(), to: to.clone(), how: RenameHow::Replace },
            Op::Background,
            Op::RepairDisk,
            last,
            CRASH,
        ];
        passes("ext4", WITHOUT_BUCKETS, ops);
    }
}

#[test]
fn a_key_that_is_served_after_a_failed_unlink_is_still_in_its_bucket() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("ext4");
    for call in 0..40 {
        let unlink = failing_from(call, Op::Unlink(Path::top("default").join("b")));
        let mut steps = [unlink, CRASH.into()].into_iter();
        let failed = super::run(&disk, Setup::of(WITH_BUCKETS_AND_FSYNC), |_| steps.next());
        assert!(failed.is_none(), "{failed:?}");
    }
}

/// A random run is too short to make more empty directories than a limit of the disk allows, so this test makes them.
#[test]
fn empty_directories_are_reclaimed_under_every_limit_on_bytes() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("ext4");
    if !disk.is_mounted() {
        return;
    }
    for binding in [Binding::Quota, Binding::MinFree, Binding::Disk] {
        // With so long a name, the directory's record needs a block.
        let make_dir = |n: usize| Op::MakeDir(Path::top("default").join(&format!("{n:d>150}")));
        let mut steps =
            (1..=250).map(|n| if n % 5 == 0 { Op::Background } else { make_dir(n) }).map(Step::from);
        if let Some((history, failure)) = super::run(&disk, Setup::pressing(1, binding), |_| steps.next()) {
            panic!("{binding:?}: step {} fails: {failure}", history.len());
        }
    }
}

#[test]
fn a_reserve_protects_an_empty_key_from_a_lack_of_bytes() {
    let [open, small, empty] = ["open", "small", "empty"].map(|name| Path::top("a").join(name));
    let limits = TenantLimits {
        quota_bytes: Some(24 << 10),
        reserve_bytes: Some(12 << 10),
        ..TenantLimits::default()
    };
    let ops = [
        Op::Open { writer: 0, path: open, data: Data { tag: 2, length: 20_000 } },
        put(&Path::top("b").join("other"), 20_000),
        Op::SetLimits("a", limits),
        Op::MakeLink(small, Data { tag: 3, length: 30 }),
        Op::MakeLink(Path::top("a").join("open"), Data { tag: 4, length: 30 }),
        Op::FillDisk,
        put(&empty, 0),
        Op::Background,
    ];
    passes("ext4", WITH_FIFO, ops);
}

#[test]
fn a_block_that_an_error_hid_in_an_open_edit_is_counted_at_rest_after_a_restart() {
    // With a name of this length, the attribute that protects the key until a deadline takes an extra block.
    let path = Path::top("a").join(&"p".repeat(30));
    for call in 0..16 {
        let steps = [
            put(&path, 20_000).into(),
            Op::Hold { path: path.clone(), edits: true }.into(),
            Step { op: Op::Retain(path.clone(), 1), fault: Some(Fault::Once { call, errno: libc::EDQUOT }) },
            Op::Restart { is_clean: true, runs_fsck: false }.into(),
            Op::Rest.into(),
        ];
        passes("ext4", WITH_CHECKSUMS, steps);
    }
}

#[test]
fn a_removed_tenant_leaves_memory_once_its_records_are_known_not_to_be_lent() {
    let lent = Path::top("default").join("lent");
    let ops = [
        put(&Path::top("a").join("key"), 100),
        put(&lent, 0),
        Op::Hold { path: lent, edits: false },
        Op::Rest,
        Op::Remove { tenant: None, mode: Mode::Physical, at_once: true },
        Op::RemoveTenant("a"),
        Op::Background,
        Op::Background,
    ];
    passes("ext4", WITH_BUCKETS_AND_FSYNC, ops);
}

#[test]
fn an_edit_above_its_tenants_quota_is_evicted_by_a_close_before_a_crash() {
    let path = Path::top("b").join("edited");
    let ops = [
        put(&path, 9000),
        Op::Hold { path, edits: true },
        Op::SetLimits("b", TenantLimits { quota_bytes: Some(8192), ..TenantLimits::default() }),
        Op::FailSync(AfterFailure::Crash),
    ];
    passes("ext4", WITH_BUCKETS_AND_FSYNC, ops);
}

#[test]
fn a_put_does_not_evict_a_value_whose_room_is_granted_to_its_overwrite() {
    let [overwritten, other] = ["overwritten", "other"].map(|name| Path::top("a").join(name));
    let limits =
        |kib: u64, evict| TenantLimits { quota_bytes: Some(kib << 10), evict, ..TenantLimits::default() };
    let ops = [
        Op::SetLimits("a", limits(56, TenantEviction::Never)),
        put(&overwritten, 20_000),
        Op::Open { writer: 0, path: overwritten, data: Data { tag: 85, length: 9000 } },
        Op::SetLimits("a", limits(18, TenantEviction::Auto)),
        put(&other, 9000),
    ];
    passes("ext4", WITH_FIFO, ops);
}

#[test]
fn a_full_tenant_that_never_evicts_can_empty_a_key_that_has_another_writer() {
    let path = Path::top("a").join("key");
    let limits =
        TenantLimits { quota_bytes: Some(8192), evict: TenantEviction::Never, ..TenantLimits::default() };
    let ops = [
        Op::SetLimits("a", limits),
        put(&path, 1),
        Op::Open { writer: 0, path: path.clone(), data: Data { tag: 2, length: 1 } },
        put(&path, 0),
        Op::Rest,
    ];
    passes("ext4", WITH_FIFO, ops);
}

#[test]
fn a_put_takes_the_room_of_empty_directories_if_a_neighbours_last_key_reaches_into_its_reserve() {
    let key = |tenant, number: usize| Path::top(tenant).join(&number.to_string());
    let directory = |number| Op::MakeDir(Path::top("default").join(&format!("{number:d>150}")));
    let reserve = TenantLimits { reserve_bytes: Some(212 << 10), ..TenantLimits::default() };
    let mut ops = vec![Op::SetLimits("a", reserve), put(&key("b", 0), 100)];
    ops.extend((0..5).map(|number| put(&key("a", number), 50_000)));
    ops.extend((0..56).map(directory));
    ops.push(put(&key("b", 1), 50_000));
    passes_with("ext4", Setup::pressing(WITH_FIFO, Binding::Quota), ops);
}

#[test]
fn on_a_fragmented_disk_a_count_lacks_only_the_block_that_writeback_adds() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("ext4");
    if !disk.is_mounted() {
        return;
    }
    let mut world = World::new(&disk, Setup::of(WITHOUT_SYNCS));
    disk.fragment();
    let key = Path::top("a").join("key");
    for op in [put(&key, 20_000), Op::Restart { is_clean: true, runs_fsck: false }, Op::Rest] {
        world.step(&op.into()).unwrap();
    }
    let records = disk.store().join("data/t");
    let on_disk = bytes_below(&records);
    assert!(!is_count_right(&records, on_disk - 8192, on_disk));
    assert_eq!(world.store().reporter.check_against_disk().unwrap(), [""; 0]);
    assert_eq!(world.store().quotas.usage(None).0, on_disk);
}

#[test]
fn a_put_evicts_nothing_for_the_block_of_a_directory_above_one_without_a_block() {
    let [long, short, old, new] = [&"d".repeat(150), "d", "old", "new"].map(|name| Path::top("a").join(name));
    // The directory's record keeps the block that its long name has taken, even after a rename to a short name.
    let ops = [
        Op::SetLimits("a", TenantLimits { quota_bytes: Some(20 << 10), ..TenantLimits::default() }),
        Op::MakeDir(long.clone()),
        Op::Rename { from: long, to: short.clone(), how: RenameHow::Replace },
        Op::MakeDir(short.join("e")),
        put(&old, 100),
        put(&new, 20_000),
    ];
    passes("ext4", WITHOUT_SYNCS, ops);
}

#[test]
fn an_exchanged_directory_that_had_no_record_survives_a_crash() {
    let made = Path::top("b").join("made");
    let exchange = Op::Rename { from: made.clone(), to: Path::top("b").join("m"), how: RenameHow::Exchange };
    for call in (20..60).step_by(4) {
        let crashing = Step { op: exchange.clone(), fault: Some(Fault::Crash { call }) };
        passes(
            "ext4",
            WITH_BUCKETS,
            [Op::MakeDir(made.clone()).into(), Op::Evict { to_percent: 0 }.into(), crashing],
        );
    }
}

#[test]
fn a_readable_file_whose_label_was_refused_stays_whole_through_a_crash() {
    let steps = [
        Op::BreakDisk { call: "setxattr", errno: libc::EROFS }.into(),
        Op::Open { writer: 0, path: Path::top("b").join("k"), data: Data { tag: 2, length: 9000 } }.into(),
        Op::RepairDisk.into(),
        Step { op: CRASH, fault: Some(Fault::Crash { call: 0 }) },
        Op::Background.into(),
    ];
    passes("ext4", WITHOUT_SYNCS, steps);
}

#[test]
fn a_quarantine_that_cannot_grow_blocks_neither_a_recovery_nor_a_start() {
    for then in [AfterFailure::Recovery, AfterFailure::Crash] {
        let never_evicts = TenantLimits {
            quota_bytes: Some(1 << 16),
            evict: TenantEviction::Never,
            ..TenantLimits::default()
        };
        let mut ops = vec![Op::SetLimits("a", never_evicts)];
        // Put enough keys to need a new block in the quarantine directory, where one block has room for about 80 names.
        ops.extend((0..100).map(|n| put(&Path::top("a").join(&n.to_string()), 0)));
        ops.extend([Op::FillDisk, Op::FailSync(then)]);
        passes("ext4", WITHOUT_SYNCS, ops);
    }
}

#[test]
fn a_failed_sync_loses_an_edit_that_no_stored_horizon_covers() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("ext4");
    let mut world = World::new(&disk, Setup::of(WITHOUT_SYNCS));
    let key = Path::top("a").join("key");
    world.step(&put(&key, 100).into()).unwrap();
    world.store().horizon.sync_filesystem_and_save_time().unwrap();
    // Wait, so that the edit's mtime is later than the sync. The times of files come from a coarse clock.
    std::thread::sleep(crate::config::limits::CLOCK_STEP);
    let edit = Op::Edit { path: key.clone(), offset: 0, data: Data { tag: 2, length: 9 } };
    world.step(&edit.into()).unwrap();
    let injector = Injector::start(None, Some(("setxattr", libc::EROFS)));
    world.store().horizon.sync_filesystem_and_save_time().unwrap_err();
    drop(injector);
    world.step(&Op::FailSync(AfterFailure::Recovery).into()).unwrap();
    assert!(world.model.value(&key).is_none());
}

#[test]
fn a_changed_attribute_is_not_undone_by_the_copy_that_a_directory_rename_has_left() {
    let [old, new] = [&"p".repeat(30), "new"].map(|name| Path::top("a").join(name));
    // A record with so long a key is moved by a copy.
    let name = "y".repeat(2500);
    let key = || new.join(&name);
    for change in [Op::Retain(key(), 5), Op::Pin(key(), true), Op::SetTtl(key(), true), Op::Age(key())] {
        let ops = [
            Op::MakeDir(old.clone()),
            put(&old.join(&name), 100),
            Op::BreakDisk { call: "unlink", errno: libc::EROFS },
            Op::Rename { from: old.clone(), to: new.clone(), how: RenameHow::NoReplace },
            Op::RepairDisk,
            change,
            CRASH,
        ];
        passes("ext4", WITHOUT_SYNCS, ops);
    }
}

#[test]
fn a_removal_moves_foreign_files_to_the_quarantine_of_a_full_xfs() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("xfs");
    let mut world = World::new(&disk, Setup::of(WITHOUT_SYNCS));
    world.step(&put(&Path::top("a").join("key"), 0).into()).unwrap();
    let strangers = 900;
    for n in 0..strangers {
        std::fs::write(disk.store().join(format!("data/t/a/notes.{n}")), "").unwrap();
    }
    disk.fill();
    world.store().remover.remove(&crate::store::tests::removal::of_tenant("a", 1)).unwrap();
    assert_eq!(std::fs::read_dir(disk.store().join("data/.quarantine")).unwrap().count(), strangers);
}

#[test]
fn a_full_tenant_that_never_evicts_gets_no_block_for_the_late_record_of_a_directory() {
    let [from, to] = ["t", "u"].map(|letter| Path::top("a").join(&letter.repeat(200)));
    let one_block =
        TenantLimits { quota_bytes: Some(4096), evict: TenantEviction::Never, ..TenantLimits::default() };
    let ops = [
        Op::MakeDir(from.clone()),
        Op::KeepDirectories("a", true),
        // Make creates fail, so that the removal cannot write the record of the directory that it keeps.
        Op::BreakDisk { call: "create", errno: libc::EROFS },
        Op::Remove { tenant: Some("a"), mode: Mode::Physical, at_once: true },
        Op::RepairDisk,
        put(&Path::top("a").join("k"), 100),
        Op::SetLimits("a", one_block),
        Op::Rename { from, to, how: RenameHow::NoReplace },
    ];
    passes("ext4", WITHOUT_SYNCS, ops);
}

#[test]
fn a_reserve_is_kept_when_a_victim_takes_its_shadow_along() {
    let a = |name| Path::top("a").join(name);
    let reserve = TenantLimits { reserve_bytes: Some(19_712), ..TenantLimits::default() };
    let ops = [
        Op::Unlink(a("m").join("a")),
        // Make the rename copy its value into the store, but fail to delete it from its Mooncake bucket file.
        Op::BreakDisk { call: "fdatasync", errno: libc::ENOSPC },
        Op::Rename { from: a("k1"), to: a("m").join("d"), how: RenameHow::Replace },
        Op::RepairDisk,
        Op::Rename { from: a("k1"), to: a("k3"), how: RenameHow::Exchange },
        Op::SetLimits("a", reserve),
        Op::Retain(a("b"), 5),
        Op::FillDisk,
        Op::Background,
    ];
    passes("ext4", WITH_BUCKETS_FSYNC_AND_FIFO, ops);
}

#[test]
fn a_full_ext4_releases_a_retention_from_a_block_of_attributes_that_two_keys_share() {
    let [first, second] = ["o", "p"].map(|letter| Path::top("a").join(&letter.repeat(30)));
    let ops = [
        put(&first, 100),
        put(&second, 100),
        Op::Retain(first.clone(), 2),
        Op::Retain(second.clone(), 2),
        Op::SetTtl(first, true),
        Op::FillDisk,
        Op::SetTtl(second.clone(), true),
        Op::Retain(second, 0),
    ];
    passes("ext4", WITHOUT_SYNCS, ops);
}

#[test]
fn a_loan_whose_value_cannot_be_written_back_is_a_miss() {
    let path = Path::top("default").join("k2");
    let ops = [
        Op::Edit { path: path.clone(), offset: 806, data: Data { tag: 1, length: 9000 } },
        Op::BreakDisk { call: "fdatasync", errno: libc::EIO },
        Op::Hold { path, edits: false },
    ];
    passes("ext4", WITH_BUCKETS_AND_LRU, ops);
}
