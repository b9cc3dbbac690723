//! A tenant floods the store with each thing that can be counted, and its neighbours keep their keys.

use super::disk::Disk;
use crate::config::{Quota, StoreSettings, TenantEviction};
use crate::error::{Kind, Result};
use crate::store::tests::{assert_sound, open_store, owner, put_in, read, tenant};
use crate::store::{NodeId, Owner, Store};

type Flood = fn(&std::sync::Arc<Store>, NodeId, &[u8]) -> Result<NodeId>;

const VALUE: [u8; 16 << 10] = [7; 16 << 10];

fn directory(store: &std::sync::Arc<Store>, parent: NodeId, name: &[u8]) -> Result<NodeId> {
    store.namespace.make_dir(parent, name, Owner { mode: 0o755, ..owner() })
}

/// The flood whose values stay open after their eviction.
const OPEN_VALUES: &str = "open values";

const FLOODS: [(&str, Flood); 8] = [
    (OPEN_VALUES, |store, top, name| put_in(store, top, name, &VALUE)),
    ("directories", directory),
    ("nested directories", |store, top, name| (0..8).try_fold(top, |at, _| directory(store, at, name))),
    ("empty keys", |store, top, name| put_in(store, top, name, b"")),
    ("tiny keys", |store, top, name| put_in(store, top, name, b"v")),
    ("symbolic links", |store, top, name| store.namespace.make_symlink(top, name, b"target", owner())),
    ("an engine's puts", |store, top, name| put_in(store, directory(store, top, name)?, name, &VALUE)),
    ("temporary files", |store, top, name| put_in(store, top, &[name, b".tmp"].concat(), &VALUE)),
];

#[test]
fn a_flood_of_any_kind_costs_the_neighbours_nothing() {
    let _global = crate::store::tests::GLOBAL.lock();
    let disk = Disk::of("ext4 with few inodes");
    if !disk.is_mounted() {
        return;
    }
    for (what, flood) in FLOODS {
        // The larger quota has room for more keys than the store.
        for (evict, quota_bytes) in [
            (TenantEviction::Auto, 512 << 10),
            (TenantEviction::Never, 512 << 10),
            (TenantEviction::Auto, 4 << 20),
        ] {
            disk.wipe();
            let quota =
                Quota { size_bytes: Some(16 << 20), max_keys: Some(400), high_percent: 95, low_percent: 90 };
            let store =
                open_store(&disk.store(), &StoreSettings { quota, ..StoreSettings::default() }).unwrap();
            let [flooder, reserved, plain] = [&b"flooder"[..], b"reserved", b"plain"]
                .map(|name| store.make_own_tenant(name, 0o700).unwrap());
            store
                .tenants
                .change_tenant_limits(&tenant("flooder"), |limits| {
                    limits.quota_bytes = Some(quota_bytes);
                    limits.evict = evict;
                })
                .unwrap();
            store.set_tenant_reserve(&tenant("reserved"), Some(1 << 20)).unwrap();
            let put = |top, n: u32| put_in(&store, top, n.to_string().as_bytes(), &VALUE).unwrap();
            let kept: Vec<_> = (0..20).flat_map(|n| [put(reserved, n), put(plain, n)]).collect();
            let mut held = Vec::new();
            for n in 0..1600 {
                let made = flood(&store, flooder, n.to_string().as_bytes());
                held.extend(
                    made.iter().filter(|_| what == OPEN_VALUES).map(|id| store.tree.count_as_open(*id)),
                );
                if let Err(e) = made {
                    // Only a mount protects a new directory from being reclaimed.
                    let is_refusal = matches!(e.kind(), Kind::TenantQuota | Kind::NoSpace | Kind::NotFound);
                    assert!(is_refusal, "{what}, {evict:?}: {e}");
                }
                store.evictor.evict_to_watermarks();
            }
            let taken = {
                let index = store.index.lock();
                index.tenant_of(flooder).unwrap().charged_bytes() + index.unlinked_bytes()
            };
            assert!(taken <= quota_bytes + 2 * VALUE.len() as u64, "{what}, {evict:?}: {taken}");
            drop(held);
            let lost = kept.iter().filter(|id| read(&store, **id).is_none()).count();
            assert_eq!(lost, 0, "{what}, {evict:?}");
            put(reserved, 20);
            assert_sound(&store);
            store.close().unwrap();
        }
    }
}
