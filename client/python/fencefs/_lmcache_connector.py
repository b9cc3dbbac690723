"""The calls of an LMCache native connector, as jobs of one cache for each tenant. Both plug-ins are built on it."""

import dataclasses
import itertools
import select
import threading
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypeAlias

from fencefs import _namespace
from fencefs._cache import Cache, Directories, Value
from fencefs._uses import Uses

# LMCache's key is model@rank@group@hash, and then @salt if there is one. No field has an "@".
_SALT_FIELD = 4

Operation: TypeAlias = Literal["add", "get", "contains", "delete"]


@dataclasses.dataclass
class Batch:
    """A call of LMCache, which is one job in each tenant that it has keys of."""

    id: int
    operation: Operation
    keys: Sequence[str]
    results: list[bool]
    unfinished_jobs: int
    error: str = ""


class Connector:
    """Keeps the chunks of each salt in `tenants` in that salt's directories, and all others in `path`.

    `options` are those of `fencefs.Cache`.
    """

    def __init__(self, path: Directories, tenants: Mapping[str, Directories] | None = None, tag: str | None = None, **options: Any) -> None:
        given = options.get("namespace")
        is_private = tag is None and given is None
        name, description = _namespace.choose("lmcache", tag, {"launch": uuid.uuid4().hex if is_private else None}, tag, given)
        options |= {"namespace": name, "description": description}
        cause = "LMCache's keys have only the model's name, and no LoRA adapter, so each adapter also needs a cache_salt of its own"
        (_namespace.warn_of_missing_tag if is_private else _namespace.warn_of_unknown)("lmcache", cause)
        self._default = Cache(path, **options)
        self._by_salt = {salt: Cache(directories, **options) for salt, directories in (tenants or {}).items()}
        self.caches = [self._default, *self._by_salt.values()]
        self._uses = {cache: Uses(cache) for cache in self.caches}
        # LMCache polls one descriptor. An epoll instance is readable while any of its descriptors is.
        self._epoll = select.epoll()
        for cache in self.caches:
            self._epoll.register(cache, select.EPOLLIN)
        self._lock = threading.Lock()
        self._ids = itertools.count(1)
        # By cache and job id: the batch, and the places of the job's keys in it.
        self._jobs: dict[tuple[Cache, int], tuple[Batch, list[int]]] = {}

    def cache_of(self, key: str) -> Cache:
        fields = key.split("@", _SALT_FIELD)
        return self._by_salt.get(fields[_SALT_FIELD], self._default) if len(fields) > _SALT_FIELD else self._default

    def name_of(self, key: str) -> str:
        return key

    def all_names_of(self, key: str) -> list[str]:
        """What a deletion of the key must remove."""
        return [key]

    def report_use(self, keys: Sequence[str]) -> None:
        """Counts a use of keys that were served from memory."""
        for cache, names in self.names_by_cache(keys).items():
            self._uses[cache].report(names)

    def names_by_cache(self, keys: Sequence[str]) -> dict[Cache, list[str]]:
        """The names of a prompt's keys, chunk by chunk. Takes the keys chunk by chunk, or group by group."""
        chunks: dict[tuple[str, ...], list[str]] = {}
        for key in keys:
            chunks.setdefault(tuple(key.split("@")[_SALT_FIELD - 1 :]), []).append(key)
        names: dict[Cache, list[str]] = {}
        for chunk in chunks.values():
            names.setdefault(self.cache_of(chunk[0]), []).extend(map(self.name_of, chunk))
        return names

    def event_fd(self) -> int:
        return self._epoll.fileno()

    def submit_batch_set(self, keys: Sequence[str], views: Sequence[Value]) -> int:
        return self._submit("add", keys, views)

    def submit_batch_get(self, keys: Sequence[str], views: Sequence[Value]) -> int:
        return self._submit("get", keys, views)

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        return self._submit("contains", keys)

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        return self._submit("delete", keys)

    def drain_completions(self) -> list[tuple[int, bool, str, list[bool]]]:
        """LMCache takes a put as a whole, and the other calls key by key."""
        finished = []
        with self._lock:
            for cache in self.caches:
                for done in cache.completions():
                    # Touches and retentions are not among the jobs.
                    if (job := self._jobs.pop((cache, done.id), None)) is None:
                        continue
                    batch, places = job
                    # LMCache keeps counting a key unless its deletion succeeds, so one that was gone already must succeed too.
                    results = [not failed for failed in done.results.failed] if batch.operation == "delete" else done.results
                    for place, result in zip(places, results, strict=True):
                        batch.results[place] &= result
                    batch.error = batch.error or done.error or ""
                    batch.unfinished_jobs -= 1
                    if batch.unfinished_jobs == 0:
                        self._finished(batch)
                        is_ok = batch.operation in ("get", "contains") or all(batch.results)
                        finished.append((batch.id, is_ok, batch.error, batch.results))
        return finished

    def close(self) -> None:
        for cache in self.caches:
            cache.close()
        self._epoll.close()

    def _submitting(self, operation: Operation, keys: Sequence[str]) -> None:
        """For subclasses. Called with the lock held."""

    def _finished(self, batch: Batch) -> None:
        """For subclasses. Called with the lock held."""

    def _submit(self, operation: Operation, keys: Sequence[str], views: Sequence[Value] | None = None) -> int:
        # An empty batch needs a job too, to be completed.
        jobs: dict[Cache, list[tuple[int, str]]] = {} if keys else {self._default: []}
        for place, key in enumerate(keys):
            names = self.all_names_of(key) if operation == "delete" else [self.name_of(key)]
            jobs.setdefault(self.cache_of(key), []).extend((place, name) for name in names)
        with self._lock:
            self._submitting(operation, keys)
            batch = Batch(next(self._ids), operation, keys, [True] * len(keys), len(jobs))
            for cache, entries in jobs.items():
                places, names = [place for place, _ in entries], [name for _, name in entries]
                buffers = () if views is None else ([views[place] for place in places],)
                self._jobs[cache, getattr(cache, f"submit_{operation}")(names, *buffers)] = (batch, places)
        return batch.id
