"""A native plug-in for LMCache's server: `module_path` "fencefs.lmcache", `class_name` "FencefsConnector"."""

import dataclasses
import itertools
import select
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fencefs._cache import Cache, Directories, Value

# LMCache's key is model@rank@group@hash, and then @salt if there is one. No field has an "@".
_SALT_FIELD = 4


@dataclasses.dataclass
class _Batch:
    """A call of LMCache, which is one job in each tenant that it has keys of."""

    id: int
    is_store: bool
    results: list[bool]
    unfinished_jobs: int
    error: str = ""


class FencefsConnector:
    """Keeps the chunks of each salt in `tenants` in that salt's directories, and all others in `path`.

    `options` are those of `fencefs.Cache`.
    """

    def __init__(self, path: Directories, tenants: Mapping[str, Directories] | None = None, **options: Any) -> None:
        options.setdefault("namespace", "lmcache")
        self._default = Cache(path, **options)
        self._by_salt = {salt: Cache(directories, **options) for salt, directories in (tenants or {}).items()}
        self.caches = [self._default, *self._by_salt.values()]
        # LMCache polls one descriptor. An epoll instance is readable while any of its descriptors is.
        self._epoll = select.epoll()
        for cache in self.caches:
            self._epoll.register(cache, select.EPOLLIN)
        self._lock = threading.Lock()
        self._ids = itertools.count(1)
        # By cache and job id: the batch, and the places of the job's keys in it.
        self._jobs: dict[tuple[Cache, int], tuple[_Batch, list[int]]] = {}

    def cache_of(self, key: str) -> Cache:
        fields = key.split("@", _SALT_FIELD)
        return self._by_salt.get(fields[_SALT_FIELD], self._default) if len(fields) > _SALT_FIELD else self._default

    def event_fd(self) -> int:
        return self._epoll.fileno()

    def submit_batch_set(self, keys: Sequence[str], views: Sequence[Value]) -> int:
        return self._submit(keys, True, lambda cache, places: cache.submit_put(_pick(keys, places), _pick(views, places)))

    def submit_batch_get(self, keys: Sequence[str], views: Sequence[Value]) -> int:
        return self._submit(keys, False, lambda cache, places: cache.submit_get(_pick(keys, places), _pick(views, places)))

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        return self._submit(keys, False, lambda cache, places: cache.submit_contains(_pick(keys, places)))

    def drain_completions(self) -> list[tuple[int, bool, str, list[bool]]]:
        """LMCache takes a store as a whole, and loads and lookups key by key."""
        finished = []
        with self._lock:
            for cache in self.caches:
                for done in cache.completions():
                    batch, places = self._jobs.pop((cache, done.id))
                    for place, result in zip(places, done.results, strict=True):
                        batch.results[place] = result
                    batch.error = batch.error or done.error or ""
                    batch.unfinished_jobs -= 1
                    if batch.unfinished_jobs == 0:
                        finished.append((batch.id, not batch.is_store or all(batch.results), batch.error, batch.results))
        return finished

    def close(self) -> None:
        for cache in self.caches:
            cache.close()
        self._epoll.close()

    def _submit(self, keys: Sequence[str], is_store: bool, submit: Callable[[Cache, list[int]], int]) -> int:
        # An empty batch needs a job too, to be completed.
        places: dict[Cache, list[int]] = {} if keys else {self._default: []}
        for place, key in enumerate(keys):
            places.setdefault(self.cache_of(key), []).append(place)
        with self._lock:
            batch = _Batch(next(self._ids), is_store, [False] * len(keys), len(places))
            for cache, own in places.items():
                self._jobs[cache, submit(cache, own)] = (batch, own)
        return batch.id


def _pick(items: Sequence[Any], places: list[int]) -> list[Any]:
    return [items[place] for place in places]
