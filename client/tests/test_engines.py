"""What scripts/clients does not ask of the adapters: events, and SGLang's side pools.

These need the released engines: put the site-packages of the environment that scripts/clients makes into PYTHONPATH.
"""

import importlib.util
import sys
import types
from pathlib import Path

import pytest
from mounts import SIZE, collect, value, wait_for

pytestmark = pytest.mark.skipif(not all(map(importlib.util.find_spec, ["vllm", "sglang", "lmcache"])), reason="needs the engines")
sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts/clientslib"))

KEYS = [bytes([number]) * 32 for number in range(4)]
VALUES = [value(str(number)) for number in range(4)]
SGLANG = {"backend_name": "fencefs", "module_path": "fencefs.sglang", "class_name": "FencefsStorage", "interface_v1": 1}


def setup_of(mount):
    import tiers

    return tiers.Setup(str(mount.tenant), "org/model", SIZE, 8)


def test_vllm_hears_of_stores_and_evictions(mounts):
    import tiers
    from tier_vllm import LookupResult, SecondaryTierFactory, make_offload_key

    mount, names = mounts(), [make_offload_key(key, 0) for key in KEYS]
    config = {"type": "FencefsTier", "module_path": "fencefs.vllm", "path": str(mount.tenant)}
    driver = tiers.vllm(setup_of(mount), **config)
    driver.tier.shutdown()
    spec = driver.tier._offloading_spec
    spec.kv_events_config.enable_kv_cache_events = True
    tier = driver.tier = SecondaryTierFactory.create_secondary_tier(config | {"enable_kv_events": True}, driver.pool.data, spec)
    assert driver.store(KEYS, VALUES) and driver.load_prefix(KEYS) == VALUES
    (stored,) = tier.take_events()
    assert (stored.keys, stored.removed) == (names, False) and stored.req_context is not None
    request = driver.begin_request()
    assert driver.lookup(names, request) == 4
    mount.evict_all()
    wait_for(tier.has_pending_work)
    assert sorted(collect(lambda: [key for event in tier.take_events() if event.removed for key in event.keys], 4)) == names
    assert driver.transfer(tier.submit_load, names, request, is_load=True) == 0
    assert tier.lookup(names[0], request) == LookupResult.MISS
    tier.shutdown()


def test_sglang_hears_of_stores_and_of_a_clear(mounts):
    import tier_sglang
    import tiers
    from storage_modules import Finder

    for finder in sys.meta_path:
        if isinstance(finder, Finder) and finder.package == "sglang":
            finder.real += ("sglang.srt.disaggregation.kv_events",)
            finder.absent += ("zmq",)
    if importlib.util.find_spec("pydantic") is None:
        sys.meta_path.insert(0, Finder("pydantic", (), ("pydantic",)))
    from sglang.srt.disaggregation.kv_events import BlockRemoved, BlockStored

    mount = mounts()
    backend = tiers.sglang(setup_of(mount), "dynamic", **SGLANG, path=str(mount.tenant), enable_kv_events=True).backend
    info = tier_sglang.HiCacheStorageExtraInfo(extra_info={"kv_event_metadata": {"a": BlockStored([7], None, [1, 2], 64, None)}})
    assert backend.batch_set_v1(["a", "unadvertised"], tier_sglang.torch.arange(128), info) == [True, True]
    assert backend.pending_kv_events() == 1
    assert backend.take_kv_events() == [BlockStored([7], None, [1, 2], 64, None, "DISK", ownership="fencefs")]
    assert backend.clear() and backend.batch_exists(["a"]) == 0
    assert collect(backend.take_kv_events, 1) == [BlockRemoved([7], "DISK", "fencefs")]
    backend.close()


@pytest.mark.parametrize("has_addresses", [True, False])
def test_sglang_side_pools_follow_their_hit_policies(mounts, has_addresses):
    import tier_sglang
    import tiers
    from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer

    def refuse(_):
        raise ValueError("this layout has no addresses")

    mount, torch, keys = mounts(), tier_sglang.torch, [key.hex() for key in KEYS]
    driver = tiers.sglang(setup_of(mount), "dynamic", **SGLANG, path=str(mount.tenant))
    backend, side = driver.backend, tier_sglang.host_pool(setup_of(mount))
    if not has_addresses:
        side.get_page_buffer_meta = refuse
    backend.register_mem_host_pool_v2(side, "swa")
    written = side.kv_buffer.random_(0, 256).clone()
    transfer = PoolTransfer("swa", torch.arange(192), keys=[keys[0], keys[1], keys[3]])
    assert driver.store(KEYS, VALUES) and backend.batch_set_v2([transfer]) == {"swa": [True] * 3}
    side.kv_buffer.zero_()
    assert backend.batch_get_v2([transfer]) == {"swa": [True] * 3} and torch.equal(side.kv_buffer[:, :192], written[:, :192])
    assert driver.load_prefix(KEYS) == VALUES

    def hits(policy, window=1, **more):
        result = backend.batch_exists_v2(keys, [PoolTransfer("swa", keys=keys[:window], hit_policy=policy, **more)])
        return result.kv_hit_pages, result.extra_pool_hit_pages["swa"], result.restorable_prefix_pages

    assert hits(PoolHitPolicy.ALL_PAGES) == (2, 2, [1, 2])
    assert hits(PoolHitPolicy.TRAILING_PAGES) == (4, 4, [1, 2, 4])
    assert hits(PoolHitPolicy.TRAILING_PAGES, 2) == (2, 2, [1, 2])
    assert hits(PoolHitPolicy.BLOCK_GROUPS, block_pages=2) == (4, 4, [1, 2, 3, 4])
    backend.close()


def test_sglang_works_without_interface_v1(mounts):
    import tiers

    mount = mounts()
    driver = tiers.sglang(setup_of(mount), "dynamic", **SGLANG | {"interface_v1": 0}, path=str(mount.tenant))
    assert driver.store(KEYS[:3], VALUES[:3]) and driver.load_prefix(KEYS) == VALUES[:3]
    driver.backend.close()


def test_lmcache_hears_of_evictions(mounts):
    import tiers

    mount, deleted = mounts(), []
    driver = tiers.lmcache(setup_of(mount), type="plugin", module_path="fencefs.lmcache_events", class_name="FencefsAdapter",
                           adapter_params={"path": str(mount.tenant)})
    driver.adapter.register_listener(types.SimpleNamespace(
        on_l2_keys_stored=lambda *_: None, on_l2_keys_accessed=lambda _: None, on_l2_keys_deleted=deleted.extend))
    assert driver.store(KEYS, VALUES) and driver.load_prefix(KEYS) == VALUES
    mount.evict_all()
    wait_for(lambda: len(deleted) == 4)
    assert set(deleted) == set(driver.names(KEYS)) and driver.adapter.get_usage().total_bytes_used == 0
    driver.adapter.close()
