"""An L2 adapter of LMCache's server, configured by `--l2-adapter` and called as its store and prefetch controllers call it."""

# ruff: noqa: E402 (`only` must run before the engine is imported)

import argparse
import itertools
import json
import mmap
import os
import select
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from storage_modules import only

only("lmcache", "lmcache", absent=("numba", "aiofile", "prometheus_client", "cpuinfo", "cryptography", "requests", "transformers", "zmq",
                                   "aiohttp", "cachetools"))

from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.config import add_l2_adapters_args, parse_args_to_l2_adapters_config

TASK_SECONDS = 120


def wait_for(event_fd: int, result: Callable[[], Any]) -> Any:
    """The result of the adapter's one pending task, which it announces on `event_fd`."""
    if not select.select([event_fd], [], [], TASK_SECONDS)[0]:
        raise TimeoutError(f"the adapter did not finish a task in {TASK_SECONDS} s")
    os.eventfd_read(event_fd)
    return result()


def leading(bitmap: Any, length: int) -> int:
    return len(list(itertools.takewhile(bitmap.test, range(length))))


class LMCacheTier:
    def __init__(self, adapter_config: Mapping[str, object], model: str, value_bytes: int, slots: int) -> None:
        arguments = add_l2_adapters_args(argparse.ArgumentParser()).parse_args(["--l2-adapter", json.dumps(adapter_config)])
        (config,) = parse_args_to_l2_adapters_config(arguments).adapters
        self.adapter, self.model = create_l2_adapter(config), model
        arena = memoryview(mmap.mmap(-1, slots * value_bytes))
        layout = self.layout = types.SimpleNamespace(shapes=[(2, value_bytes // 4)], dtypes=["bfloat16"])
        # Of a memory object, the adapters use only the bytes and their layout.
        self.objects = [types.SimpleNamespace(byte_array=arena[slot * value_bytes:(slot + 1) * value_bytes],
                                              get_shapes=lambda: layout.shapes, get_dtypes=lambda: layout.dtypes) for slot in range(slots)]

    def names(self, keys: Sequence[bytes]) -> list[Any]:
        return [ObjectKey(key, self.model, 0) for key in keys]

    def load(self, names: list[Any]) -> list[bytes]:
        objects = self.objects[:len(names)]
        for target in objects:
            target.byte_array[:] = bytes(len(target.byte_array))
        task = self.adapter.submit_load_task(names, objects)
        loaded = wait_for(self.adapter.get_load_event_fd(), lambda: self.adapter.query_load_result(task))
        return [bytes(target.byte_array) for target in objects[:leading(loaded, len(names))]]

    def load_prefix(self, keys: Sequence[bytes]) -> list[bytes]:
        names = self.names(keys)
        task = self.adapter.submit_lookup_and_lock_task(names, {0: self.layout})
        present = wait_for(self.adapter.get_lookup_and_lock_event_fd(), lambda: self.adapter.query_lookup_and_lock_result(task))
        found = leading(present, len(names))
        values = self.load(names[:found]) if found else []
        self.adapter.submit_unlock(names)
        return values

    def store(self, keys: Sequence[bytes], values: Sequence[bytes]) -> bool:
        for target, value in zip(self.objects, values, strict=False):
            target.byte_array[:] = value
        task = self.adapter.submit_store_task(self.names(keys), self.objects[:len(keys)])
        return bool(wait_for(self.adapter.get_store_event_fd(), self.adapter.pop_completed_store_tasks)[task].is_successful())
