"""A dynamic storage backend for SGLang's HiCache: `module_path` "fencefs.sglang", `class_name` "FencefsStorage".

SGLang refuses every dynamic backend together with decode context parallelism, KV sharding or its unified key scheme.
It refuses a request whose `kv_hints` lack a member, and drops OpenAI's `prompt_cache_retention` before a backend could see it.
"""

import collections
import itertools
import time
from typing import Any

from fencefs import _gain, _releases
from fencefs._cache import Cache, logger
from fencefs._namespace import Namespace
from fencefs._residency import Residency, limit_of
from fencefs._retention import Retentions, hint_in
from fencefs._sglang_events import Events, owner
from fencefs._sglang_names import Names, Shard
from fencefs._sglang_pools import leading, page_span, pages, restorable
from fencefs._sglang_release import (
    HiCacheStorage,
    HiCacheStorageConfig,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
    check_fit,
    elect_writer,
    hosts,
    is_dp_attention_enabled,
    refuse_unsupported,
    server_args,
    start_loras,
    stated_replication,
)
from fencefs._sglang_tree import Tree
from fencefs._sglang_weights import watch
from fencefs._updates import Follower, trusts_peers
from fencefs._uses import Uses

# The extra config also has SGLang's own settings.
_CACHE_OPTIONS = ("depth", "bytes_in_flight", "direct", "timeout", "checksum")
# How long one request is taken to go on putting the chunks of its prompt and then its answer.
_REQUEST_SECONDS = 30.0
_MAX_REQUESTS = 4096
_MAX_REPEATED_PAGES = 1 << 17


def _is_under_way(error: OSError) -> bool:
    """Whether a clear only ran out of time, after every drive had accepted the removal. The message has one part for each drive."""
    return isinstance(error, TimeoutError) and str(error).count("cannot clear") == str(error).count("the removal is not complete yet") > 0


class FencefsStorage(HiCacheStorage):
    """Moves pages between HiCache's host pools and a fencefs tenant. One instance serves one rank."""

    rank_keyed_mha_drafts = True

    def __init__(self, storage_config: HiCacheStorageConfig, _: Any = None) -> None:
        config = self._config = storage_config
        if "path" not in (config.extra_config or {}):
            raise ValueError('the extra config of the fencefs backend needs "path": a tenant\'s directory, or a list of them')
        has_dp_attention = config.attn_cp_size > 1 and is_dp_attention_enabled()
        shard = self._shard = Shard.of(config, has_dp_attention, stated_replication(config), hosts())
        self._trusts_peers = trusts_peers(config.extra_config.get("peers_have_same_weights", False))
        self._clears_logically = config.extra_config.get("logical_clear", False)
        if not isinstance(self._clears_logically, bool):
            raise TypeError(f"logical_clear must be true or false, not {self._clears_logically!r}")
        self._retentions = Retentions("sglang", config.extra_config.get("max_retain_seconds"),
                                      config.extra_config.get("default_retain_seconds"))
        self._owner = owner(config.extra_config)
        self._max_announced = limit_of(config.extra_config.get("max_announced_blocks"))
        self.publishes_kv_events = bool(config.extra_config.get("enable_kv_events"))
        # SGLang elects one writer of replicated pages, but every CP rank has pages of its own, and every host drives of its own.
        self.requires_rank_local_backup = not shard.is_replica and not config.is_storage_writer
        refuse_unsupported(config, self.publishes_kv_events, shard.is_replicated)
        if self.requires_rank_local_backup:
            elect_writer(config)
        # SGLang announces a page once every writer has it. It ignores a number that is out of range, as that of a replica is.
        self.kv_event_shard, self.kv_event_shard_count = shard.writer, shard.writers
        self.registered_pools: dict[str, Any] = {}
        self._events: Events | None = None
        self._tree: Tree | None = None
        # The pages that SGLang was asked to put again. The disk has most of them.
        self._repeated: dict[str, None] = {}
        self._cache: Cache | None = None
        self._follower: Follower | None = None
        # By the last key of a recent put: when the prefix of its request was reported.
        self._put_ends: dict[str, float] = {}
        # By the page at which the puts of a request with a hint will begin: the monotonic time at which its retention ends.
        self._hinted: dict[str, float] = {}
        self._has_warned_of_prefix_keys = False
        # Loads and puts since SGLang last asked: (is_load, pages, GB/s).
        self._transfers: collections.deque[tuple[bool, int, float]] = collections.deque(maxlen=4096)

    @property
    def cache(self) -> Cache:
        if self._cache is None:
            raise RuntimeError("the fencefs backend has no host pool yet: call register_mem_pool_host first")
        return self._cache

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Opens the cache, whose namespace depends on the pool's layout."""
        self.close()
        self.mem_pool_host = self.registered_pools[PoolName.KV] = mem_pool_host
        server = server_args()
        weights, updates = watch(server, self._trusts_peers)
        _gain.check_sglang(getattr(mem_pool_host, "page_size", None))
        self._names = Names(self._config, self._shard, mem_pool_host, server, start_loras(server), weights)
        for name, pool in self.registered_pools.items():
            self._names.add_pool(name, pool)
        self._events = None
        self._follower = Follower(self._names.naming, updates, self._open)
        self._watch_tree()

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        self.registered_pools[host_pool_name] = host_pool
        if self._cache is not None:
            self._names.add_pool(host_pool_name, host_pool)

    def consumes_kv_hints(self) -> bool:
        return self._retentions.takes_hints

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        prefix = getattr(extra_info, "prefix_keys", None) or []
        self._report_prefix(prefix)
        found = leading(self._contains(keys))
        hint = hint_in(None, (getattr(extra_info, "extra_info", None) or {}).get("kv_hints"))
        if (seconds := self._retentions.seconds_of(hint)) and keys and self._is_usable():
            self._retain_at_lookup(prefix, keys, found, seconds)
        if self._events is not None:
            self._events.residency.doubt(keys[found : found + 1])
        # The request's puts will follow the last page that it has.
        for key in (keys[:found] or prefix)[-1:]:
            self._continue_at(key, time.monotonic())
        return found

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._move(PoolName.KV, keys, host_indices, extra_info, is_load=True)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._move(PoolName.KV, keys, host_indices, extra_info, is_load=False)

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: list[PoolTransfer] | None = None, extra_info: Any = None
    ) -> PoolTransferResult:
        kv_pages = self.batch_exists(keys, extra_info)
        hits = {PoolName.KV: kv_pages} if kv_pages else {}
        usable = set(range(1, kv_pages + 1))
        for transfer in pool_transfers or ():
            lengths = restorable(transfer, self._contains(self._names.of(transfer.name, keys[:kv_pages])))
            if lengths:
                hits[transfer.name] = lengths[-1]
            # A pool of block groups reports its own verdict and does not limit the KV hit.
            if transfer.hit_policy != PoolHitPolicy.BLOCK_GROUPS:
                usable.intersection_update(lengths)
        return PoolTransferResult(max(usable, default=0), hits, sorted(usable))

    def batch_get_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        return self._move_all(transfers, extra_info, is_load=True)

    def batch_set_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        return self._move_all(transfers, extra_info, is_load=False)

    def exists(self, key: str) -> bool:
        return self._contains([key])[0]

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        return self.batch_get([key], [target_location])[0]

    def set(self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        return self.batch_set([key], [value])

    def batch_get(self, keys: list[str], target_locations: Any = None, target_sizes: Any = None) -> list[Any]:
        loaded = self._transfer(keys, list(target_locations), is_load=True)
        return [target if is_loaded else None for target, is_loaded in zip(target_locations, loaded, strict=True)]

    def batch_set(self, keys: list[str], values: Any = None, target_locations: Any = None, target_sizes: Any = None) -> bool:
        return all(self._transfer(keys, [value.contiguous() for value in values], is_load=False))

    def clear(self) -> bool:
        """Removes everything of the tenant. SGLang tells its caller success whatever happens, so a failure is logged."""
        try:
            # This runs on the scheduler's thread, which must not wait for the other hosts of a fleet.
            self.cache.clear(self._config.extra_config.get("timeout", 10.0), wait="host", logical=self._clears_logically)
        except OSError as error:
            if _is_under_way(error):
                logger.warning("the storage backend's old pages can no longer be found, and are still being deleted: %s", error)
                return True
            logger.error("the storage backend was NOT cleared: %s", error)
            return False
        return True

    def get_stats(self) -> Any:
        # Imported here because the module needs much of SGLang, and only a server with metrics asks.
        from sglang.srt.observability.metrics_collector import StorageMetrics

        metrics = StorageMetrics()
        while self._transfers:
            is_load, count, bandwidth = self._transfers.popleft()
            (metrics.prefetch_pgs if is_load else metrics.backup_pgs).append(count)
            (metrics.prefetch_bandwidth if is_load else metrics.backup_bandwidth).append(bandwidth)
        return metrics

    def pending_kv_events(self) -> int:
        return 0 if self._events is None else self._events.pending()

    def take_kv_events(self) -> list[Any]:
        return [] if self._events is None else self._events.take()

    def close(self) -> None:
        self._retentions.flush()
        if self._tree is not None:
            self._tree.close()
        if self._events is not None:
            self._events.residency.close()
        if self._follower is not None:
            self._follower.close()

    def _open(self, namespace: Namespace) -> Cache:
        extra = self._config.extra_config
        # Through the page cache, the drive delivers a page once for all the ranks that load it.
        options = {"direct": self._shard.readers == 1} | {name: extra[name] for name in _CACHE_OPTIONS if name in extra}
        announces = self.publishes_kv_events and not self._shard.is_replica
        cache = Cache(extra["path"], namespace=namespace.name, description=namespace.description, events=announces, **options)
        self._cache, self._uses = cache, Uses(cache)
        if self._events is not None:
            self._events.residency.move_to(cache)
        elif announces:
            self._events = Events(Residency(cache, lambda event: event.block_hashes[0], self._max_announced), self._owner)
        return cache

    def _watch_tree(self) -> None:
        if self._events is None and not self._retentions.is_on:
            return
        self._tree = Tree.of_caller()
        if self._tree is None:
            logger.warning("SGLang's radix tree was not found, so only requests that look pages up are retained, and no page is "
                           "announced again after a reset")
            return
        self._tree.after_request(self._end_request)
        if self._events is not None:
            self._tree.after_reset(self._events.residency.note_reset)

    def _end_request(self, request: Any) -> None:
        assert self._tree is not None
        seconds = self._retentions.seconds_of(hint_in(None, request.kv_hints))
        keys = self._tree.pages_of(request) if seconds or self._events is not None else []
        if self._events is not None:
            self._events.residency.use(keys)
        if not seconds:
            return
        if self._is_usable():
            self._retentions.ask(self.cache, self._names.of_pages(keys), seconds)
            self.cache.completions()
        if len(self._repeated) >= _MAX_REPEATED_PAGES:
            self._repeated.clear()
        # All ranks must start the same puts, so this cannot depend on what one rank's drives have.
        self._tree.put_again(request, lambda pages: self._repeated.update(dict.fromkeys(pages)))

    def _retain_at_lookup(self, prefix: list[str], keys: list[str], found: int, seconds: float) -> None:
        """A put has no hint, but the request's lookup names the pages that it will put."""
        names = self._names.of_pages([*prefix, *keys])
        if self._tree is not None:
            self._retentions.begin(self.cache, names, seconds)
            return
        self._retentions.ask(self.cache, names, seconds)
        if len(self._hinted) >= _MAX_REQUESTS:
            self._hinted.clear()
        page = keys[min(found, len(keys) - 1)]
        self._hinted[page] = max(self._hinted.get(page, 0), time.monotonic() + seconds)

    def _is_usable(self) -> bool:
        """Moves to the namespace of new weights. False while that cannot be opened."""
        return self._follower is None or self._follower.catch_up()

    def _contains(self, names: list[str]) -> list[bool]:
        return self.cache.contains(names) if self._is_usable() else [False] * len(names)

    def _report_prefix(self, prefix: list[str]) -> None:
        if self._is_usable():
            self._uses.report(self._retentions.to_touch(self._names.of_pages(prefix)))
        # Only the touches and the retentions are submitted jobs.
        self.cache.completions()

    def _report_prefix_of_put(self, prefix: list[str] | None, last_key: str) -> None:
        """SGLang looks up no short continuation, so a put may be the only sign that its prefix was used.

        It may also continue the lookup or put before it, for the same request. SGLang does not say, so time decides.
        """
        if prefix is None:
            if not self._has_warned_of_prefix_keys:
                self._has_warned_of_prefix_keys = True
                logger.warning('without "hicache_storage_pass_prefix_keys": true, prefixes that SGLang has in memory are evicted as unused')
            return
        now = time.monotonic()
        reported = self._put_ends.pop(prefix[-1], None) if prefix else now
        if reported is None or now - reported > _REQUEST_SECONDS:
            self._report_prefix(prefix)
            reported = now
        self._continue_at(last_key, reported)

    def _retain_prefix_of_put(self, prefix: list[str], keys: list[str]) -> None:
        """A lookup's prefix lacks the pages of the last node that SGLang has matched in memory. Only a put's prefix has them."""
        if self._hinted:
            seconds = max(self._hinted.pop(page, 0) for page in [*prefix[-1:], *keys]) - time.monotonic()
            if seconds > 0 and self._is_usable():
                self._retentions.ask(self.cache, self._names.of_pages(prefix), seconds)

    def _continue_at(self, key: str, reported: float) -> None:
        if len(self._put_ends) >= _MAX_REQUESTS:
            # The running requests then report their prefixes once more.
            self._put_ends.clear()
        self._put_ends[key] = reported

    def _move_all(self, transfers: list[PoolTransfer], extra_info: Any, is_load: bool) -> dict[str, list[bool]]:
        results: dict[str, list[bool]] = {}
        for transfer in transfers:
            moved = self._move(transfer.name, transfer.keys or [], transfer.host_indices, extra_info, is_load)
            results.setdefault(transfer.name, []).extend(moved)
        return results

    def _move(self, pool_name: str, keys: list[str], indices: Any, extra_info: Any, is_load: bool) -> list[bool]:
        if not keys:
            return []
        pool, names = self.registered_pools[pool_name], self._names.of(pool_name, keys)
        if indices is None or len(indices) != len(keys) * page_span(pool):
            logger.error("the host indices of pool %s do not match its %d keys", pool_name, len(keys))
            return [False] * len(keys)
        if not is_load and pool_name == PoolName.KV:
            self._report_prefix_of_put(getattr(extra_info, "prefix_keys", None), keys[-1])
            self._retain_prefix_of_put(getattr(extra_info, "prefix_keys", None) or [], keys)
        # A lookup costs the daemon a fiftieth of a put that finds its key.
        if not is_load and keys[-1] in self._repeated and all(self._contains(names)):
            moved = [True] * len(keys)
            self._uses.report(self._retentions.to_touch(names))
        elif (values := pages(pool, indices, len(keys))) is not None:
            moved = self._transfer(names, values, is_load)
        else:
            moved = self._copy(pool, names, [int(index) for index in indices[:: page_span(pool)]], is_load)
        if self._events is not None and pool_name == PoolName.KV:
            residency = self._events.residency
            events = (getattr(extra_info, "extra_info", None) or {}).get("kv_event_metadata") or {}
            residency.add((key, events[key]) for key, is_moved in zip(keys, moved, strict=True) if is_moved and key in events)
            residency.doubt(key for key, is_moved in zip(keys, moved, strict=True) if not is_moved)
        return moved

    def _copy(self, pool: Any, names: list[str], starts: list[int], is_load: bool) -> list[bool]:
        """Moves pages through flat tensors, for a pool whose layout gives no addresses."""
        if not is_load:
            return self._transfer(names, [pool.get_data_page(start, flat=True).contiguous() for start in starts], is_load)
        tensors = self.batch_get(names, [pool.get_dummy_flat_data_page() for _ in starts])
        for start, tensor in zip(starts, tensors, strict=True):
            if tensor is not None:
                pool.set_from_flat_data_page(start, tensor)
        return [tensor is not None for tensor in tensors]

    def _transfer(self, names: list[str], values: list[Any], is_load: bool) -> list[bool]:
        if not self._is_usable():
            return [False] * len(names)
        start = time.monotonic()
        moved = (self.cache.get if is_load else self.cache.add)(names, values)
        if not is_load:
            self._retentions.stored(self.cache, itertools.compress(names, moved))
        # A page that was there already moves no bytes, and does not count.
        if moved.bytes:
            page_bytes = sum(piece.nbytes for piece in values[0]) if isinstance(values[0], list) else values[0].nbytes
            self._transfers.append((is_load, moved.bytes // page_bytes, moved.bytes / 1e9 / (time.monotonic() - start)))
        return moved


_releases.try_untested("sglang", lambda: check_fit(FencefsStorage))
