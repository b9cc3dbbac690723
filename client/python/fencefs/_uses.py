"""Tells the mount of the prefixes that an engine serves from its own memory, which it would otherwise evict as unused.

A touch does not store an evicted block again. At their limit, touches take up to a sixth of a core in a development build.
"""

import itertools
import threading
import time
from collections.abc import Iterable

from fencefs._cache import Cache
from fencefs._job import Job

_KEYS_PER_SECOND = 1024
_KEYS_PER_ROUND = 8192


class Uses:
    """Touches a key at most once a round. A round lasts a second, or as long as its keys take at `_KEYS_PER_SECOND`.

    The owner of the cache discards the completions.
    """

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._lock = threading.Lock()
        self._touched: set[str] = set()
        self._round_began = 0.0
        self._last_job: Job | None = None

    def report(self, prefix: Iterable[str]) -> None:
        """Takes keys in the order of their prompt, so that the limit drops the end. Does not wait."""
        with self._lock:
            now = time.monotonic()
            is_over = now - self._round_began >= max(1, len(self._touched) / _KEYS_PER_SECOND)
            # A slow mount lengthens the round, so that touches cannot pile up.
            if is_over and (self._last_job is None or self._last_job.done()):
                self._touched.clear()
                self._round_began = now
            keys = list(itertools.islice(itertools.filterfalse(self._touched.__contains__, prefix), _KEYS_PER_ROUND - len(self._touched)))
            if keys:
                self._touched.update(keys)
                self._last_job = self._cache.submit_touch(keys)
