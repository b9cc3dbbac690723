"""The adapters, called through the engines' own classes.

These need the released engines: those of the environment that scripts/clients or scripts/engines has made, or others in PYTHONPATH.
"""

import importlib.util
import os
import sys
import tracemalloc
import types
from pathlib import Path

import pytest
from fencefs import _releases
from mounts import SIZE, collect, value, wait_for

ENVIRONMENT = Path(os.environ.get("FENCEFS_TEST_ENVIRONMENT", "~/.cache/fencefs-clients")).expanduser()
sys.path.append(str(ENVIRONMENT / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"))
pytestmark = pytest.mark.skipif(not all(map(importlib.util.find_spec, ["vllm", "sglang", "lmcache"])), reason="needs the engines")
sys.path.append(str(Path(__file__).resolve().parents[2] / "scripts/clientslib"))
needs_sglang_events = pytest.mark.skipif((_releases.installed("sglang") or "").startswith("0."), reason="needs SGLang 1.0")

KEYS = [bytes([number]) * 32 for number in range(4)]
VALUES = [value(str(number)) for number in range(4)]
VLLM = {"type": "FencefsTier", "module_path": "fencefs.vllm"}
LMCACHE = {"type": "plugin", "module_path": "fencefs.lmcache_events", "class_name": "FencefsAdapter"}
SGLANG = {"backend_name": "fencefs", "module_path": "fencefs.sglang", "class_name": "FencefsStorage", "interface_v1": 1}


def setup_of(mount):
    import tiers

    return tiers.Setup(str(mount.tenant), "org/model", SIZE, 8)


def open_driver(engine, mount, **options):
    import tiers

    setup, path = setup_of(mount), str(mount.tenant)
    if engine == "vllm":
        driver = tiers.vllm(setup, **VLLM, path=path, **options)
        driver.cache, driver.close = driver.tier.cache, driver.tier.shutdown
    elif engine == "sglang":
        driver = tiers.sglang(setup, "dynamic", **SGLANG, path=path, **options)
        driver.cache, driver.close = driver.backend.cache, driver.backend.close
    else:
        driver = tiers.lmcache(setup, **LMCACHE, adapter_params={"path": path, "tag": "default", **options})
        driver.cache, driver.close = driver.adapter._connector.caches[0], driver.adapter.close
    return driver


def record_touches(cache):
    touched = []
    cache.submit_touch = lambda keys, submit=cache.submit_touch: touched.append(keys) or submit(keys)
    return touched


def files(mount):
    return sorted(mount.tenant.glob("*/[!.]*"))


@pytest.mark.parametrize("engine", ["vllm", "sglang", "lmcache"])
def test_a_tag_keeps_values_apart(mounts, engine):
    mount = mounts()
    for options, hits in [({}, 0), ({"tag": "a"}, 0), ({"tag": "b"}, 0), ({"tag": "a"}, 4)]:
        driver = open_driver(engine, mount, **options)
        assert driver.load_prefix(KEYS) == VALUES[:hits] and driver.store(KEYS, VALUES)
        driver.close()


@pytest.mark.parametrize("engine", ["vllm", "sglang", "lmcache"])
def test_a_short_value_is_replaced_by_the_request_that_misses_it(mounts, engine):
    mount = mounts()
    driver = open_driver(engine, mount)
    assert driver.store(KEYS, VALUES)
    os.truncate(files(mount)[1], 4096)
    assert driver.load_prefix(KEYS) == VALUES[:1] and driver.store(KEYS[1:], VALUES[1:]) and driver.load_prefix(KEYS) == VALUES
    driver.close()


def test_vllm_reports_the_prefix_before_a_requests_first_transfer_and_true_bytes(mounts):
    from tier_vllm import make_offload_key, transfer_job

    driver = open_driver("vllm", mounts())
    tier, touched = driver.tier, record_touches(driver.cache)

    def request_of(blocks):
        request = driver.begin_request()
        for group in range(2):
            for number, block in enumerate(blocks, 1):
                request._offload_key_positions[make_offload_key(block, group)] = 16 * number
        return request

    def written(request, block):
        tier.submit_store(transfer_job(1, [make_offload_key(block, 0)], False, request))
        tier.drain_jobs()
        (result,) = tier.get_finished_jobs()
        return result.transfer_bytes

    request = request_of(KEYS)
    assert [written(request, KEYS[2]), written(request, KEYS[3]), written(request, KEYS[3])] == [SIZE, SIZE, 0]
    tier.on_request_finished(request)
    tier.on_request_finished(request_of([b"all in memory"]))
    assert touched == [[make_offload_key(block, group).hex() for block in blocks for group in range(2)]
                       for blocks in (KEYS[:2], [b"all in memory"])]
    driver.close()


def test_vllm_does_not_wait_for_a_stalled_drive_and_reports_it(mounts, monkeypatch):
    from tier_vllm import make_offload_key, transfer_job

    def is_ready():
        tier._next_stats, gauges = 0, []
        stats = types.SimpleNamespace(set_gauge=lambda *row: gauges.append(row))
        monkeypatch.setattr("fencefs.vllm.OffloadingConnectorStats", lambda: stats)
        tier.get_stats()
        return gauges[0][1]

    mount = mounts()
    driver = open_driver("vllm", mount, timeout=0.5)
    tier = driver.tier
    wait_for(lambda: driver.store(KEYS, VALUES) and is_ready())
    with mount.suspended(), monkeypatch.context() as patch:
        # As if a read had begun: the library would not end the job.
        patch.setattr(driver.cache, "completions", list)
        tier.submit_load(transfer_job(7, [make_offload_key(KEYS[0], 0)], True, driver.begin_request()))
        (result,) = wait_for(tier.get_finished_jobs)
        assert (result.job_id, result.success, result.deferred_release.is_set(), is_ready()) == (7, False, False, 0)
    tier.drain_jobs()
    assert result.deferred_release.is_set() and tier.get_finished_jobs() == []
    wait_for(is_ready)
    driver.close()


def test_vllm_hears_of_stores_and_evictions(mounts):
    import tiers
    from tier_vllm import LookupResult, make_offload_key

    mount, names = mounts(), [make_offload_key(key, 0) for key in KEYS]
    config = {"type": "FencefsTier", "module_path": "fencefs.vllm", "path": str(mount.tenant)}
    driver = tiers.vllm(setup_of(mount), **config)
    driver.tier.shutdown()
    driver.spec.kv_events_config.enable_kv_cache_events = True
    tier = driver.tier = driver.create(config | {"enable_kv_events": True})
    assert driver.store(KEYS, VALUES) and driver.load_prefix(KEYS) == VALUES
    (stored,) = tier.take_events()
    assert (stored.keys, stored.removed, stored.removal_expected) == (names, False, True)
    assert (stored.req_id if hasattr(stored, "req_id") else stored.req_context.req_id) == "0"
    request = driver.begin_request()
    assert driver.lookup(names, request) == 4
    mount.evict_all()
    wait_for(tier.has_pending_work)
    assert sorted(collect(lambda: [key for event in tier.take_events() if event.removed for key in event.keys], 4)) == names
    assert driver.transfer(tier.submit_load, names, request, is_load=True) == 0
    assert tier.lookup(names[0], request) == LookupResult.MISS
    tier.shutdown()


def allow_sglang_events():
    import tier_sglang  # noqa: F401 (it installs the finder)
    from storage_modules import Finder

    for finder in sys.meta_path:
        if isinstance(finder, Finder) and finder.package == "sglang":
            finder.real += ("sglang.srt.disaggregation.kv_events", "sglang.srt.mem_cache.storage_events")
            finder.absent += ("zmq",)
    if importlib.util.find_spec("pydantic") is None:
        sys.meta_path.insert(0, Finder("pydantic", (), ("pydantic",)))


@needs_sglang_events
def test_an_announced_page_costs_sglang_at_most_1500_bytes(monkeypatch):
    allow_sglang_events()
    from fencefs._residency import Residency
    from fencefs._sglang_events import Events
    from sglang.srt.disaggregation.kv_events import BlockStored
    from sglang.srt.mem_cache.storage_events import StorageEventReducer
    from test_residency import Full

    def page(number):
        return f"{number:064x}", BlockStored([1 << 62 | number], 1 << 61 | number, list(range(1000, 1064)), 64, None)

    monkeypatch.setattr(_releases, "is_untested", lambda _: False)
    count, reducer, events = 22_000, StorageEventReducer(1), Events(Residency(Full(), lambda event: event.block_hashes[0]), None)
    tracemalloc.start()
    for start in range(0, count, 100):
        events.residency.add(map(page, range(start, start + 100)))
        published = reducer.update({}, local_shard=0, local_events=events.take())
    assert events.take() == [] and published[0].token_ids == list(range(1000, 1064))
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    events.residency.close()
    print(f"{used // count} bytes a page")
    assert used <= 1500 * count


@needs_sglang_events
def test_sglang_hears_of_stores_and_of_a_clear(mounts):
    import tier_sglang
    import tiers

    allow_sglang_events()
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
    backend, side = driver.backend, tier_sglang.host_pool(SIZE, 8)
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


@needs_sglang_events
@pytest.mark.parametrize("has_dp_attention", [False, True])
@pytest.mark.parametrize(("tp_size", "cp_size", "is_mla"), [(4, 1, True), (4, 2, False), (4, 2, True)])
def test_sglang_has_one_writer_and_reporter_of_each_shard(monkeypatch, tp_size, cp_size, is_mla, has_dp_attention):
    import tier_sglang
    from fencefs.sglang import FencefsStorage

    monkeypatch.setattr("fencefs.sglang.is_dp_attention_enabled", lambda: has_dp_attention)
    width, shards = tp_size // cp_size, []
    for rank in range(tp_size):
        config = tier_sglang.HiCacheStorageConfig(
            tp_rank=rank % width if has_dp_attention else rank, tp_size=width if has_dp_attention else tp_size, pp_rank=0, pp_size=1,
            attn_cp_rank=rank // width, attn_cp_size=cp_size, is_mla_model=is_mla, enable_storage_metrics=False,
            is_page_first_layout=True, model_name="org/model", extra_config={"path": "unused", "enable_kv_events": True})
        backend = FencefsStorage(config)
        reports = backend.kv_event_shard < backend.kv_event_shard_count
        assert reports == (config.is_storage_writer or backend.requires_rank_local_backup)
        shards += [backend.kv_event_shard] * reports
    assert shards == list(range(backend.kv_event_shard_count)) == list(range(cp_size if is_mla else tp_size))


def test_sglang_reports_a_prefix_once_a_request_and_true_pages(mounts, monkeypatch):
    import tier_sglang

    def put(prefix, key):
        assert backend.batch_set_v1([key], tier_sglang.torch.arange(64), tier_sglang.HiCacheStorageExtraInfo(list(prefix))) == [True]

    driver = open_driver("sglang", mounts())
    backend, reported = driver.backend, []
    backend.register_mem_host_pool_v2(driver.pool, "indexer")
    backend._uses.report = lambda names: reported.append("".join(name.partition(".")[0] for name in names))
    # The chunks of one prompt; a short question behind its start; a long one, which is looked up first.
    put("", "a"), put("a", "b"), put("ab", "c")
    put("ab", "d"), put("abd", "e")
    assert backend.batch_exists(["f"], tier_sglang.HiCacheStorageExtraInfo(["a"])) == 0
    put("a", "f")
    # A conversation of short turns.
    monkeypatch.setattr("fencefs.sglang._REQUEST_SECONDS", 0)
    put("af", "a")
    assert reported == ["aabb", "aa", "aaff"]
    metrics = types.SimpleNamespace(prefetch_pgs=[], backup_pgs=[], prefetch_bandwidth=[], backup_bandwidth=[])
    monkeypatch.setitem(sys.modules, "sglang.srt.observability.metrics_collector", types.SimpleNamespace(StorageMetrics=lambda: metrics))
    assert backend.batch_get_v1(["a", "b", "absent"], tier_sglang.torch.arange(192)) == [True, True, False]
    assert backend.get_stats() is metrics and (metrics.backup_pgs, metrics.prefetch_pgs) == ([1] * 6, [2])
    assert len(metrics.backup_bandwidth) == 6 and metrics.prefetch_bandwidth[0] > 0
    driver.close()


def test_sglang_waits_for_a_clear_only_on_this_host_and_only_for_its_timeout(mounts):
    mount = mounts()
    driver, calls = open_driver("sglang", mount, timeout=0.5), []
    driver.cache.clear = lambda *timeout, clear=driver.cache.clear, **wait: calls.append((timeout, wait)) or clear(*timeout, **wait)
    with mount.suspended():
        assert not driver.backend.clear() and calls == [((0.5,), {"wait": "host", "logical": False})]
    driver.close()


def test_sglang_works_without_interface_v1(mounts):
    import tiers

    mount = mounts()
    driver = tiers.sglang(setup_of(mount), "dynamic", **SGLANG | {"interface_v1": 0}, path=str(mount.tenant))
    assert driver.store(KEYS[:3], VALUES[:3]) and driver.load_prefix(KEYS) == VALUES[:3]
    driver.backend.close()


def test_lmcache_hears_of_evictions(mounts):
    import tiers

    mount, deleted = mounts(), []
    driver = tiers.lmcache(setup_of(mount), **LMCACHE, adapter_params={"path": str(mount.tenant)})
    driver.adapter.register_listener(types.SimpleNamespace(
        on_l2_keys_stored=lambda *_: None, on_l2_keys_accessed=lambda _: None, on_l2_keys_deleted=deleted.extend))
    assert driver.store(KEYS, VALUES) and driver.load_prefix(KEYS) == VALUES
    mount.evict_all()
    wait_for(lambda: len(deleted) == 4)
    assert set(deleted) == set(driver.names(KEYS)) and driver.adapter.get_usage().total_bytes_used == 0
    driver.adapter.close()


def test_lmcache_keeps_data_types_apart_and_deletes_all_of_them(mounts):
    mount = mounts()
    driver = open_driver("lmcache", mount)
    for dtype, hits in [("bfloat16", 0), ("float16", 0), ("bfloat16", 4)]:
        driver.layout.dtypes[:] = [dtype]
        assert driver.load_prefix(KEYS) == VALUES[:hits] and driver.store(KEYS, VALUES)
    driver.adapter.delete(driver.names(KEYS[:1]))
    assert len(files(mount)) == 6 and driver.adapter.get_usage().total_bytes_used == 3 * SIZE
    driver.close()
    driver = open_driver("lmcache", mount)
    driver.adapter.delete(driver.names(KEYS))
    assert files(mount) == []
    driver.close()


def test_lmcache_reports_uses_but_not_its_own_stores_and_knows_its_health(mounts):
    mount = mounts()
    driver = open_driver("lmcache", mount)
    touched = record_touches(driver.cache)
    assert driver.store(KEYS[:2], VALUES[:2])
    driver.adapter.submit_touch(driver.names(KEYS[:2]))
    assert driver.store(KEYS[2:], VALUES[2:])
    driver.adapter.submit_touch(driver.names(KEYS))
    assert touched == [[path.name.replace("%2F", "/") for path in files(mount)[:2]]]
    status = driver.adapter.report_status()
    assert status["is_healthy"] and status["fencefs"][0]["put"]["bytes"] == 4 * SIZE
    mount.kill()
    assert not driver.store(KEYS, VALUES)
    wait_for(lambda: not driver.adapter.report_status()["is_healthy"])
    driver.close()
