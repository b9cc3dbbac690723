"""A secondary tier of vLLM's OffloadingConnector, called as its scheduler calls it."""

# ruff: noqa: E402 (`only` must run before the engine is imported)

import dataclasses
import itertools
import mmap
import threading
import time
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy
from storage_modules import only

only("vllm", "vllm.v1.kv_offload", "vllm.fs_io_C", absent=("cbor2",))

from vllm.v1.kv_offload import config as offloading
from vllm.v1.kv_offload.base import LookupResult, ReqContext, make_offload_key
from vllm.v1.kv_offload.tiering import base as tiering
from vllm.v1.kv_offload.tiering.factory import SecondaryTierFactory

# The pause between two steps of the scheduler, in seconds.
STEP = 0.0002


def transfer_job(job_id: int, keys: Sequence[Any], is_load: bool, request: Any) -> Any:
    """A job on the first slots of the pool."""
    chunks = numpy.arange(len(keys))
    if not hasattr(tiering.TransferJob, "materialize"):
        # Up to vLLM 0.35
        return tiering.TransferJob(job_id, list(keys), chunks, is_load, request)
    from vllm.v1.kv_offload.tiering.manager import TieringTransferJob

    slots = {"alloc_fn": lambda *_: (list(keys), chunks)} if is_load else {"chunk_ids": chunks}
    return TieringTransferJob(job_id, request, list(keys), is_load, **slots)


class VllmTier:
    def __init__(self, tier_config: Mapping[str, object], model: str, value_bytes: int, slots: int) -> None:
        ranks = {"rank": 0, "data_parallel_index": 0, "data_parallel_rank_local": None, "is_parallelism_agnostic": True}
        sizes = {field.name: 1 for field in dataclasses.fields(offloading.OffloadingParallelConfig) if field.name.endswith("_size")}
        config = offloading.OffloadingConfig(
            groups=(), worker_kv_bytes_per_block=value_bytes, enable_kv_cache_events=False, extra_config={}, engine_id="0",
            model=offloading.OffloadingModelConfig(model, "float16"), cache=offloading.OffloadingCacheConfig(16, 1),
            parallel=offloading.OffloadingParallelConfig(**ranks, **sizes))
        events = types.SimpleNamespace(enable_kv_cache_events=False)
        self.spec = types.SimpleNamespace(config=config, blocks_per_chunk=1, kv_events_config=events)
        self.pool = numpy.frombuffer(mmap.mmap(-1, slots * value_bytes), dtype=numpy.uint8).reshape(slots, -1)
        self.tier = self.create(tier_config)
        self.ids = itertools.count()

    def create(self, tier_config: Mapping[str, object]) -> Any:
        # Up to vLLM 0.35, a tier is given the memory itself.
        primary = tiering.ParentContext(threading.Lock(), self.pool.data) if hasattr(tiering, "ParentContext") else self.pool.data
        return SecondaryTierFactory.create_secondary_tier(dict(tier_config), primary, self.spec)

    def begin_request(self) -> Any:
        request = ReqContext(str(next(self.ids)))
        self.tier.on_new_request(request)
        return request

    def lookup(self, keys: Sequence[Any], request: Any) -> int:
        """The number of leading hits. A step asks for every key up to the first miss, so the first step asks for all."""
        while True:
            answers = list(itertools.takewhile(lambda found: found != LookupResult.MISS, (self.tier.lookup(key, request) for key in keys)))
            self.tier.on_schedule_end(None)
            if LookupResult.RETRY not in answers:
                return len(answers)
            time.sleep(STEP)

    def transfer(self, submit: Callable[[Any], None], keys: Sequence[Any], request: Any, is_load: bool) -> int:
        """Runs one job on the first slots of the pool, and returns how many leading keys it moved."""
        submit(transfer_job(next(self.ids), keys, is_load, request))
        self.tier.on_schedule_end(None)
        # Not `drain_jobs`, which cancels the loads that have not begun.
        while not (finished := list(self.tier.get_finished_jobs())):
            time.sleep(STEP)
        (result,) = finished
        moved = set(keys if result.success else result.successful_keys or ())
        return len(list(itertools.takewhile(moved.__contains__, keys)))

    def load_prefix(self, keys: Sequence[bytes]) -> list[bytes]:
        names, request = [make_offload_key(key, 0) for key in keys], self.begin_request()
        found = self.lookup(names, request)
        self.pool[:found] = 0
        loaded = found and self.transfer(self.tier.submit_load, names[:found], request, is_load=True)
        self.tier.on_request_finished(request)
        return [row.tobytes() for row in self.pool[:loaded]]

    def store(self, keys: Sequence[bytes], values: Sequence[bytes]) -> bool:
        for slot, value in enumerate(values):
            self.pool[slot] = numpy.frombuffer(value, dtype=numpy.uint8)
        request = self.begin_request()
        stored = self.transfer(self.tier.submit_store, [make_offload_key(key, 0) for key in keys], request, is_load=False)
        self.tier.on_request_finished(request)
        return stored == len(keys)
