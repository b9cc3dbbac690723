"""The vLLM and SGLang adapters on a mount, with plain records in place of the engines' classes, so that they run without the engines.

test_engines.py has the engines' own classes.
"""

import contextlib
import ctypes
import dataclasses
import mmap
import os
import runpy
import shutil
import sys
import threading
import time
import types
from types import SimpleNamespace as Record
from unittest import mock

import fencefs
import pytest
from fencefs import _updates, _vllm_peers, _weights
from fencefs._sglang_names import Hosts, Names, Shard
from mounts import SIZE, collect, etcd, names, wait_for
from weights import moment, write_model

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
        for name in (f"fencefs._{adapter}_release", "fencefs._vllm_events", "fencefs._sglang_weights"):
            sys.modules.pop(name, None)
        return runpy.run_path(f"{fencefs.__path__[0]}/{adapter}.py")


class Vllm:
    def __init__(self, mount, layout="LBHNC", vllm_config=None, spec=None, groups=(), **options):
        changes = spec or {}
        model = vllm_config.model_config.model if vllm_config else "org/model"
        mapper = Record(base_path="/old", rank=0, get_run_config=lambda: {"kv_cache_groups": [], "model_name": model})
        modules = [f"vllm.v1.kv_offload.{name}" for name in ("base", "file_mapper", "async_lookup", "tiering.base")]
        adapter = load("vllm", [*modules, "vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics"], SecondaryTierManager=Base,
                       AsyncLookupManager=Base, Medium=Record(STORAGE="disk"), OffloadingEvent=Event,
                       FileMapper=Record(from_offloading_spec=lambda *_, **__: mapper))
        config = Record(model=Record(name=model), canonical_layout=False, kv_cache_layout=layout, cache=Record(tokens_per_hash=1),
                        groups=groups)
        spec = Record(config=config, blocks_per_chunk=1, kv_events_config=Record(enable_kv_cache_events=True))
        vars(spec).update(changes)
        self.tier = adapter["FencefsTier"](spec, memoryview(mmap.mmap(-1, SIZE)), "fencefs", mount.tenant, **options)
        self.cache, self.close = self.tier.cache, self.tier.shutdown

    def serve(self, prefix, new, request_id="0"):
        """A request whose `prefix` is in the engine's memory. Returns the bytes reported as written."""
        positions = {key.encode(): number for number, key in enumerate([*prefix, *new], 1)}
        request = Record(req_id=request_id, num_prompt_tokens=None, _offload_key_positions=positions,
                         get_offload_key_position=positions.get)
        self.tier.on_new_request(request)
        self.tier.submit_store(Record(job_id=0, keys=[key.encode() for key in new], chunk_ids=[0] * len(new), req_context=request))
        self.tier.cache.drain()
        (result,) = wait_for(self.tier.get_finished_jobs)
        self.tier.on_request_finished(request)
        return result.transfer_bytes


class VllmCore(Vllm):
    """With the engine core around the tier. Its methods stand for vLLM's own, which the adapter wraps."""

    after_load = staticmethod(lambda: None)

    def __init__(self, mount, model, load_format="auto", config=None, **options):
        whole = Record(model_config=Record(model=str(model), revision=None, max_model_len=1), speculative_config=None, cache_config=None,
                       load_config=Record(load_format=load_format), attention_config=None, parallel_config=Record(worker_extension_cls=""))
        vars(whole).update(config or {})
        self.vllm_config = whole
        super().__init__(mount, vllm_config=whole, **options)

    def sleep(self, level=1):
        self.tier.drain_jobs()

    def discard_weights(self):
        self.sleep(2)

    def preprocess_add_request(self): ...

    def reset_prefix_cache(self): ...

    def add_lora(self, lora_request):
        self.after_load()

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None):
        self.after_load()

    def add_request(self, request):
        self.after_load()
        return self.serve([], request.keys, request.request_id)

    def put(self, key, lora=None):
        """Whether the key was new to the disk."""
        return self.add_request(Record(request_id=key, keys=[key], lora_request=lora and Record(lora_name="a", lora_path=str(lora)))) > 0

    def update(self, model, is_emptied=True):
        if is_emptied:
            self.tier.drain_jobs()
        self.collective_rpc(*(("reload_weights", None, (), {"weights_path": str(model)}) if model else ("update_weights",)))

    def namespace(self):
        return self.tier.cache.namespace


def sglang_config(**changes):
    return Record(**{"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1, "dcp_rank": 0,
                     "dcp_size": 1, "is_mla_model": False, "is_storage_writer": True, "model_name": "m", "extra_config": {}} | changes)


class Sglang:
    def __init__(self, mount, engine=None, **options):
        modules = [f"sglang.srt.{name}" for name in ("layers.dp_attention", "mem_cache.hicache_storage", "runtime_context")]
        adapter = load("sglang", modules, HiCacheStorage=Base, PoolName=Record(KV="kv"), **engine or {})
        self.backend = adapter["FencefsStorage"](sglang_config(extra_config={"path": mount.tenant, **options}))
        page = ctypes.create_string_buffer(SIZE)
        pool = Record(get_page_buffer_meta=lambda slots: ([ctypes.addressof(page)] * len(slots), [SIZE] * len(slots)))
        self.backend.register_mem_pool_host(pool)
        self.cache, self.close = self.backend.cache, self.backend.close

    def serve(self, prefix, new):
        assert all(self.backend.batch_set_v1(new, [0] * len(new), Record(prefix_keys=prefix)))
        self.cache.drain()


class SglangScheduler(Sglang):
    """With the weight updater around the backend. Each instance stands for a process."""

    failure = None
    after_load = staticmethod(lambda: None)

    def __init__(self, mount, model, load_format="auto", lora=None, scales=None, config=None, **options):
        engine = self

        class Updater:
            offload_tags = ("weights",)

            def update_weights_from_disk(self, recv_req):
                engine.after_load()
                if engine.failure:
                    return Record(message=engine.failure)
                self.flush_cache_after_weight_update(recv_req, True, "")

            def flush_cache_after_weight_update(self, recv_req, success, message):
                return success, message

            def end_weight_update(self, recv_req): ...

            get_weights_by_name = check_weights = release_memory_occupation = of_a_later_release = end_weight_update

        self.updater, loras = Updater(), [Record(lora_name="a", lora_path=str(lora))] if lora else None
        server = Record(model_path=str(model), revision=None, load_format=load_format, hicache_storage_backend="dynamic", lora_paths=loras,
                        quantization_param_path=scales and str(scales))
        vars(server).update({"enable_memory_saver": True, "enable_weights_cpu_backup": False} | (config or {}))
        module = {"sglang.srt.managers.scheduler_components.weight_updater": Record(SchedulerWeightUpdaterManager=Updater)}
        with mock.patch.dict(sys.modules, module):
            super().__init__(mount, {"get_server_args": lambda: server, "get_lora": lambda: server}, **options)

    def put(self, key):
        is_new = not self.backend.exists(key)
        return self.backend.batch_set_v1([key], [0], Record(prefix_keys=[])) == [True] and is_new

    def update(self, model, is_emptied=True):
        if model:
            self.updater.update_weights_from_disk(Record(flush_cache=is_emptied, model_path=str(model), load_format="auto"))
        else:
            self.updater.flush_cache_after_weight_update(Record(flush_cache=is_emptied), True, "")

    def discard_weights(self):
        self.updater.release_memory_occupation(None)

    def namespace(self):
        return self.backend.cache.namespace


@pytest.fixture(autouse=True)
def process(monkeypatch):
    """An engine's process begins just before its adapter, unless a test sets `process.began`."""
    process = Record(began=None)
    monkeypatch.setattr(_updates, "_process_start_ns", lambda: process.began or time.time_ns())
    monkeypatch.setattr(_updates, "_snapshots", {})
    return process


@pytest.fixture(params=[VllmCore, SglangScheduler])
def start(request, mounts):
    """Starts engines on `start.mount`."""
    started = []

    def start(model, **options):
        started.append(request.param(start.mount, model, **options))
        return started[-1]

    start.mount = mounts()
    yield start
    for engine in started:
        engine.close()


def test_after_an_update_nothing_is_put_under_the_old_name(start, tmp_path):
    old, new = write_model(tmp_path / "old", 1), write_model(tmp_path / "new", 2)
    engine, replica = start(old), start(old)
    assert engine.put("a") and not replica.put("a")
    directory = start.mount.tenant / engine.namespace()
    before = os.listdir(directory)
    engine.update(new)
    assert engine.put("a") and engine.put("b") and os.listdir(directory) == before
    replica.update(f"{new}/")
    assert not replica.put("b") and start(old).put("b")
    # As after a sleep.
    engine.update(new, is_emptied=False)
    assert not engine.put("a")
    write_model(new, 3)
    engine.update(new)
    assert engine.put("a")
    engine.update(old)
    assert not engine.put("a") and engine.namespace() == directory.name


@pytest.mark.parametrize("is_from_trainer", [False, True])
def test_unknown_weights_and_tainted_blocks_are_shared_with_nobody(start, tmp_path, is_from_trainer):
    old, new = write_model(tmp_path / "old", 1), write_model(tmp_path / "new", 2)
    engines = [start(old), start(old)]
    assert [engine.put("a") for engine in engines] == [True, False]
    for model in (new, old):
        for engine in engines:
            engine.update(None if is_from_trainer else model, is_emptied=is_from_trainer)
            assert engine.put("a") and not engine.put("a")


def test_files_that_are_replaced_during_a_start_do_not_name_its_values(start, tmp_path, process, caplog):
    model = write_model(tmp_path / "model", 1)
    process.began = moment()
    write_model(model, 2)
    engine = start(model)
    assert engine.put("a") and not engine.put("a") and start(model).put("a") and "has changed since the engine's process" in caplog.text
    # The engine keeps the configuration that it has read.
    engine.update(model)
    assert engine.put("a")
    process.began = moment()
    assert start(model).put("a") and not start(model).put("a")


def test_files_that_are_replaced_during_an_update_do_not_name_its_values(start, tmp_path, caplog):
    old, new = write_model(tmp_path / "old", 1), write_model(tmp_path / "new", 2)
    engine, replica = start(old), start(old)
    engine.after_load = lambda: write_model(new, 3)
    engine.update(new)
    del engine.after_load
    replica.update(new)
    assert engine.put("a") and replica.put("a") and caplog.text.count("have changed during the update") == 1


def set_group_and_mode(model):
    """As kubelet does for `fsGroup`."""
    moment()
    for path in (model, *model.iterdir()):
        os.chown(path, -1, path.stat().st_gid)
        path.chmod(path.stat().st_mode | 0o060)


def overwrite_and_keep_times(model):
    moment()
    path = model / "model.safetensors"
    status = path.stat()
    path.write_bytes(path.read_bytes()[:-100] + bytes(100))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize(("change", "is_private"), [(set_group_and_mode, False), (overwrite_and_keep_times, True)])
def test_only_other_bytes_during_a_load_make_a_name_private(start, tmp_path, process, change, is_private):
    old, new = write_model(tmp_path / "old", 1), write_model(tmp_path / "new", 2)
    process.began = moment()
    _updates.note_before_load(str(old))
    change(old)
    assert start(old).put("a") and start(old).put("a") == is_private
    process.began = moment()
    engine, replica = start(old), start(old)
    engine.after_load = lambda: change(new)
    engine.update(new)
    del engine.after_load
    replica.update(new)
    assert engine.put("a") and replica.put("a") == is_private


def test_a_branch_that_moves_during_a_start_does_not_name_its_values(start, monkeypatch):
    branches = {"main": "old"}

    def cached(model, name, revision):
        return f"snapshots/{branches.get(revision or 'main', revision)}/{name}"

    monkeypatch.setitem(sys.modules, "huggingface_hub", Record(try_to_load_from_cache=cached))
    _updates.note_before_load("org/model")
    assert start("org/model").put("a") and not start("org/model").put("a")
    branches["main"] = "new"
    assert start("org/model").put("a") and start("org/model").put("a")
    assert _weights.identify("org/model", type("Pinned", (str,), {"resolved": "old"})("main")) == "commit old"


@pytest.mark.parametrize("batches", [0, 1])
def test_a_request_that_sglangs_backend_does_not_see_ends_the_name_of_discarded_weights(mounts, tmp_path, batches):
    model = write_model(tmp_path / "model", 1)
    with contextlib.closing(SglangScheduler(mounts(), model)) as engine:
        engine.updater.scheduler = Record(forward_ct=7)
        assert engine.put("a")
        engine.discard_weights()
        engine.updater.scheduler.forward_ct += batches
        engine.update(model, is_emptied=False)
        assert engine.put("a") == bool(batches)


def test_vllms_scheduler_hashes_no_lora_and_a_new_mode_keeps_its_blocks(mounts, tmp_path, monkeypatch):
    lora, threads = write_model(tmp_path / "lora", 2), set()
    with contextlib.closing(VllmCore(mounts(), write_model(tmp_path / "model", 1))) as engine:
        monkeypatch.setattr(_weights, "_digest", lambda path, digest=_weights._digest: threads.add(threading.get_ident()) or digest(path))
        engine.after_load = lambda: set_group_and_mode(lora)
        engine.add_lora(Record(lora_name="a", lora_path=str(lora)))
        assert engine.put("a", lora) and not engine.put("a", lora) and engine.put("b", lora)
    assert threads and threading.get_ident() not in threads


@pytest.mark.parametrize(("has_tokens", "blocks", "is_kept"), [(False, 1, True), (True, 1, False), (True, 2, True)])
def test_vllm_announces_a_load_after_a_reset_and_keeps_no_needless_tokens(mounts, tmp_path, caplog, has_tokens, blocks, is_kept):
    spec = {"kv_events_config": Record(enable_kv_cache_events=True, self_describing_kv_events=has_tokens), "blocks_per_chunk": blocks}
    options = {"spec": spec, "groups": [Record(tokens_per_block=1, sliding_window_size_in_chunks=None)], "enable_kv_events": True,
               "config": {"cache_config": Record(prefix_caching_hash_algo="sha256")}}
    with contextlib.closing(VllmCore(mounts(), write_model(tmp_path / "model", 1), **options)) as engine:
        def events_of_load():
            request = Record(req_id="1", _offload_key_positions={}, get_offload_key_position=lambda _: 1)
            engine.tier.submit_load(Record(job_id=1, keys=[b"a"], chunk_ids=[0], req_context=request))
            engine.tier.drain_jobs()
            return [(event.removed, event.removal_expected) for event in engine.tier.take_events()]

        assert engine.put("a") and events_of_load() == [(False, is_kept)]
        engine.reset_prefix_cache()
        assert events_of_load() == [(True, False), (False, is_kept)]
    assert ("Dynamo's router ignores them" in caplog.text) != has_tokens


def test_a_commit_that_is_fetched_during_the_start_keeps_its_name(start, tmp_path, process, caplog):
    process.began = moment()
    (tmp_path / "snapshots").mkdir()
    model = write_model(tmp_path / "snapshots" / ("5" * 40), 1)
    assert start(model).put("a") and not start(model).put("a") and "cannot tell" not in caplog.text


@pytest.mark.parametrize("tag", [None, "patched"])
@pytest.mark.parametrize("method", ["apply_model", lambda worker: None])
def test_after_a_function_in_vllms_workers_values_are_shared_only_under_a_tag(mounts, tmp_path, caplog, method, tag):
    mount, model = mounts(), write_model(tmp_path / "model", 1)
    engine = VllmCore(mount, model, tag=tag)
    assert engine.put("a")
    engine.collective_rpc("get_model_inspection")
    assert not engine.put("a") and "cannot tell" not in caplog.text
    for _ in range(2):
        engine.collective_rpc(method)
        assert engine.put("a") == (tag is None)
    assert caplog.text.count("passed to apply_model or collective_rpc") == 1
    engine.close()


@pytest.mark.parametrize("tag", [None, "a"])
@pytest.mark.parametrize("method", ["load_model", "apply_delta", "update_config"])
def test_any_unknown_method_of_vllms_workers_ends_the_name(mounts, tmp_path, caplog, method, tag):
    model = write_model(tmp_path / "model", 1)
    with contextlib.closing(VllmCore(mounts(), model, tag=tag)) as engine:
        assert engine.put("a")
        engine.collective_rpc(method)
        assert engine.put("a") and f"the workers' method {method} may change them" in caplog.text
        # The method may have changed more than the weights.
        engine.update(model)
        assert engine.put("a")


@pytest.mark.parametrize("others", [{}, {"load_config": {"load_format": "dummy"}}])
def test_vllm_follows_a_model_that_update_config_names(mounts, tmp_path, others):
    mount, old, new = mounts(), write_model(tmp_path / "old", 1), write_model(tmp_path / "new", 2)
    engine, replica = VllmCore(mount, old), VllmCore(mount, old)
    replica.update(new)
    assert engine.put("a") and replica.put("b")
    engine.tier.drain_jobs()
    engine.collective_rpc("update_config", None, ({"model_config": {"model": str(new)}} | others,))
    engine.collective_rpc("reload_weights")
    assert engine.put("a") and engine.put("b") == bool(others)
    engine.update(old)
    assert engine.put("a") == bool(others)
    engine.close(), replica.close()


@pytest.mark.parametrize(("method", "action", "ends"), [
    ("get_weights_by_name", None, False), ("check_weights", "checksum", False), ("check_weights", "reset_tensors", True),
    ("end_weight_update", None, True), ("of_a_later_release", None, True),
])
def test_any_unknown_call_of_sglangs_updater_ends_the_name(mounts, tmp_path, method, action, ends):
    with contextlib.closing(SglangScheduler(mounts(), write_model(tmp_path / "model", 1))) as engine:
        assert engine.put("a")
        getattr(engine.updater, method)(Record(action=action))
        assert engine.put("a") == ends


@pytest.mark.parametrize(("message", "is_overwritten", "ends"), [
    ("Failed to get weights iterator: no such path.", True, False), ("Failed to update weights: x. Rollback failed: y.", False, True),
    ("Failed to update weights: x. Rolled back to original weights.", False, False),
    ("Failed to update weights: x. Rolled back to original weights.", True, True),
])
def test_a_failed_update_of_sglang_keeps_the_name_only_with_the_same_weights(mounts, tmp_path, message, is_overwritten, ends):
    model = write_model(tmp_path / "model", 1)
    with contextlib.closing(SglangScheduler(mounts(), model)) as engine:
        assert engine.put("a")
        write_model(model, 1 + is_overwritten)
        engine.failure = message
        engine.update(model)
        assert engine.put("a") == ends


def test_discarded_weights_keep_their_name_only_if_they_are_loaded_before_a_request(start, tmp_path):
    new = write_model(tmp_path / "new", 2)
    engine = start(write_model(tmp_path / "old", 1))
    engine.update(new)
    assert engine.put("a")
    engine.discard_weights()
    engine.update(new, is_emptied=False)
    assert not engine.put("a")
    engine.discard_weights()
    assert engine.put("a")
    engine.update(new, is_emptied=False)
    assert engine.put("a")


@pytest.mark.parametrize("tag", [None, "a"])
def test_a_tier_that_does_not_find_its_engine_shares_values_only_under_a_tag(mounts, caplog, tag):
    mount = mounts()
    first, second = (Vllm(mount, spec={"get_manager": None}, tag=tag) for _ in range(2))
    assert first.serve([], ["a"]) and not first.serve([], ["a"]) and bool(second.serve([], ["a"])) == (tag is None)
    first.tier.drain_jobs()
    assert bool(first.serve([], ["a"])) == (tag is None) and "vLLM's configuration was not found" in caplog.text
    first.close(), second.close()


class VllmWithPeer(VllmCore):
    """Under a MultiConnector. A key stands for a block of one token."""

    def __init__(self, mount, model, tiers=(), **options):
        own = {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": {"secondary_tiers": tiers}}
        both = Record(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": [{"kv_connector": "NixlConnector"}, own]})
        self.peer = Record(get_num_new_matched_tokens=lambda request, _: (request.brought, False))
        self.scheduler = Record(get_kv_connector=lambda: Record(sub_connectors=[self.peer]))
        super().__init__(mount, model, config={"kv_transfer_config": both}, **options)

    def add_request(self, request):
        self.peer.get_num_new_matched_tokens(request, request.in_memory)
        request.block_hashes += request.answer
        return self.serve([], request.block_hashes[-1:], request.request_id)

    def stores(self, blocks, in_memory=0, brought=0, answer=""):
        return self.add_request(Record(request_id=blocks, block_hashes=list(blocks), lora_request=None, in_memory=in_memory,
                                       brought=brought, answer=list(answer))) > 0


@pytest.mark.parametrize("are_same", [False, True])
def test_what_depends_on_another_connectors_blocks_is_stored_only_for_peers_with_the_same_weights(mounts, tmp_path, caplog, are_same):
    engine = VllmWithPeer(mounts(), write_model(tmp_path / "model", 1), [{"type": "p2p"}], peers_have_same_weights=are_same)
    assert ("of which NixlConnector has" in caplog.text, "what the tier p2p brings" in caplog.text) == (not are_same, not are_same)
    assert [engine.stores("abc", in_memory=1, brought=1), engine.stores("abcd", in_memory=3)] == [are_same] * 2
    assert engine.stores("ax", in_memory=1)
    # The peer has brought only a part of a block, which the answer fills.
    assert [engine.stores("k", in_memory=1, brought=1, answer="l"), engine.stores("klm", in_memory=2)] == [are_same] * 2
    engine.close()


def test_vllm_stores_nothing_once_it_has_forgotten_what_peers_have_brought(mounts, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(_vllm_peers, "_MOST_BLOCKS", 2)
    with contextlib.closing(VllmWithPeer(mounts(), write_model(tmp_path / "model", 1))) as engine:
        assert [engine.stores(key, brought=key in "ac") for key in "abcd"] == [False, True, False, False]
        assert "stores nothing until vLLM restarts" in caplog.text


def test_a_decode_server_of_sglang_shares_values_only_with_peers_of_the_same_weights(mounts, tmp_path):
    mount, model = mounts(), write_model(tmp_path / "model", 1)

    def is_new(mode, **options):
        with contextlib.closing(SglangScheduler(mount, model, config={"disaggregation_mode": mode}, **options)) as engine:
            return engine.put("a")

    assert is_new("decode") and is_new("prefill") and not is_new("decode", peers_have_same_weights=True)
    with pytest.raises(TypeError, match="true or false, not 'false'"):
        is_new("decode", peers_have_same_weights="false")


def test_an_unknown_option_changes_the_name(start, tmp_path):
    model = write_model(tmp_path / "model", 1)
    names = [start(model, config={"new_option": value}).namespace() for value in (None, 1, 2)]
    assert len(set(names)) == 3 and names[0] == start(model).namespace()


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0"])
def test_the_names_of_old_versions_are_refused(start, tmp_path, version):
    with pytest.raises(ValueError, match=f"the names of version {version} are gone"):
        start(write_model(tmp_path / "model", 1), namespace=version)


def test_an_engine_that_cannot_open_its_new_namespace_keeps_out_of_the_old_one(start, tmp_path, monkeypatch):
    clock, tenant = Record(now=0), start.mount.tenant
    monkeypatch.setattr(_updates, "time", Record(monotonic=lambda: clock.now))
    engine = start(write_model(tmp_path / "old", 1))
    assert engine.put("a")
    before = sorted(tenant.rglob("*"))
    engine.update(write_model(tmp_path / "new", 2))
    with mock.patch("fencefs._cache._native.Cache", side_effect=OSError("the daemon is not running")):
        assert not engine.put("b") and sorted(tenant.rglob("*")) == before
    clock.now = 11
    assert engine.put("a")


def test_a_slash_or_a_load_format_keeps_the_name(start, tmp_path, caplog):
    model = write_model(tmp_path / "model", 1)
    assert start(model).put("a") and not start(f"{model}/").put("a") and not start(model, load_format="fastsafetensors").put("a")
    assert "cannot tell" not in caplog.text


def with_draft(path, **members):
    """The options of both engines for a draft model."""
    return {"speculative_config": Record(model=str(path), **members), "speculative_draft_model_path": str(path)}


@pytest.mark.parametrize("tag", [None, "a"])
@pytest.mark.parametrize(("model", "options", "cause"), [
    ("s3://bucket/model", {}, "neither a path"), ("model", {"load_format": "dummy"}, "the load format dummy"),
    ("model", {"config": with_draft("s3://bucket/draft")}, "of the draft model, s3://bucket/draft is neither"),
])
def test_weights_that_cannot_be_told_are_shared_only_under_a_tag(start, tmp_path, monkeypatch, caplog, model, options, cause, tag):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "model", 1)
    engines = [start(model, tag=tag, **options) for _ in range(2)]
    assert [engine.put("a") for engine in engines] == [True, tag is None] and not engines[0].put("a")
    assert cause in caplog.text and ('give the adapter a "tag"' in caplog.text) == (tag is None)
    if tag is None:
        # The new files may lack some tensors, and the draft model stays.
        for engine in engines:
            engine.update(write_model(tmp_path / "new", 2))
        assert [engine.put("a") for engine in engines] == [True, True]


@pytest.mark.parametrize("config", [{"hicache_storage_backend": None}, {"weight_cache_mode": "client"}])
def test_sglang_shares_weights_that_it_has_not_seen_arrive_only_under_a_tag(mounts, tmp_path, config):
    mount, model = mounts(), write_model(tmp_path / "model", 1)

    def is_new(tag):
        with contextlib.closing(SglangScheduler(mount, model, config=config, tag=tag)) as engine:
            return engine.put("a")

    assert [is_new(None), is_new(None), is_new("a"), is_new("a")] == [True, True, True, False]


def test_a_draft_models_commit_is_in_the_name(start, tmp_path, monkeypatch):
    model = write_model(tmp_path / "model", 1)
    for commit, is_new in [("1", True), ("1", False), ("2", True)]:
        hub = Record(try_to_load_from_cache=mock.Mock(return_value=f"snapshots/{commit}/config.json"))
        monkeypatch.setitem(sys.modules, "huggingface_hub", hub)
        assert start(model, config=with_draft("org/draft")).put("a") == is_new


def test_vllm_shares_values_with_a_draft_that_has_no_weights(mounts, tmp_path):
    mount, model = mounts(), write_model(tmp_path / "model", 1)
    config = with_draft("ngram", draft_model_config=Record(model=str(model), revision=None))
    for is_new in (True, False):
        with contextlib.closing(VllmCore(mount, model, config=config)) as engine:
            assert engine.put("a") == is_new


def test_a_hubs_model_keeps_the_name_of_0_8_0(start, monkeypatch):
    """The digests are those that version 0.8.0 gave these stand-ins."""
    monkeypatch.setattr("fencefs._releases.installed", lambda _: None)
    monkeypatch.setitem(sys.modules, "huggingface_hub", Record(try_to_load_from_cache=lambda *_, **__: "snapshots/1234/config.json"))
    assert start("org/model").namespace() in ("vllm_org_model_29604207e4c0277c", "sglang_m_634a1ffb9d394a53")


def test_a_lora_that_was_trained_again_is_a_miss(mounts, tmp_path):
    mount, model, lora = mounts(), write_model(tmp_path / "model", 1), tmp_path / "lora"
    for seed, is_new in [(2, True), (2, False), (3, True)]:
        write_model(lora, seed)
        vllm, sglang = VllmCore(mount, model), SglangScheduler(mount, model, lora=lora)
        assert [vllm.put("a", lora), sglang.put("a")] == [is_new, is_new]
        vllm.close(), sglang.close()


def test_vllm_keeps_a_lora_off_the_disk_whose_files_change_after_its_load(mounts, tmp_path):
    mount, lora = mounts(), write_model(tmp_path / "lora", 2)
    engine = VllmCore(mount, write_model(tmp_path / "model", 1))
    engine.add_lora(Record(lora_name="a", lora_path=str(lora)))
    write_model(lora, 3)
    assert not engine.put("a", lora) and list(mount.tenant.glob("*/*")) == [] and engine.put("base")
    engine.close()


@pytest.mark.parametrize("is_added_first", [True, False])
def test_vllm_keeps_a_lora_off_the_disk_whose_files_change_around_its_load(mounts, tmp_path, is_added_first):
    mount, lora = mounts(), write_model(tmp_path / "lora", 2)
    engine = VllmCore(mount, write_model(tmp_path / "model", 1))
    engine.after_load = lambda: write_model(lora, 3)
    if is_added_first:
        engine.add_lora(Record(lora_name="a", lora_path=str(lora)))
    assert not engine.put("a", lora) and list(mount.tenant.glob("*/*")) == []
    engine.close()


@pytest.mark.parametrize("tag", [None, "a"])
def test_a_lora_that_cannot_be_told_is_shared_only_under_a_tag(mounts, tmp_path, caplog, tag):
    mount, model, lora = mounts(), write_model(tmp_path / "model", 1), "s3://bucket/lora"
    for is_first in (True, False):
        vllm, sglang = VllmCore(mount, model, tag=tag), SglangScheduler(mount, model, lora=lora, tag=tag)
        assert [vllm.put("a", lora), sglang.put("a")] == [is_first and tag is not None, is_first or tag is None]
        vllm.close(), sglang.close()
    assert caplog.text.count(f"{lora} is neither a path") == 4


@pytest.mark.parametrize("option", ["lora", "scales"])
def test_sglangs_names_follow_the_other_files_of_its_start(mounts, tmp_path, process, option):
    mount, model, other = mounts(), write_model(tmp_path / "model", 1), write_model(tmp_path / "other", 2)

    def is_new():
        with contextlib.closing(SglangScheduler(mount, model, **{option: other if option == "lora" else other / "config.json"})) as engine:
            return engine.put("a")

    assert is_new() and not is_new()
    process.began = moment()
    (other / "config.json").write_text("[]")
    assert is_new() and is_new()
    process.began = moment()
    assert is_new() and not is_new()


def test_vllms_router_hears_that_an_update_has_lost_the_keys(mounts, tmp_path):
    engine = VllmCore(mounts(), write_model(tmp_path / "old", 1), enable_kv_events=True)
    engine.put("a", write_model(tmp_path / "lora", 3))
    engine.update(write_model(tmp_path / "new", 2))
    engine.put("b")
    assert [(event.keys, event.removed) for event in engine.tier.take_events()] == [([b"a"], False), ([b"a"], True), ([b"b"], False)]
    engine.close()


def test_a_clear_is_logical_only_on_request(mounts):
    mount = mounts()
    for options, mode in (({}, "physical"), ({"logical_clear": True}, "logical")):
        engine = Sglang(mount, **options)
        engine.serve([], ["a"])
        assert engine.backend.clear() and not engine.backend.exists("a")
        assert f'"mode":"{mode}"' in (mount.root / ".fencefs/requests").read_text().splitlines()[-1]
        engine.serve([], ["b"])
        with pytest.raises(TypeError, match="logical must be True or False"):
            engine.cache.clear(logical="false")
        engine.close()
    with pytest.raises(TypeError, match="logical_clear must be true or false"):
        Sglang(mount, logical_clear="false")


@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")
def test_sglang_reports_a_removal_that_is_under_way_as_no_failure(mounts, tmp_path, caplog):
    """A host that is absent from the fleet keeps the removal from completing."""
    with etcd(tmp_path / "etcd") as address:
        mount, absent = (mounts("--coordinator", f"etcd://{address}/fleet") for _ in range(2))
        absent.run("umount", absent.root)
        engine = Sglang(mount)
        engine.serve([], ["a"])
        engine.cache.clear = lambda _, wait, logical, clear=engine.cache.clear: clear(1)
        assert wait_for(engine.backend.clear) and "still being deleted" in caplog.text and not engine.backend.exists("a")
        with mount.suspended():
            assert not engine.backend.clear() and "NOT cleared" in caplog.text
        engine.close()
        # The clear that was given up may still have the control file open.
        mount.run("umount", "--lazy", mount.root)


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
    assert [(event.keys, event.removal_expected) for event in engine.tier.take_events()] == [([b"a", b"b"], True), ([b"c"], True)]
    mount.evict_all()
    wait_for(engine.tier.has_pending_work)
    removed = collect(lambda: [key for event in engine.tier.take_events() if event.removed for key in event.keys], 3)
    assert sorted(removed) == [b"a", b"b", b"c"]
    engine.close()


def test_vllm_names_cover_the_layout_and_the_model(mounts):
    def namespace(layout="LBHNC", mamba_ssm_cache_dtype="auto", tag=None, **model):
        whole = Record(model_config=Record(model="org/model", max_model_len=1, **{"revision": None} | model), speculative_config=None,
                       cache_config=Record(mamba_ssm_cache_dtype=mamba_ssm_cache_dtype), attention_config=None, load_config=None)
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


@pytest.mark.parametrize(("ranks", "attention_ranks", "cp_size", "ranks_per_host", "writers"), [
    (8, 8, 1, 8, [0]), (16, 16, 1, 8, [0, 8]), (2, 2, 1, 1, [0, 1]), (16, 4, 1, 8, [0, 4, 8, 12]), (16, 16, 2, 4, [0, 4, 8, 12]),
    (12, 6, 1, 4, [0, 4, 6, 8]), (8, 8, 4, 4, [0, 2, 4, 6]),
])
def test_each_host_has_one_writer_of_mla_pages(ranks, attention_ranks, cp_size, ranks_per_host, writers):
    """With DP attention, `attention_ranks` serve a request together."""
    size = attention_ranks // cp_size
    shards = [Shard.of(sglang_config(tp_rank=rank % size, tp_size=size, attn_cp_rank=rank % attention_ranks // size, attn_cp_size=cp_size,
                                     is_mla_model=True), True, None, Hosts(rank, ranks_per_host)) for rank in range(ranks)]
    assert [rank for rank, shard in enumerate(shards) if not shard.is_replica] == writers
    assert sum(shards[rank].readers for rank in writers) == ranks and {shard.total for shard in shards} == {cp_size}
    first = shards[:attention_ranks]
    assert [shard.writer for shard in first if shard.writer < shard.writers] == list(range(first[0].writers))


@pytest.mark.parametrize(("is_mla", "options", "is_direct"), [(False, {}, True), (True, {}, False), (True, {"direct": True}, True)])
def test_ranks_that_load_the_same_pages_read_through_the_page_cache(mounts, monkeypatch, is_mla, options, is_direct):
    config = sglang_config
    monkeypatch.setitem(globals(), "sglang_config", lambda **given: config(tp_size=2, is_mla_model=is_mla, **given))
    with mock.patch("fencefs._cache.Cache", wraps=fencefs.Cache) as cache:
        Sglang(mounts(), **options).close()
    assert cache.call_args.kwargs["direct"] is is_direct
