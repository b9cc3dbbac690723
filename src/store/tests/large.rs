//! Tests that no critical section of the index's lock does work in proportion to the store. Work is counted as accesses to
//! the entries of tables, not as time.
//!
//! The keys exist only in the index, since that many records would take too long to write.

use std::sync::atomic::Ordering;

use super::*;
use crate::config::limits;
use crate::format::renamed_directory::{DirectoryRename, Target};
use crate::key::TenantNumber;
use crate::os::Timespec;
use crate::store::base::index::expiry::KeyExpiryData;
use crate::store::base::index::victims::Search;
use crate::store::base::index::{Directory, Index};

/// The number of keys in a test's index. It is above 57,344, where a hash table doubles.
const KEYS: usize = 60_000;
/// The most table accesses allowed in one hold of the index's lock. A walk of all keys exceeds it; batches need about half.
const MOST_ACCESSES: u64 = KEYS as u64 / 3;

struct Large {
    bench: Bench,
    /// The directory of the tenant `large`.
    top: NodeId,
    keys: Vec<NodeId>,
}

fn add(index: &mut Index, parent: NodeId, name: &str, dir: Option<Directory>) -> NodeId {
    let tenant = index.at(parent.slot()).tenant;
    let kind = dir.as_ref().map_or(RecordKind::File, |_| RecordKind::Directory);
    let id = index.add_pending(parent, name.as_bytes(), tenant, kind, dir);
    index.link(id, 8, Timespec::default()).unwrap();
    id
}

impl Large {
    /// A store whose tenant `large` has [`KEYS`] keys: in its directory, or among the keys that no path can name.
    fn new(are_pathless: bool) -> Large {
        let bench = Bench::in_memory(StoreSettings::default());
        // Stop background eviction, which would evict these keys, although they have no records.
        bench.stop_periodic_threads();
        drop(bench.keeper.keeper_rounds.lock());
        let top = bench.make_own_tenant(b"large", 0o755).unwrap();
        let dir = if are_pathless { bench.index.lock().tenant_of(top).unwrap().pathless } else { top };
        let keys = (0..KEYS).map(|n| add(&mut bench.index.lock(), dir, &format!("{n}"), None)).collect();
        let large = Large { bench, top, keys };
        large.assert_short("the growth of the tables");
        large
    }

    #[track_caller]
    fn assert_short(&self, work: &str) {
        let accesses = self.bench.index.longest_hold.swap(0, Ordering::Relaxed);
        assert!((1..MOST_ACCESSES).contains(&accesses), "{work}: {accesses} accesses under one hold");
    }

    fn number(&self, dir: NodeId) -> TenantNumber {
        self.bench.index.lock().at(dir.slot()).tenant
    }

    /// Repeats a search for a victim until it has an answer.
    fn victim(&self, tenant: Option<TenantNumber>) -> Search {
        let mut searches = (0..KEYS).map(|_| self.bench.index.lock().victim_of(tenant, None, &[]));
        searches.find(|search| *search != Search::Again).expect("the search gets nowhere")
    }

    fn add_to_default(&self, name: &str) -> NodeId {
        let default = default_dir(&self.bench);
        add(&mut self.bench.index.lock(), default, name, None)
    }
}

#[test]
fn walks_over_all_keys_release_the_lock() {
    let large = Large::new(false);
    let Large { bench, top, keys } = &large;
    bench.recovery.save_eviction_order().unwrap();
    assert_eq!(std::fs::metadata(bench.root().join(layout::ORDER)).unwrap().len(), 16 + 17 * KEYS as u64);
    large.assert_short("saving the order");
    assert!(bench.reader.values_hottest_first(ROOT).iter().rev().eq(keys));
    large.assert_short("the order of a prefetch");
    assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
    large.assert_short("the check of the index");
    let faults = bench.reporter.check_against_disk().unwrap();
    assert!(
        faults[0].starts_with(&format!("{KEYS} records of tenant large are counted, and missing")),
        "{faults:?}"
    );
    large.assert_short("the check against the disk");
    assert_eq!(bench.tree.list(*top, KEYS as u64 / 2, 128).unwrap().len(), 128);
    large.assert_short("a listing");
    let attr = bench.index.lock().dir(*top).unwrap().attr;
    let last = add(&mut bench.index.lock(), *top, "last", Some(Directory::implied(attr)));
    assert_eq!(bench.index.subdirectories(*top), [last]);
    large.assert_short("the search for subdirectories");
    bench.records.note_bits_denied_by_loaded_directories().unwrap();
    large.assert_short("the search for closed directories");
    assert!(bench.index.lock().subtree(*top, limits::NODES_VISITED_PER_LOCK).is_err());
    large.assert_short("a subtree that is too large");
    let life = KeyExpiryData { changed: Timespec::now(), own_seconds: Some(3600) };
    keys.iter().for_each(|id| _ = bench.index.lock().note_life(*id, life));
    large.assert_short("the growth of the expiry queue");
}

/// With this many keys, a checkpoint is saved and loaded on several threads.
#[test]
fn a_checkpoint_restores_the_order_and_the_listing_of_many_keys() {
    let mut large = Large::new(false);
    (0..KEYS / 3).for_each(|n| large.bench.index.lock().opened(large.keys[n * 7919 % KEYS], None));
    let state = |store: &Store| {
        let top = store.tree.tenant_node(&tenant("large")).unwrap();
        let index = store.index.lock();
        let name = |slot| index.at(slot).name.clone();
        let order: Vec<_> = index.order.all().into_iter().map(|(slot, heat)| (name(slot), heat)).collect();
        let listing = index.dir(top).unwrap().children.behind(0).map(|(cookie, slot)| (cookie, name(slot)));
        (order, listing.collect::<Vec<_>>(), index.usage())
    };
    let before = state(&large.bench);
    large.bench.close_and_reopen();
    assert!(state(&large.bench) == before);
    assert_eq!(large.bench.index.lock().check(), [""; 0]);
}

#[test]
fn a_directory_rename_looks_through_pathless_keys_in_batches() {
    let large = Large::new(true);
    let refuses = |from: &[u8]| {
        let rename =
            DirectoryRename { from: key(from), to: key(b"to"), target: Target::Replaced, moves_done: 0 };
        large.bench.index.refuse_rename_of_pathless_keys(large.number(large.top), &rename).is_err()
    };
    let pathless = large.bench.index.lock().tenant_of(large.top).unwrap().pathless;
    add(&mut large.bench.index.lock(), pathless, "a//b", None);
    assert_eq!([b"a", b"b", b"7"].map(|from| refuses(from)), [true, false, false]);
    large.assert_short("the search of pathless keys");
}

#[test]
fn a_search_for_a_victim_releases_the_lock_and_gets_on() {
    let large = Large::new(false);
    let Large { bench, top, keys } = &large;
    let own = large.add_to_default("own");
    let default = Some(large.number(own));
    assert_eq!(large.victim(default), Search::Found(own));
    large.assert_short("another tenant's keys");

    // Pin all keys but three open ones. These split the pinned keys into stretches, of which the first is the longest.
    let in_use = [KEYS / 2, KEYS / 2 + 3000, KEYS - 9].map(|n| keys[n]);
    for id in keys {
        match in_use.contains(id) {
            true => assert!(bench.index.lock().protect_open_value_from_eviction(*id)),
            false => bench.index.lock().set_pinned(*id, true).unwrap(),
        }
    }
    assert_eq!(
        (large.victim(None), large.victim(Some(large.number(*top)))),
        (Search::Found(own), Search::Nothing)
    );
    large.assert_short("pinned keys");
    keys.iter().for_each(|id| bench.index.lock().set_pinned(*id, false).unwrap());

    let tenant_epoch = bench.tenant_epoch(&tenant("large")).unwrap();
    tenant_epoch.fence.close(Epoch(1));
    assert_eq!(
        (large.victim(None), large.victim(Some(tenant_epoch.number))),
        (Search::Found(own), Search::Nothing)
    );
    large.assert_short("the keys of a tenant that is being removed");
    bench.remover.drop_tenant_keys_from_index(&tenant_epoch, &mut Vec::new());
    assert_eq!(bench.index.lock().order.len(), 1);
    large.assert_short("a removal");
}

#[test]
fn keys_that_are_set_aside_and_evicted_and_their_ghosts_cost_no_long_hold() {
    let large = Large::new(false);
    let Large { bench, top, keys } = &large;
    let own = large.add_to_default("own");
    let number = large.number(*top);
    bench.index.lock().change_tenant(number, |tenant| tenant.reserve_bytes = u64::MAX);
    assert_eq!(large.victim(None), Search::Found(own));
    large.assert_short("setting a reserve's keys aside");
    bench.index.lock().change_tenant(number, |tenant| tenant.reserve_bytes = 0);
    for id in &keys[..KEYS / 2] {
        assert_eq!(large.victim(None), Search::Found(*id));
        bench.index.lock().unlink(*id, Timespec::default()).unwrap();
    }
    large.assert_short("evicting the keys that were set aside");

    keys[KEYS / 2..].iter().for_each(|id| bench.index.lock().opened(*id, None));
    for n in 0..KEYS {
        let id = large.add_to_default(&format!("{n}"));
        bench.index.lock().unlink_for_later(id, Timespec::default()).unwrap();
    }
    large.assert_short("the growth of the ghosts");
    keys[KEYS / 2..].iter().for_each(|id| bench.index.lock().unlink(*id, Timespec::default()).unwrap());
    bench.index.lock().unlink_for_later(own, Timespec::default()).unwrap();
    large.assert_short("the first eviction after the store has shrunk");
}

/// The index's consistency check runs in batches, while another thread adds, resizes, pins and deletes keys everywhere.
#[test]
fn a_check_beside_changes_finds_only_what_is_wrong() {
    let large = Large::new(false);
    let Large { bench, keys, .. } = &large;
    std::thread::scope(|threads| {
        let checks = threads.spawn(|| [(); 3].map(|()| bench.tree.check_index_consistency()));
        for (n, id) in (0..KEYS).map(|n| (n, keys[n * 7919 % KEYS])).take_while(|_| !checks.is_finished()) {
            match n % 4 {
                0 => bench.index.lock().unlink(id, Timespec::default()).unwrap(),
                1 => bench.index.lock().set_record_blocks(id, 16).unwrap(),
                2 => bench.index.lock().set_pinned(id, true).unwrap(),
                _ => drop(large.add_to_default(&format!("{n}"))),
            }
        }
        assert_eq!(checks.join().unwrap().concat(), [""; 0]);
    });
    bench.tree.corrupt_key_count_for_test(tenant("large"));
    assert!(bench.tree.check_index_consistency()[0].starts_with("tenant large has"));
}
