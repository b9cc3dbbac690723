"""The KV events of vLLM's tier.

llm-d ignores a block whose parent it does not know, and jobs end in any order. So a block is announced only when no job of its request
that begins earlier in the prompt is running.
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Iterable
from typing import Any

from fencefs import _callers, _namespace
from fencefs._residency import Residency
from fencefs._vllm_release import Medium, OffloadingEvent, ReqContext, TransferJob, event_origin


@dataclasses.dataclass
class _Progress:
    """Of a request with running jobs."""

    starts: dict[int, int] = dataclasses.field(default_factory=dict)
    """By the id of a running job: the position of its first block."""
    held: dict[str, int] = dataclasses.field(default_factory=dict)
    """By the name of a block that waits for its announcement: its position."""


class Events:
    """Made while vLLM creates the tier. `spec` is vLLM's OffloadingSpec. A tag of `residency` is a key's name."""

    def __init__(self, residency: Residency[str], spec: Any, locality: Any) -> None:
        self.residency = residency
        self._locality = locality
        # The request of each announcement that has not been taken, in order. vLLM finds the block's tokens through it.
        self._requests: collections.deque[ReqContext] = collections.deque()
        self._progress: dict[str, _Progress] = {}
        has_tokens = getattr(spec.kv_events_config, "self_describing_kv_events", False)
        if not has_tokens:
            _namespace.warn("vllm", "the KV events of the fencefs tier have no token ids, so Dynamo's router ignores them. Add "
                            '"self_describing_kv_events": true to kv_connector_extra_config')
        # With this flag, vLLM keeps a chunk's hashes and tokens, about 3 KB, for as long as the disk has the chunk. Without it,
        # a removal names only the hash in the chunk's key.
        self._is_removal_expected = not (has_tokens and _has_one_hash_a_chunk(spec))
        if (core := _callers.find("self", "preprocess_add_request")) is not None and hasattr(core, "reset_prefix_cache"):
            self._watch_resets(core)

    def begin(self, job: TransferJob) -> None:
        progress = self._progress.setdefault(job.req_context.req_id, _Progress())
        progress.starts[job.job_id] = min(_position(job, key) for key in job.keys)

    def hold(self, job: TransferJob, names: Iterable[str]) -> None:
        """Takes those blocks of a running job that the disk has."""
        self._progress[job.req_context.req_id].held.update((name, _position(job, _key_of(name))) for name in names)

    def end(self, job: TransferJob) -> None:
        """Announces the blocks that no other job holds back, in the order of their prompt."""
        request = job.req_context
        progress = self._progress[request.req_id]
        del progress.starts[job.job_id]
        if not progress.starts:
            del self._progress[request.req_id]
        first_running = min(progress.starts.values(), default=math.inf)
        names = [name for name, position in progress.held.items() if position <= first_running]
        names.sort(key=progress.held.__getitem__)
        for name in names:
            del progress.held[name]
        count = self.residency.add((name, name) for name in names)
        self._requests.extend([request] * count)

    def take(self) -> list[OffloadingEvent]:
        runs: list[tuple[ReqContext | None, list[bytes]]] = []
        for is_present, name in self.residency.take():
            request = self._requests.popleft() if is_present else None
            if not runs or runs[-1][0] is not request:
                runs.append((request, []))
            runs[-1][1].append(_key_of(name))
        return [
            OffloadingEvent(keys, Medium.STORAGE, request is None, self._locality,
                            removal_expected=request is not None and self._is_removal_expected, **event_origin(request, keys))
            for request, keys in runs
        ]

    def _watch_resets(self, core: Any) -> None:
        """vLLM does not tell a tier when it resets only the GPU's cache, but routers then forget every tier."""
        reset = core.reset_prefix_cache

        @functools.wraps(reset)
        def reset_and_note(*arguments: Any, **keywords: Any) -> Any:
            self.residency.note_reset()
            return reset(*arguments, **keywords)

        core.reset_prefix_cache = reset_and_note


def _key_of(name: str) -> bytes:
    return bytes.fromhex(name.partition(".")[0])


def _position(job: TransferJob, key: bytes) -> int:
    return job.req_context.get_offload_key_position(key) or 0


def _has_one_hash_a_chunk(spec: Any) -> bool:
    return all(group.tokens_per_block * spec.blocks_per_chunk == spec.config.cache.tokens_per_hash for group in spec.config.groups)
