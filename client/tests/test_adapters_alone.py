"""The vLLM and SGLang adapters on a mount, with plain records in place of the engines' classes, so that they run without the engines.

test_engines.py has the engines' own classes.
"""

import ctypes
import dataclasses
import mmap
import runpy
import sys
import types
from types import SimpleNamespace as Record
from unittest import mock

import fencefs
import pytest
from fencefs._sglang_names import Names, Shard
from mounts import SIZE, collect, names, wait_for

Event = dataclasses.make_dataclass("Event", ["keys", "medium", "removed", "locality", "removal_expected", "req_context"])


class Base:
    block_size_bytes = SIZE

    def __init__(self, *_, **__):
        pass

    mark_present = mark_miss = cleanup = shutdown = __init__


def load(adapter, modules, **members):
    """The adapter's classes, on an engine each of whose `modules` has `members`."""
    engine = types.ModuleType(adapter)
    engine.__getattr__ = lambda name: members.get(name, Record)
    with mock.patch.dict(sys.modules, dict.fromkeys(modules, engine)):
        return runpy.run_path(f"{fencefs.__path__[0]}/{adapter}.py")


class Vllm:
    def __init__(self, mount, layout="LBHNC", vllm_config=None, **options):
        mapper = Record(base_path="/old", rank=0, get_run_config=lambda: {"kv_cache_groups": []})
        modules = [f"vllm.v1.kv_offload.{name}" for name in ("base", "file_mapper", "async_lookup", "tiering.base")]
        adapter = load("vllm", [*modules, "vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics"], SecondaryTierManager=Base,
                       AsyncLookupManager=Base, Medium=Record(STORAGE="disk"), OffloadingEvent=Event,
                       FileMapper=Record(from_offloading_spec=lambda *_, **__: mapper))
        config = Record(model=Record(name="org/model"), canonical_layout=False, kv_cache_layout=layout)
        spec = Record(config=config, blocks_per_chunk=1, kv_events_config=Record(enable_kv_cache_events=True))
        self.tier = adapter["FencefsTier"](spec, memoryview(mmap.mmap(-1, SIZE)), "fencefs", mount.tenant, **options)
        self.cache, self.close = self.tier.cache, self.tier.shutdown

    def serve(self, prefix, new):
        """A request whose `prefix` is in the engine's memory. Returns the bytes reported as written."""
        positions = {key.encode(): number for number, key in enumerate([*prefix, *new], 1)}
        request = Record(req_id="0", num_prompt_tokens=None, _offload_key_positions=positions, get_offload_key_position=positions.get)
        self.tier.submit_store(Record(job_id=0, keys=[key.encode() for key in new], chunk_ids=[0] * len(new), req_context=request))
        self.cache.drain()
        self.tier.on_request_finished(request)
        return self.tier.get_finished_jobs()[0].transfer_bytes


def sglang_config(**changes):
    return Record(**{"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1, "dcp_rank": 0,
                     "dcp_size": 1, "is_mla_model": False, "is_storage_writer": True, "model_name": "m", "extra_config": {}} | changes)


class Sglang:
    def __init__(self, mount):
        modules = [f"sglang.srt.{name}" for name in ("layers.dp_attention", "mem_cache.hicache_storage", "runtime_context")]
        adapter = load("sglang", modules, HiCacheStorage=Base, PoolName=Record(KV="kv"))
        self.backend = adapter["FencefsStorage"](sglang_config(extra_config={"path": mount.tenant}))
        page = ctypes.create_string_buffer(SIZE)
        pool = Record(get_page_buffer_meta=lambda slots: ([ctypes.addressof(page)] * len(slots), [SIZE] * len(slots)))
        self.backend.register_mem_pool_host(pool)
        self.cache, self.close = self.backend.cache, self.backend.close

    def serve(self, prefix, new):
        assert all(self.backend.batch_set_v1(new, [0] * len(new), Record(prefix_keys=prefix)))
        self.cache.drain()


@pytest.mark.parametrize("engine", [Vllm, Sglang])
def test_a_prefix_that_is_served_from_memory_outlasts_the_turnover_of_the_store(mounts, monkeypatch, engine):
    clock, mount, system = Record(now=0), mounts(), names("system", 4)
    monkeypatch.setattr("fencefs._uses.time", Record(monotonic=lambda: clock.now))
    mount.run("quota", mount.root, "--tenant", "default", 24 * SIZE)
    engine = engine(mount)
    engine.serve([], system)
    head = list(mount.tenant.glob("*/[!.]*"))
    for clock.now in range(16):
        engine.serve(system, names(f"question-{clock.now}", 4))
    assert [path.exists() for path in head] == [True] * 4 and len(list(mount.tenant.glob("*/*"))) <= 24
    engine.close()


def test_vllm_is_told_true_bytes_and_to_expect_removals(mounts):
    mount = mounts()
    engine = Vllm(mount, enable_kv_events=True)
    assert [engine.serve([], ["a", "b"]), engine.serve([], ["b", "c"])] == [2 * SIZE, SIZE]
    assert [(event.keys, event.removal_expected) for event in engine.tier.take_events()] == [([b"a", b"b"], True), ([b"b", b"c"], True)]
    mount.evict_all()
    wait_for(engine.tier.has_pending_work)
    removed = collect(lambda: [key for event in engine.tier.take_events() if event.removed for key in event.keys], 3)
    assert sorted(removed) == [b"a", b"b", b"c"]
    engine.close()


def test_vllm_names_cover_the_layout_and_the_model(mounts):
    def namespace(layout="LBHNC", mamba_ssm_cache_dtype="auto", tag=None, **model):
        whole = Record(model_config=Record(**{"model": "org/model", "revision": None} | model), speculative_config=None, load_config=None,
                       cache_config=Record(mamba_ssm_cache_dtype=mamba_ssm_cache_dtype), attention_config=None)
        engine = Vllm(mount, layout, whole, tag=tag)
        engine.close()
        return engine.cache.namespace

    mount = mounts()
    changes = [{}, {"layout": "LBNHC"}, {"mamba_ssm_cache_dtype": "float16"}, {"tag": "a"}, {"revision": "v2"}, {"quantization": "fp8"},
               {"dtype": "float16"}, {"hf_overrides": {"rope_theta": 1}}]
    assert len({namespace(**change) for change in changes}) == len(changes) and namespace() == namespace(seed=1)


def test_sglang_names_cover_the_pools_and_the_model():
    def name(size_per_token=1024, temporal_dtype="float16", tag=None, **server):
        config = sglang_config(extra_config={"tag": tag})
        named = Names(config, Shard.of(config, False), Record(size_per_token=size_per_token), Record(**server))
        named.add_pool("mamba", Record(temporal_dtype=temporal_dtype))
        return named.namespace.name, *named.of("mamba", ["page"])

    changes = [{}, {"size_per_token": 1280}, {"temporal_dtype": "bfloat16"}, {"tag": "a"}, {"model_path": "org/other"}, {"revision": "v2"},
               {"quantization": "fp8"}, {"kv_cache_dtype": "fp8_e5m2"}]
    assert len({name(**change) for change in changes}) == len(changes) and name() == name(port=1)
    config = sglang_config(tp_size=2, extra_config={"namespace": "one for all"})
    with pytest.raises(ValueError, match="cannot share a namespace"):
        Names(config, Shard.of(config, False), None, None)


@pytest.mark.parametrize("has_dp_attention", [False, True])
@pytest.mark.parametrize(("tp_size", "cp_size", "is_mla"), [(4, 1, False), (4, 1, True), (4, 2, False), (4, 2, True), (8, 8, True)])
def test_sglang_ranks_cover_each_shard_once(tp_size, cp_size, is_mla, has_dp_attention):
    size = tp_size // cp_size if has_dp_attention else tp_size
    shards = [Shard.of(sglang_config(tp_rank=rank % size, tp_size=size, attn_cp_rank=rank * cp_size // tp_size, attn_cp_size=cp_size,
                                     is_mla_model=is_mla), has_dp_attention) for rank in range(tp_size)]
    count = cp_size if is_mla else tp_size
    assert [(shard.number, shard.total) for shard in shards if not shard.is_replica] == [(index, count) for index in range(count)]
