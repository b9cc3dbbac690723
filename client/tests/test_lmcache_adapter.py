"""`FencefsAdapter` on a mount, with a small stand-in for LMCache's base class, so that it runs without LMCache.

test_engines.py has LMCache's own classes.
"""

import importlib
import select
import sys
import threading
import types
from types import SimpleNamespace as Record
from typing import NamedTuple

import fencefs.lmcache
import pytest
from mounts import PATIENCE, wait_for

MODULES = [f"lmcache.v1.distributed.{name}" for name in ("api", "key_codec", "l2_adapters.native_connector_l2_adapter")]


class Key(NamedTuple):
    chunk: int
    model_name: str = "m"
    kv_rank: int = 0
    object_group_id: int = 0


KEYS = [Key(number) for number in range(4)]


def encode(key):
    return f"{key.model_name}@{key.kv_rank}@{key.object_group_id}@{key.chunk}"


def layout(dtype="bfloat16"):
    return Record(shapes=[(2, 2)], dtypes=[dtype])


def chunks(contents, dtype="bfloat16"):
    return [Record(byte_array=bytearray(content), get_shapes=lambda: [(2, 2)], get_dtypes=lambda: [dtype]) for content in contents]


class SingleShape:
    """A memory object without lists of shapes and data types."""

    def __init__(self, content, shape=(4,), dtype="uint8"):
        self.byte_array, self.get_shape, self.get_dtype = bytearray(content), lambda: shape, lambda: dtype

    def get_shapes(self):
        raise AssertionError

    get_dtypes = get_shapes


class Base:
    """Runs each task to its end, and returns its results instead of a task's id."""

    def __init__(self, client, *_, **__):
        self.client, self.used_bytes, self.lost = client, 0, []
        self._lock, self._key_sizes, self._shared = threading.Lock(), {}, False

    def run(self, call, keys, objects=None):
        call(list(map(encode, keys)), *([] if objects is None else [[each.byte_array for each in objects]]))
        while not (done := self.client.drain_completions()):
            assert select.select([self.client.event_fd()], [], [], PATIENCE)[0]
        return done[0][3]

    def submit_lookup_and_lock_task(self, keys, _):
        return self.run(self.client.submit_batch_exists, keys)

    def submit_load_task(self, keys, objects):
        return self.run(self.client.submit_batch_get, keys, objects)

    def submit_store_task(self, keys, objects):
        results = self.run(self.client.submit_batch_set, keys, objects)
        if all(results):
            with self._lock:
                new = {key: len(each.byte_array) for key, each in zip(keys, objects, strict=True) if key not in self._key_sizes}
                self._key_sizes |= new
            self._notify_keys_stored(keys, [new.get(key, 0) for key in keys])
        return results

    def delete(self, keys):
        self.run(self.client.submit_batch_delete, keys)

    def submit_touch(self, keys):
        pass

    def report_status(self):
        return {"is_healthy": True}

    def close(self):
        self.client.close()

    def _notify_keys_stored(self, keys, sizes):
        self.used_bytes += sum(sizes)

    def _notify_keys_deleted(self, keys, sizes):
        self.used_bytes -= sum(sizes)
        self.lost += keys


@pytest.fixture
def adapter_class(monkeypatch):
    """Finds the class in `fencefs.lmcache`, as LMCache's factory does, on a release with the given base class."""

    def find(base=Base):
        engine = types.ModuleType("lmcache")
        vars(engine).update(NativeConnectorL2Adapter=base, encode_storage_key=encode, ObjectKey=Key, MemoryTags=lambda *tags: tags,
                            MemorySegment=Record(STORAGE="storage"), MemoryResidency=Record(LOCAL="local", REMOTE="remote"))
        for name in MODULES:
            monkeypatch.setitem(sys.modules, name, engine)
        return fencefs.lmcache.FencefsAdapter

    real = sys.modules.pop("fencefs.lmcache_events", None)
    yield find
    sys.modules.pop("fencefs.lmcache_events", None)
    vars(fencefs).pop("lmcache_events", None)
    if real is not None:
        sys.modules["fencefs.lmcache_events"] = fencefs.lmcache_events = real


@pytest.fixture
def adapters(adapter_class, mounts):
    """Opens adapters, and closes them before the mounts end."""
    opened = []
    yield lambda path, **options: opened.append(adapter_class()({"path": path, "tag": "a", **options})) or opened[-1]
    for adapter in opened:
        adapter.close()


def test_both_modules_have_the_same_class(adapter_class):
    assert adapter_class() is importlib.import_module("fencefs.lmcache_events").FencefsAdapter
    # LMCache's factory asks for this name, and must get its default.
    assert getattr(fencefs.lmcache, "FencefsAdapterConfig", None) is None


def test_a_release_without_a_private_method_fails_at_the_import(adapter_class):
    with pytest.raises(ImportError, match="has no _notify_keys_stored, _notify_keys_deleted"):
        adapter_class(object)


@pytest.mark.parametrize("name", ["_key_sizes", "_lock", "_shared"])
def test_a_release_without_a_private_attribute_fails_at_the_start(adapter_class, tmp_path, name):
    class Renamed(Base):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            delattr(self, name)

    threads = set(threading.enumerate())
    with pytest.raises(ImportError, match=f"has no {name}"):
        adapter_class(Renamed)({"path": tmp_path})
    assert set(threading.enumerate()) <= threads


def test_data_types_are_kept_apart_and_a_new_server_deletes_them_all(mounts, adapters):
    mount = mounts()
    adapter = adapters(mount.tenant)
    for dtype in ("bfloat16", "float16"):
        assert adapter.submit_lookup_and_lock_task(KEYS, {0: layout(dtype)}) == [False] * 4
        assert adapter.submit_store_task(KEYS, chunks([dtype.encode()[:4]] * 4, dtype)) == [True] * 4
    restarted, loaded = adapters(mount.tenant), chunks([bytes(4)] * 4)
    assert restarted.submit_load_task(KEYS, loaded) == [True] * 4 and [each.byte_array for each in loaded] == [b"bflo"] * 4
    restarted.delete(KEYS)
    assert list(mount.tenant.glob("*/[!.]*")) == []


def test_a_deletion_reaches_the_layouts_on_a_drive_that_came_late(mounts, adapters):
    first, late = mounts(), mounts()
    assert adapters(late.tenant).submit_store_task(KEYS[:1], chunks([b"data"])) == [True]
    adapter = adapters([first.tenant, late.tenant])
    late.kill()
    adapter.delete(KEYS[:1])
    late.start()
    adapter.delete(KEYS[:1])
    assert list(late.tenant.glob("*/[!.]*")) == []


def test_the_calls_of_lmcaches_benchmark_find_and_load_what_they_put(mounts, adapters):
    adapter, loaded = adapters(mounts().tenant), [SingleShape(bytes(4)) for _ in KEYS]
    assert adapter.submit_store_task(KEYS, [SingleShape(b"data") for _ in KEYS]) == [True] * 4
    assert adapter.submit_lookup_and_lock_task(KEYS, {0: Record(shapes=[], dtypes=[])}) == [True] * 4
    assert adapter.submit_load_task(KEYS, loaded) == [True] * 4 and [each.byte_array for each in loaded] == [b"data"] * 4


def test_a_single_shape_is_a_layout_and_flat_bytes_keep_that_of_the_lookup(mounts, adapters):
    adapter = adapters(mounts().tenant)
    assert adapter.submit_store_task(KEYS[:1], [SingleShape(b"data", (2, 2), "float16")]) == [True]
    assert adapter.submit_lookup_and_lock_task(KEYS[:2], {0: layout()}) == [False, False]
    assert adapter.submit_store_task(KEYS[1:2], [SingleShape(b"data")]) == [True]
    assert adapter.submit_lookup_and_lock_task(KEYS[:2], {0: layout()}) == [False, True]
    assert adapter.submit_lookup_and_lock_task(KEYS[:2], {0: layout("float16")}) == [True, False]


@pytest.mark.parametrize("lose", ["evict_all", "remove_all"])
def test_losses_are_reported_and_leave_the_usage(mounts, adapters, lose):
    mount = mounts()
    adapter = adapters(mount.tenant)
    assert adapter.submit_store_task(KEYS, chunks([b"data"] * 4)) == [True] * 4 and adapter.used_bytes == 16
    getattr(mount, lose)()
    wait_for(lambda: len(adapter.lost) == 4)
    assert sorted(adapter.lost) == KEYS and adapter.used_bytes == 0
    assert adapter.submit_store_task(KEYS[:1], chunks([b"data"])) == [True] and adapter.used_bytes == 4


def test_beyond_the_limit_lmcache_forgets_the_least_used_chunk_and_still_finds_it(mounts, adapters):
    adapter = adapters(mounts().tenant, max_announced_blocks=3)
    for prompt in (KEYS[:1], KEYS[1:3]):
        assert all(adapter.submit_store_task(prompt, chunks([b"data"] * len(prompt))))
    adapter.submit_touch(KEYS[:1])
    assert adapter.submit_store_task(KEYS[3:], chunks([b"data"])) == [True]
    assert wait_for(lambda: adapter.lost) == [KEYS[2]] and adapter.used_bytes == 12 and len(adapter._key_sizes) == 3
    assert adapter.submit_lookup_and_lock_task(KEYS, {}) == [True] * 4


def test_only_keys_that_the_request_did_not_move_are_touched(mounts, adapters):
    adapter, touched = adapters(mounts().tenant), []
    (cache,) = adapter.client.caches
    cache.submit_touch = lambda keys, submit=cache.submit_touch: touched.extend(keys) or submit(keys)
    for moved, named in [(KEYS[:2], KEYS[:2]), (KEYS[2:], KEYS)]:
        assert adapter.submit_store_task(moved, chunks([b"data"] * 2)) == [True] * 2
        adapter.submit_touch(named)
    assert [name.partition(".")[0] for name in touched] == list(map(encode, KEYS[:2]))


def test_a_hint_covers_the_keys_of_its_request_whenever_they_are_stored(mounts, adapters):
    class Hinted(Key):
        extra_attributes = types.MappingProxyType({"lmcache.fencefs.retain_seconds": 3600})

    mount = mounts()
    adapter = adapters(mount.tenant, max_retain_seconds=60)
    assert adapter.submit_store_task(KEYS[:1], chunks([b"data"])) == [True]
    adapter.submit_touch([Hinted(*key) for key in KEYS[:2]])
    assert adapter.submit_store_task(KEYS[1:], chunks([b"data"] * 3)) == [True] * 3
    adapter.client.caches[0].drain()
    wait_for(lambda: mount.run("evict", mount.root, 0) or mount.status()["keys"] == 2)
    assert adapter.submit_lookup_and_lock_task(KEYS, {}) == [True, True, False, False]


def test_the_status_has_the_health_and_the_counts(mounts, adapters):
    mount = mounts()
    adapter = adapters(mount.tenant)
    assert adapter.submit_store_task(KEYS, chunks([b"data"] * 4)) == [True] * 4
    status = adapter.report_status()
    assert status["is_healthy"] and status["fencefs"][0]["put"]["bytes"] == 16 and adapter.get_memory_tags() == ("storage", "local")
    mount.kill()
    assert adapter.submit_store_task(KEYS, chunks([b"data"] * 4)) == [False] * 4
    wait_for(lambda: not adapter.report_status()["is_healthy"])
