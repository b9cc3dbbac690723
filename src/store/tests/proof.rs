//! Tests of the ownership checksums, which let a removal verify that all files are its tenant's without reading each.

use std::fs::File;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::removal::{fill, of_tenant};
use super::*;
use crate::os::{Dir, DirEntry, RenameHow};
use crate::store::base::epoch::evidence::OwnershipChecksums;
use crate::store::removal::ownership::{EpochDir, Visitor};

/// The checksums over a tenant's known records stay complete through every kind of change and every kind of stop.
#[test]
fn the_records_of_a_tenant_stay_known() {
    let mut bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    fill(&bench, "b");
    for n in 0..40_u8 {
        put_in(&bench, dir, format!("k{n}").as_bytes(), &[n; 300]).unwrap();
    }
    put_in(&bench, dir, b"k1", b"replaced").unwrap();
    bench.namespace.rename((dir, b"k2"), (dir, b"k3"), RenameHow::Replace, None).unwrap();
    bench.namespace.rename((dir, b"k4"), (dir, b"moved"), RenameHow::NoReplace, None).unwrap();
    bench.namespace.rename((dir, b"k5"), (dir, b"k6"), RenameHow::Exchange, None).unwrap();
    bench.namespace.unlink(dir, b"k7").unwrap();
    let sub = bench.child(dir, b"sub").unwrap();
    bench.namespace.remove_dir(sub, b"empty").unwrap();
    bench.editor.truncate(bench.child(dir, b"k8").unwrap(), 7).unwrap();
    assert!(bench.evictor.evict_keys_to_free_inodes(3, EvictionRequester::Keeper) > 0);
    assert_known(&bench);
    bench.close_and_reopen();
    assert_known(&bench);
    // Without a clean stop, the next start scans every record, so the ownership checksums cover all of them again.
    bench.reopen();
    assert_known(&bench);
    put_in(&bench, bench.tree.tenant_node(&tenant("a")).unwrap(), b"k1", b"again").unwrap();
    assert_known(&bench);
    bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap();
    bench.remover.remove(&of_tenant("a", 1)).unwrap();
    bench.remover.open_scope(&of_tenant("a", 1).scope, of_tenant("a", 1).generation).unwrap();
    assert_known(&bench);
    bench.sound();
}

/// If a removal's ownership check has to read records, it adds them to the checksums of the tenant's known records.
#[test]
fn a_proof_is_remembered() {
    let bench = Bench::new(StoreSettings::default());
    // Stop the background thread, which would verify the records too.
    bench.stop_periodic_threads();
    fill(&bench, "a");
    let tenant_epoch = bench.tenant_epoch(&tenant("a")).unwrap();
    for path in records(&bench.root()) {
        let name = path.file_name().unwrap().as_encoded_bytes();
        let inode = path.symlink_metadata().unwrap().ino();
        tenant_epoch.known.subtract_record(Digest::parse(name).unwrap(), inode);
    }
    assert_eq!((0..=u16::MAX).filter(|shard| tenant_epoch.known.checksum_of_shard(*shard) != 0).count(), 0);
    bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap();
    assert_known(&bench);
}

/// A visitor that counts the records read, the foreign files, and the directories listed.
#[derive(Debug)]
struct Looks<'a>(&'a OwnershipChecksums, AtomicUsize, AtomicUsize, AtomicUsize);

impl Looks<'_> {
    /// Walks the tenant `name` as a removal does to check that all files are the tenant's. Returns the numbers of records
    /// read, foreign files found, and shards listed.
    fn of(bench: &Bench, name: &str) -> (usize, usize, usize) {
        let tenant_epoch = bench.tenant_epoch(&tenant(name)).unwrap();
        let looks = Looks(&tenant_epoch.known, AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
        let walk = |dir: &Dir| {
            EpochDir { dir, tenant: &tenant_epoch.tenant, shards: tenant_epoch.shards, display_path: name }
                .walk(&bench.remover.parallel_walk_settings(), &looks)
        };
        tenant_epoch.dir.with(walk).unwrap();
        let uppers = tenant_epoch.dir.entries().unwrap().len();
        (looks.1.into_inner(), looks.2.into_inner(), looks.3.into_inner() - uppers)
    }
}

impl Visitor for Looks<'_> {
    fn known(&self) -> Option<&OwnershipChecksums> {
        Some(self.0)
    }

    fn record(&self, _: &Dir, _: &DirEntry, _: &File, _: RecordKind) -> Result<()> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn stranger(&self, _: &Dir, _: &[u8], _: &str, _: &str) -> Result<()> {
        self.2.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn walked(&self, _: &Dir, _: &[u8]) -> Result<()> {
        self.3.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// A removal's check of ownership reads none of the daemon's own records, and always finds files that others have added.
#[test]
fn a_proof_looks_into_the_shards_that_others_have_changed_and_no_more() {
    let bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    let other = fill(&bench, "b");
    for n in 0..100_u8 {
        put_in(&bench, dir, format!("k{n}").as_bytes(), b"a's").unwrap();
        put_in(&bench, other, format!("k{n}").as_bytes(), b"b's").unwrap();
    }
    let looks = || {
        let (looked_into, strangers, _) = Looks::of(&bench, "a");
        (looked_into, strangers)
    };
    assert_eq!(looks(), (0, 0));
    let of = |name: &str| {
        let below = bench.root().join("data/t").join(name);
        records(&bench.root()).into_iter().filter(|path| path.starts_with(&below)).collect::<Vec<_>>()
    };
    // Replace one of a's records with one of b's, so that the listed names stay the same.
    let place = of("a").pop().unwrap();
    let foreign = of("b").pop().unwrap();
    std::fs::rename(&foreign, &place).unwrap();
    let inode = place.symlink_metadata().unwrap().ino();
    let (looked_into, strangers) = looks();
    assert!(looked_into < 5, "{looked_into}");
    assert_eq!(strangers, 1);
    assert_eq!(
        bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap_err().kind(),
        Kind::UnprovenOwnership
    );
    // A removal that is already accepted quarantines the foreign record.
    bench.remover.remove(&of_tenant("a", 1)).unwrap();
    let aside = bench.root().join("data/.quarantine");
    let kept: Vec<_> =
        names_in(&aside).iter().map(|name| aside.join(name).metadata().unwrap().ino()).collect();
    assert_eq!(kept, [inode]);
}

/// A removal is accepted only after a check that all files are its tenant's, so that check must be fast. It lists only the
/// shards that have changed, however many keys there are.
#[test]
fn a_proof_costs_no_more_for_more_keys() {
    let mut bench = Bench::new(StoreSettings::default());
    let rest = |bench: &mut Bench, at_rest: &dyn Fn(&mut Bench)| {
        let end = std::time::Instant::now() + std::time::Duration::from_secs(60);
        // Repeat until no shard is listed. A shard that changed in the current clock tick has to be listed once more.
        while Looks::of(bench, "a").2 > 0 {
            assert!(std::time::Instant::now() < end, "shards that nobody changes are listed again and again");
            at_rest(bench);
        }
    };
    let dir = fill(&bench, "a");
    for many in [20, 400] {
        for n in 0..many {
            put_in(&bench, dir, format!("k{n}").as_bytes(), b"a's").unwrap();
        }
        assert!(Looks::of(&bench, "a").2 > 0);
        rest(&mut bench, &|bench| {
            bench.remover.refresh_ownership_checksums(&bench.tenant_epoch(&tenant("a")).unwrap())
        });
        assert_eq!(Looks::of(&bench, "a"), (0, 0, 0), "{many} keys");
    }
    // After a restart, the ownership check again needs to list no shard. That holds immediately if the start scanned the
    // store, and after a short wait if the start loaded the checkpoint.
    rest(&mut bench, &|bench| bench.reopen());
    bench.close_and_reopen();
    rest(&mut bench, &|_| std::thread::yield_now());
    // A foreign file added afterwards is still found.
    let shard = records(&bench.root()).pop().unwrap().parent().unwrap().to_owned();
    std::fs::write(shard.join("notes"), "mine").unwrap();
    let refused = bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap_err();
    assert_eq!(refused.kind(), Kind::UnprovenOwnership);
    assert!(refused.to_string().contains("notes"), "{refused}");
    let (_, strangers, listed) = Looks::of(&bench, "a");
    assert_eq!((strangers, listed), (1, 1));
}
