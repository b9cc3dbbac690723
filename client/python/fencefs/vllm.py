"""A secondary tier for vLLM's OffloadingConnector: `{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": ...}`."""

import dataclasses
import itertools
import math
import threading
import time
from collections.abc import Iterable
from typing import Any

from fencefs import _releases, _vllm_names
from fencefs._cache import Cache, Directories, logger
from fencefs._job import Completion, Job
from fencefs._residency import Residency
from fencefs._uses import Uses

with _releases.needs("vllm", "0.34.0"):
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
    from vllm.v1.kv_offload.base import Locality, LookupResult, Medium, OffloadingEvent, OffloadingGaugeMetadata, ReqContext
    from vllm.v1.kv_offload.file_mapper import FileMapper
    from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

    try:
        from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
        from vllm.v1.kv_offload.tiering.base import SecondaryTierRequestContext as RequestPreferences
    except ImportError:
        # vLLM 0.34
        from vllm.v1.kv_offload.base import RequestOffloadingContext as RequestPreferences
        from vllm.v1.kv_offload.tiering.async_lookup import AsyncLookupManager

_DRIVE_READY = "vllm:kv_offload_fencefs_drive_ready"
_SECONDS_BETWEEN_STATS = 1.0


def _names(keys: Iterable[bytes]) -> list[str]:
    """vLLM's key is a block's hash followed by the number of its group."""
    return [key.hex() for key in keys]


class _Lookups(AsyncLookupManager):
    def __init__(self, cache: Cache, tier_type: str) -> None:
        self._cache = cache
        super().__init__(tier_type=tier_type)

    def batch_lookup(self, keys: list[bytes], req_context: ReqContext) -> list[bool]:
        return self._cache.contains(_names(keys))


@dataclasses.dataclass
class _Transfer:
    job: TransferJob
    io: Job
    keys: list[bytes]
    is_load: bool
    started: float = dataclasses.field(default_factory=time.monotonic)
    release: threading.Event | None = None
    """Of a load that was reported as failed while it still ran: vLLM reuses its chunks once this is set."""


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
        tag: str | None = None,
        namespace: str | None = None,
        timeout: float = 10.0,
        **options: Any,
    ) -> None:
        # vLLM 0.34 has no access modes, and refuses the argument.
        mode = {} if access_mode == "readwrite" else {"access_mode": access_mode}
        super().__init__(offloading_spec, primary_kv_view, tier_type, backpressure_detector, **mode)
        self.locality = None if locality is None else Locality(locality)
        if enable_kv_events and not offloading_spec.kv_events_config.enable_kv_cache_events:
            logger.warning("the tier's enable_kv_events has no effect, because vLLM's KV cache events are off")
            enable_kv_events = False
        mapper = FileMapper.from_offloading_spec("", offloading_spec, offloading_spec.blocks_per_chunk, parallel_agnostic=True)
        name, description = _vllm_names.namespace(mapper, offloading_spec.config, self.block_size_bytes, tag, namespace)
        self.cache = Cache(path, namespace=name, description=description, events=enable_kv_events, timeout=timeout, **options)
        self._timeout = float(timeout)
        self._memory = primary_kv_view.cast("B")
        self._lookups = _Lookups(self.cache, tier_type)
        self._uses = Uses(self.cache) if not mode or self.access_mode.can_write else None
        # The running requests whose prefix has been reported.
        self._reported: set[str] = set()
        # A tag is a key's name.
        self._residency: Residency[str] | None = Residency(self.cache) if enable_kv_events else None
        # The request of each stored event that has not been taken, in order.
        self._store_contexts: list[ReqContext] = []
        # By the cache's id, oldest first.
        self._transfers: dict[int, _Transfer] = {}
        self._finished: list[JobResult] = []
        self._next_stats = 0.0

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        found = self._lookups.lookup(key, req_context)
        if found is None:
            return LookupResult.RETRY
        return LookupResult.HIT if found else LookupResult.MISS

    def submit_store(self, job_metadata: TransferJob) -> None:
        self._submit(job_metadata, is_load=False)

    def submit_load(self, job_metadata: TransferJob) -> None:
        self._submit(job_metadata, is_load=True)

    def get_finished_jobs(self) -> list[JobResult]:
        self._collect(self.cache.completions())
        self._fail_hung_loads()
        finished, self._finished = self._finished, []
        return finished

    def take_events(self) -> list[OffloadingEvent]:
        if self._residency is None:
            return []
        contexts, self._store_contexts = iter(self._store_contexts), []
        events: list[OffloadingEvent] = []
        for is_stored, name in self._residency.take():
            context = next(contexts) if is_stored else None
            if not events or events[-1].removed == is_stored or events[-1].req_context is not context:
                # Without removal_expected, vLLM forgets which blocks a chunk has when it leaves the primary tier.
                events.append(
                    OffloadingEvent([], self.medium, not is_stored, self.locality, removal_expected=is_stored, req_context=context)
                )
            events[-1].keys.append(bytes.fromhex(name))
        return events

    def has_pending_work(self) -> bool:
        """Keeps a running engine stepping until the events are out. An idle one does not ask before its next request."""
        return self._residency is not None and self._residency.pending() > 0

    def drain_jobs(self) -> None:
        # Not `cache.drain()`, which would also wait for touches and for the lookups of the residency thread.
        self._collect([transfer.io.wait() for transfer in self._transfers.values()])

    def on_schedule_end(self, context: Any) -> None:
        self._lookups.flush()

    def on_new_request(self, req_context: ReqContext) -> Any:
        return RequestPreferences()

    def on_request_finished(self, req_context: ReqContext) -> None:
        self._report_prefix(req_context, (req_context.num_prompt_tokens or math.inf) + 1)
        self._reported.discard(req_context.req_id)
        self._lookups.cleanup(req_context.req_id)

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, Any]:
        return {_DRIVE_READY: OffloadingGaugeMetadata("1 while a drive of the fencefs tier works, else 0.", labelnames=("drive",))}

    def get_stats(self) -> Any:
        if time.monotonic() < self._next_stats:
            return None
        self._next_stats = time.monotonic() + _SECONDS_BETWEEN_STATS
        stats = OffloadingConnectorStats()
        for drive in self.cache.stats()["drives"]:
            stats.set_gauge(_DRIVE_READY, int(drive["state"] == "ready"), (drive["path"],))
        return stats

    def shutdown(self) -> None:
        self._lookups.shutdown()
        if self._residency is not None:
            self._residency.close()
        self.cache.close()
        # vLLM cannot unmap its pool while a view of it exists.
        self._memory.release()

    def _submit(self, job: TransferJob, is_load: bool) -> None:
        keys, size = list(job.keys), self.block_size_bytes
        self._report_prefix(job.req_context, min((job.req_context.get_offload_key_position(key) or 0 for key in keys), default=0))
        chunks = [self._memory[chunk * size : (chunk + 1) * size] for chunk in map(int, job.chunk_ids)]
        io = (self.cache.submit_get if is_load else self.cache.submit_put)(_names(keys), chunks)
        self._transfers[io] = _Transfer(job, io, keys, is_load)

    def _report_prefix(self, request: ReqContext, end: float) -> None:
        """Once a request: the chunks that end before token `end`, where its first transfer begins, came from vLLM's memory."""
        if self._uses is not None and request.req_id not in self._reported:
            self._reported.add(request.req_id)
            # No call lists a request's keys. vLLM's own KVCR tier reads this member too.
            positions = getattr(request, "_offload_key_positions", {})
            self._uses.report(_names(sorted((key for key, position in positions.items() if position < end), key=positions.__getitem__)))

    def _collect(self, completions: list[Completion]) -> None:
        for done in completions:
            # Touches are not among the transfers.
            if (transfer := self._transfers.pop(done.id, None)) is None:
                continue
            if transfer.release is None:
                self._finished.append(self._finish(transfer, done))
            else:
                transfer.release.set()

    def _fail_hung_loads(self) -> None:
        """A read that has begun on a stalled drive may never end, and its request would wait for it."""
        limit = time.monotonic() - self._timeout
        overdue = itertools.takewhile(lambda transfer: transfer.started < limit, self._transfers.values())
        loads = [transfer for transfer in overdue if transfer.is_load and transfer.release is None]
        if loads and any(drive["state"] == "stalled" for drive in self.cache.stats()["drives"]):
            for load in loads:
                load.release = threading.Event()
                self._lookups.mark_miss(load.keys)
                self._finished.append(JobResult(load.job.job_id, success=False, transfer_bytes=0, deferred_release=load.release))

    def _finish(self, transfer: _Transfer, done: Completion) -> JobResult:
        moved = list(itertools.compress(transfer.keys, done.results))
        if transfer.is_load:
            missed = [key for key, is_loaded in zip(transfer.keys, done.results, strict=True) if not is_loaded]
            # Otherwise the scheduler would try the same load for ever.
            self._lookups.mark_miss(missed)
            if self._residency is not None:
                self._residency.doubt(_names(missed))
        else:
            self._lookups.mark_present(moved)
            if self._residency is not None:
                self._residency.add((name, name) for name in _names(moved))
                self._store_contexts += [transfer.job.req_context] * len(moved)
        success = all(done.results)
        return JobResult(
            job_id=transfer.job.job_id,
            success=success,
            successful_keys=moved if transfer.is_load and moved and not success else None,
            transfer_time=done.seconds,
            transfer_bytes=done.results.bytes,
        )
