"""A secondary tier for vLLM's OffloadingConnector: `{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": ...}`."""

import itertools
import os
from collections.abc import Iterable
from typing import Any

from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
from vllm.v1.kv_offload.base import Locality, LookupResult, Medium, OffloadingEvent, ReqContext
from vllm.v1.kv_offload.file_mapper import FileMapper
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

from fencefs._cache import Cache, Completion, Directories, logger
from fencefs._residency import Residency


def _names(keys: Iterable[bytes]) -> list[str]:
    """vLLM's key is a block's hash followed by the number of its group."""
    return [key.hex() for key in keys]


class _Lookups(AsyncLookupManager):
    def __init__(self, cache: Cache, tier_type: str) -> None:
        self._cache = cache
        super().__init__(tier_type=tier_type)

    def batch_lookup(self, keys: list[bytes], req_context: ReqContext) -> list[bool]:
        return self._cache.contains(_names(keys))


class FencefsTier(SecondaryTierManager):
    """Moves chunks between the primary tier's memory and a fencefs tenant. `options` are those of `fencefs.Cache`."""

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: Any,
        primary_kv_view: memoryview,
        tier_type: str,
        path: Directories,
        backpressure_detector: Any = None,
        access_mode: Any = "readwrite",
        enable_kv_events: bool = False,
        locality: str | None = None,
        **options: Any,
    ) -> None:
        super().__init__(offloading_spec, primary_kv_view, tier_type, backpressure_detector, access_mode=access_mode)
        self.locality = None if locality is None else Locality(locality)
        if enable_kv_events and not offloading_spec.kv_events_config.enable_kv_cache_events:
            logger.warning("the tier's enable_kv_events has no effect, because vLLM's KV cache events are off")
            enable_kv_events = False
        # vLLM's own name for what makes chunks interchangeable: the model, data type, layout and parallelism.
        mapper = FileMapper.from_offloading_spec("", offloading_spec, offloading_spec.blocks_per_chunk, parallel_agnostic=True)
        namespace = f"{os.path.basename(mapper.base_path)}_r{mapper.rank}"
        self.cache = Cache(path, namespace=namespace, events=enable_kv_events, **options)
        self._memory = primary_kv_view.cast("B")
        self._lookups = _Lookups(self.cache, tier_type)
        self._residency: Residency[bytes] | None = Residency(self.cache) if enable_kv_events else None
        # The request of each stored event that has not been taken, in order.
        self._store_contexts: list[ReqContext] = []
        # By the cache's id: the job, its keys, and whether it is a load.
        self._jobs: dict[int, tuple[TransferJob, list[bytes], bool]] = {}

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        found = self._lookups.lookup(key, req_context)
        if found is None:
            return LookupResult.RETRY
        return LookupResult.HIT if found else LookupResult.MISS

    def submit_store(self, job_metadata: TransferJob) -> None:
        keys = list(job_metadata.keys)
        self._jobs[self.cache.submit_put(_names(keys), self._chunks(job_metadata))] = (job_metadata, keys, False)

    def submit_load(self, job_metadata: TransferJob) -> None:
        keys = list(job_metadata.keys)
        self._jobs[self.cache.submit_get(_names(keys), self._chunks(job_metadata))] = (job_metadata, keys, True)

    def get_finished_jobs(self) -> list[JobResult]:
        return [self._finish(done) for done in self.cache.completions()]

    def take_events(self) -> list[OffloadingEvent]:
        if self._residency is None:
            return []
        contexts, self._store_contexts = iter(self._store_contexts), []
        events: list[OffloadingEvent] = []
        for is_stored, key in self._residency.take():
            context = next(contexts) if is_stored else None
            if not events or events[-1].removed == is_stored or events[-1].req_context is not context:
                events.append(OffloadingEvent([], self.medium, removed=not is_stored, locality=self.locality, req_context=context))
            events[-1].keys.append(key)
        return events

    def has_pending_work(self) -> bool:
        """An idle engine must step to publish evictions."""
        return self._residency is not None and self._residency.pending() > 0

    def drain_jobs(self) -> None:
        self.cache.drain()

    def on_schedule_end(self, context: Any) -> None:
        self._lookups.flush()

    def on_request_finished(self, req_context: ReqContext) -> None:
        self._lookups.cleanup(req_context.req_id)

    def shutdown(self) -> None:
        self._lookups.shutdown()
        if self._residency is not None:
            self._residency.close()
        self.cache.close()
        # vLLM cannot unmap its pool while a view of it exists.
        self._memory.release()

    def _chunks(self, job: TransferJob) -> list[memoryview]:
        size = self.block_size_bytes
        return [self._memory[chunk * size : (chunk + 1) * size] for chunk in map(int, job.chunk_ids)]

    def _finish(self, done: Completion) -> JobResult:
        job, keys, is_load = self._jobs.pop(done.id)
        moved = list(itertools.compress(keys, done.results))
        if is_load:
            # Otherwise the scheduler would try the same load for ever.
            self._lookups.mark_miss([key for key, is_loaded in zip(keys, done.results, strict=True) if not is_loaded])
        else:
            self._lookups.mark_present(moved)
            if self._residency is not None:
                self._residency.add(zip(_names(moved), moved, strict=True))
                self._store_contexts += [job.req_context] * len(moved)
        success = all(done.results)
        return JobResult(
            job_id=job.job_id,
            success=success,
            successful_keys=moved if is_load and moved and not success else None,
            transfer_time=done.seconds,
            transfer_bytes=len(moved) * self.block_size_bytes,
        )
