"""Gives the keys of each LoRA adapter a suffix for its weights. vLLM's keys have only the adapter's name and path."""

import collections
import contextlib
import os
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from fencefs import _namespace, _weights
from fencefs._cache import logger

_CONFIG = "adapter_config.json"
# Once so many other adapters have been used, vLLM has neither an adapter nor its blocks in memory any more.
_MAX_ADAPTERS = 16_384


class _Known(NamedTuple):
    times: list[_weights.FileTimes]
    suffix: Future[str | None]


class Loras:
    """Hashes the files on a thread of its own, since that would stop the scheduler."""

    def __init__(self, has_tag: bool = False) -> None:
        self._has_tag = has_tag
        # The least recently used adapter comes first.
        self._known: collections.OrderedDict[tuple[str, str], _Known] = collections.OrderedDict()
        self._thread = ThreadPoolExecutor(1, "fencefs-lora")

    def suffix(self, request: Any) -> Future[str | None]:
        """The suffix for vLLM's LoRARequest, or None if its blocks must stay off the disk. It checks the files' times at each call."""
        name = request.lora_name
        path = os.path.expanduser(request.lora_path)
        times = _weights.file_times(path)
        known = self._known.get((name, path))
        if known is None or known.times != times:
            known = self._known[name, path] = _Known(times, self._thread.submit(_suffix, name, path, times, known, self._has_tag))
        self._known.move_to_end((name, path))
        if len(self._known) > _MAX_ADAPTERS:
            self._known.popitem(last=False)
        return known.suffix

    def close(self) -> None:
        self._thread.shutdown(wait=False)


def _suffix(name: str, path: str, times: list[_weights.FileTimes], earlier: _Known | None, has_tag: bool) -> str | None:
    if earlier is not None and earlier.suffix.result() is None:
        return None
    weights = None
    cause: str | None = f"the files at {path} cannot be read"
    with contextlib.suppress(OSError):
        weights = _weights.identify(path, None, _CONFIG)
        cause = _weights.doubt(path, None, config=_CONFIG)
    suffix = f".{_namespace.digest(weights)}" if weights else ""
    was_written = _weights.writes(_weights.file_times(path)) != _weights.writes(times)
    if was_written or earlier is not None and earlier.suffix.result() != suffix:
        # A worker reads the files again whenever it has dropped the adapter, and vLLM keeps the old blocks under the same keys.
        logger.warning("the files of the LoRA adapter %s at %s have changed, so its requests do not use the disk tier until vLLM "
                       "restarts: load new weights from a new path", name, path)
        return None
    if cause and not has_tag:
        _namespace.warn("vllm", f"fencefs cannot tell the weights of the LoRA adapter {name}: {cause}. So its requests do not use the disk "
                        'tier, unless the tier has a "tag" that you change whenever those weights change')
        return None
    if earlier is None and weights:
        _namespace.log("vllm", f"fencefs keys that end in {suffix}: the LoRA adapter {name} at {path}, {weights}")
    if earlier is None and cause:
        _namespace.warn_of_unknown("vllm", f"of the LoRA adapter {name}, {cause}")
    return suffix
