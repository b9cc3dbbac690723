"""A secondary tier for vLLM's OffloadingConnector: `{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": ...}`.

A load on a stalled drive fails after `timeout`, and vLLM then computes those tokens. A put of a stored value adds no bytes to the metrics.
Through vLLM's Python interface, a retention's hint may also be an action in `kv_hints`, as for SGLang. The HTTP server drops those.
"""

import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from fencefs import _gain, _releases, _vllm_names
from fencefs._cache import Cache, Directories, logger
from fencefs._job import Completion, Job
from fencefs._namespace import Namespace
from fencefs._residency import Residency, limit_of
from fencefs._retention import Retentions, hint_in
from fencefs._updates import Follower, trusts_peers
from fencefs._uses import Uses
from fencefs._vllm_events import Events
from fencefs._vllm_release import (
    AsyncLookupManager,
    FileMapper,
    JobResult,
    Locality,
    LookupResult,
    Medium,
    OffloadingConnectorStats,
    OffloadingEvent,
    OffloadingGaugeMetadata,
    ReqContext,
    RequestPreferences,
    SecondaryTierManager,
    TransferJob,
    access_mode_argument,
    check_fit,
    keys_before,
    materialize,
    primary_memory,
    wants_all_blocks,
)
from fencefs._vllm_weights import EngineWeights

_DRIVE_READY = "vllm:kv_offload_fencefs_drive_ready"
_SECONDS_BETWEEN_STATS = 1.0


def _names(keys: Iterable[bytes], suffix: str) -> list[str]:
    """vLLM's key is a block's hash followed by the number of its group. The suffix, if any, begins with a dot."""
    return [key.hex() + suffix for key in keys]


class _Lookups(AsyncLookupManager):
    """Its keys are names."""

    def __init__(self, contains: Callable[[list[str]], list[bool]], tier_type: str) -> None:
        self._contains = contains
        super().__init__(tier_type=tier_type)

    def batch_lookup(self, keys: list[str], req_context: ReqContext) -> list[bool]:
        return self._contains(keys)


@dataclasses.dataclass
class _Transfer:
    job: TransferJob
    io: Job
    keys: list[bytes]
    names: list[str]
    chunks: list[int]
    is_load: bool
    is_lookup: bool = False
    """Of a store: `io` only finds out which of the keys need a put."""
    started: float = dataclasses.field(default_factory=time.monotonic)
    release: threading.Event | None = None
    """Of a load that was reported as failed while it still ran: vLLM reuses its chunks once this is set."""


class FencefsTier(SecondaryTierManager):
    """Moves chunks between the primary tier's memory and a fencefs tenant. `options` are those of `fencefs.Cache`."""

    medium = Medium.STORAGE
    # Only jobs touch the primary tier's memory, so vLLM may begin to serve before it has pinned all of it.
    allows_deferred_primary = True

    def __init__(
        self,
        offloading_spec: Any,
        primary_kv_view: memoryview | None = None,
        tier_type: str = "FencefsTier",
        path: Directories | None = None,
        backpressure_detector: Any = None,
        access_mode: Any = "readwrite",
        enable_kv_events: bool = False,
        locality: str | None = None,
        tag: str | None = None,
        namespace: str | None = None,
        timeout: float = 10.0,
        parent_ctx: Any = None,
        peers_have_same_weights: bool = False,
        max_retain_seconds: float | None = None,
        default_retain_seconds: float | None = None,
        max_announced_blocks: int | None = None,
        **options: Any,
    ) -> None:
        if path is None:
            raise TypeError('the fencefs tier needs "path": a tenant\'s directory, or a list of them')
        self._retentions = Retentions("vllm", max_retain_seconds, default_retain_seconds)
        limit = limit_of(max_announced_blocks)
        primary, mode = primary_kv_view if parent_ctx is None else parent_ctx, access_mode_argument(access_mode)
        super().__init__(offloading_spec, primary, tier_type, backpressure_detector, **mode)
        self.locality = None if locality is None else Locality(locality)
        if enable_kv_events and not offloading_spec.kv_events_config.enable_kv_cache_events:
            logger.warning("the tier's enable_kv_events has no effect, because vLLM's KV cache events are off")
            enable_kv_events = False
        mapper = FileMapper.from_offloading_spec("", offloading_spec, offloading_spec.blocks_per_chunk, parallel_agnostic=True)
        self._weights = weights = EngineWeights(offloading_spec, namespace is None, has_tag=tag is not None or namespace is not None,
                                                trusts_peers=trusts_peers(peers_have_same_weights))
        naming = _vllm_names.naming(mapper, offloading_spec.config, weights.config, weights.identity, self.block_size_bytes,
                                    {"tag": tag, "namespace": namespace})
        self._path, self._cache_options = path, {"events": enable_kv_events, "timeout": timeout, **options}
        self._can_write = not mode or self.access_mode.can_write
        # The running requests whose prefix has been reported.
        self._reported: set[str] = set()
        # The running requests that are retained, with their seconds.
        self._retained: dict[str, float] = {}
        self._events: Events | None = None
        # By the cache's id, oldest first.
        self._transfers: dict[int, _Transfer] = {}
        self._finished: list[JobResult] = []
        self._next_stats = 0.0
        self._follower = Follower(naming, weights.updates, self._open)
        if self._cache_options["events"]:
            self._events = Events(Residency(self.cache, limit=limit), offloading_spec, self.locality)
        self._timeout = float(timeout)
        self._memory = primary_memory(primary).cast("B")
        _gain.check_vllm(offloading_spec, len(self._memory) // self.block_size_bytes, weights.config)
        self._lookups = _Lookups(lambda names: self.cache.contains(names), tier_type)

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        if self._weights.is_hashing(req_context.req_id):
            return LookupResult.RETRY
        if (suffix := self._suffix(req_context)) is None:
            return LookupResult.MISS
        found = self._lookups.lookup(key.hex() + suffix, req_context)
        if found is None:
            return LookupResult.RETRY
        return LookupResult.HIT if found else LookupResult.MISS

    def submit_store(self, job_metadata: TransferJob) -> None:
        self._weights.set_has_blocks(True)
        self._weights.check_lora(job_metadata.req_context.req_id)
        if self._weights.may_store(job_metadata.req_context.req_id):
            self._submit(job_metadata, is_load=False)
        else:
            self._skip(job_metadata, success=True)

    def submit_load(self, job_metadata: TransferJob) -> None:
        if materialize(job_metadata):
            self._submit(job_metadata, is_load=True)
        else:
            self._skip(job_metadata, success=True)

    def get_finished_jobs(self) -> list[JobResult]:
        self._collect(self.cache.completions())
        self._fail_hung_loads()
        finished, self._finished = self._finished, []
        return finished

    def take_events(self) -> list[OffloadingEvent]:
        return [] if self._events is None else self._events.take()

    def has_pending_work(self) -> bool:
        """Keeps a running engine stepping until the events are out. An idle one does not ask before its next request."""
        return self._events is not None and self._events.residency.pending() > 0

    def drain_jobs(self) -> None:
        """vLLM calls this when it empties its memory tiers."""
        self._wait_for_transfers()
        self._weights.set_has_blocks(False)

    def on_schedule_end(self, context: Any) -> None:
        self._lookups.flush()

    def on_new_request(self, req_context: ReqContext) -> Any:
        self._weights.begin(req_context.req_id)
        hint = hint_in(getattr(req_context, "kv_transfer_params", None), getattr(req_context, "kv_hints", None))
        seconds = self._retentions.seconds_of(hint)
        if not (seconds and self._can_write):
            return RequestPreferences()
        self._retained[req_context.req_id] = seconds
        # A request may arrive while the engine sleeps, and must not move it to the namespace of discarded weights.
        if self._follower.is_current() and (suffix := self._known_suffix(req_context)) is not None:
            self._retentions.begin(self.cache, _names(keys_before(req_context, None), suffix), seconds)
        # The start of the prompt may be only in vLLM's memory, and the rest is useless without it.
        return wants_all_blocks()

    def on_request_finished(self, req_context: ReqContext) -> None:
        seconds = self._retained.pop(req_context.req_id, 0)
        if (suffix := self._known_suffix(req_context)) is not None:
            self._report_prefix(req_context, suffix, req_context.num_prompt_tokens + 1 if req_context.num_prompt_tokens else None)
            names = _names(keys_before(req_context, None), suffix) if seconds or self._events is not None else []
            if seconds:
                self._retentions.ask(self.cache, names, seconds)
            if self._events is not None:
                self._events.residency.use(names)
        self._weights.end(req_context.req_id)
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
        self._retentions.flush()
        self._lookups.shutdown()
        if self._events is not None:
            self._events.residency.close()
        self._weights.close()
        self._follower.close()
        # vLLM cannot unmap its pool while a view of it exists.
        self._memory.release()

    def _open(self, namespace: Namespace) -> Cache:
        cache = Cache(self._path, namespace=namespace.name, description=namespace.description, **self._cache_options)
        self._wait_for_transfers()
        self.cache, self._uses = cache, Uses(cache)
        if self._events is not None:
            self._events.residency.move_to(cache)
        return cache

    def _suffix(self, request: ReqContext) -> str | None:
        """What follows the request's keys in their names. None if it must not use the disk."""
        return self._weights.suffix(request.req_id) if self._follower.catch_up() else None

    def _known_suffix(self, request: ReqContext) -> str | None:
        """Like `_suffix`, but None instead of a wait for the digest of a LoRA adapter."""
        return None if self._weights.is_hashing(request.req_id) else self._suffix(request)

    def _submit(self, job: TransferJob, is_load: bool) -> None:
        keys = list(job.keys)
        request = job.req_context
        # A load has no keys if the primary tier has got them all in the meantime.
        if (suffix := self._suffix(request)) is None or not keys:
            self._skip(job, success=not (is_load and keys))
            return
        self._report_prefix(request, suffix, min(request.get_offload_key_position(key) or 0 for key in keys))
        names = _names(keys, suffix)
        chunks = list(map(int, job.chunk_ids))
        # The disk has most blocks of a retained request, and a lookup costs the daemon a fiftieth of a put that finds its key.
        is_lookup = not is_load and request.req_id in self._retained
        if is_lookup:
            io = self.cache.submit_contains(names)
        else:
            io = (self.cache.submit_get if is_load else self.cache.submit_add)(names, self._buffers(chunks))
        self._transfers[io] = _Transfer(job, io, keys, names, chunks, is_load, is_lookup)
        if self._events is not None:
            self._events.begin(job)

    def _buffers(self, chunks: list[int]) -> list[memoryview]:
        size = self.block_size_bytes
        return [self._memory[chunk * size : (chunk + 1) * size] for chunk in chunks]

    def _put_missing(self, lookup: _Transfer, found: list[bool]) -> None:
        present = list(itertools.compress(lookup.names, found))
        self._uses.report(self._retentions.to_touch(present))
        if self._events is not None:
            self._events.hold(lookup.job, present)
        missing = [place for place, is_found in enumerate(found) if not is_found]
        if not missing:
            self._announce(lookup.job, [])
            self._skip(lookup.job, success=True)
            return
        keys = [lookup.keys[place] for place in missing]
        names = [lookup.names[place] for place in missing]
        chunks = [lookup.chunks[place] for place in missing]
        io = self.cache.submit_add(names, self._buffers(chunks))
        self._transfers[io] = _Transfer(lookup.job, io, keys, names, chunks, is_load=False)

    def _announce(self, job: TransferJob, names: list[str]) -> None:
        """Ends a job for the events. The disk has `names`."""
        if self._events is not None:
            self._events.hold(job, names)
            self._events.end(job)

    def _skip(self, job: TransferJob, success: bool) -> None:
        self._finished.append(JobResult(job_id=job.job_id, success=success, transfer_bytes=0))

    def _report_prefix(self, request: ReqContext, suffix: str, end: int | None) -> None:
        """Once a request: the chunks that end before token `end`, where its first transfer begins, came from vLLM's memory."""
        if self._can_write and request.req_id not in self._reported:
            self._reported.add(request.req_id)
            self._uses.report(self._retentions.to_touch(_names(keys_before(request, end), suffix)))

    def _wait_for_transfers(self) -> None:
        # Not `cache.drain()`, which would also wait for touches and for the lookups of the residency thread.
        while self._transfers:
            self._collect([transfer.io.wait() for transfer in self._transfers.values()])

    def _collect(self, completions: list[Completion]) -> None:
        for done in completions:
            # Touches and retentions are not among the transfers.
            if (transfer := self._transfers.pop(done.id, None)) is None:
                continue
            if transfer.is_lookup:
                self._put_missing(transfer, done.results)
            elif transfer.release is None:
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
                self._lookups.mark_miss(load.names)
                self._announce(load.job, [])
                self._finished.append(JobResult(load.job.job_id, success=False, transfer_bytes=0, deferred_release=load.release))

    def _finish(self, transfer: _Transfer, done: Completion) -> JobResult:
        moved = list(itertools.compress(transfer.keys, done.results))
        names = list(itertools.compress(transfer.names, done.results))
        self._announce(transfer.job, names)
        if transfer.is_load:
            missed = [name for name, is_loaded in zip(transfer.names, done.results, strict=True) if not is_loaded]
            # Otherwise the scheduler would try the same load for ever.
            self._lookups.mark_miss(missed)
            if self._events is not None:
                self._events.residency.doubt(missed)
        else:
            self._lookups.mark_present(names)
            self._retentions.stored(self.cache, names)
        success = all(done.results)
        return JobResult(
            job_id=transfer.job.job_id,
            success=success,
            successful_keys=moved if transfer.is_load and moved and not success else None,
            transfer_time=done.seconds,
            transfer_bytes=done.results.bytes,
        )


_releases.try_untested("vllm", lambda: check_fit(FencefsTier, _Lookups))
