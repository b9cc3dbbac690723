"""A dynamic storage backend for SGLang's HiCache: `module_path` "fencefs.sglang", `class_name` "FencefsStorage"."""

import ctypes
import functools
import hashlib
from collections.abc import Sequence
from typing import Any

from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
    l3_page_span,
)

from fencefs._cache import Cache, Value, logger
from fencefs._residency import Residency

# The extra config also has SGLang's own settings.
_CACHE_OPTIONS = ("depth", "bytes_in_flight", "direct", "timeout")


@functools.cache
def _array_type(length: int) -> Any:
    """Cached, because ctypes makes a new class each time."""
    return ctypes.c_ubyte * length


def _memory(address: int, length: int) -> memoryview:
    return memoryview(_array_type(length).from_address(address))


def _tensor_memory(tensor: Any) -> memoryview:
    """The tensor's bytes, whatever its data type. The caller keeps the tensor alive."""
    if tensor.device.type != "cpu" or not tensor.is_contiguous():
        raise ValueError("fencefs needs a contiguous tensor in host memory")
    return _memory(tensor.data_ptr(), tensor.numel() * tensor.element_size())


def _pages(pool: Any, indices: Any, count: int) -> list[Value] | None:
    """The pieces of each page in the pool's own memory, or None if its layout does not give them."""
    try:
        meta = pool.get_page_buffer_meta(indices)
    except (ValueError, NotImplementedError):
        return None
    if meta is None:
        # A logical pool has no data. Its pages are stored as empty values.
        return [[] for _ in range(count)]
    pieces = [_memory(int(address), int(length)) for address, length in zip(_flat(meta[0]), _flat(meta[1]), strict=True)]
    each = len(pieces) // count
    return [pieces[page * each : (page + 1) * each] for page in range(count)]


def _flat(numbers: Sequence[Any]) -> list[int]:
    """Some pools group the addresses and lengths of a page."""
    return [number for group in numbers for number in (group if isinstance(group, list | tuple) else [group])]


def _leading(found: Sequence[bool]) -> int:
    return found.index(False) if False in found else len(found)


def _restorable(transfer: PoolTransfer, found: list[bool]) -> list[int]:
    """The prefix lengths, in pages, for which a side pool has what its hit policy demands."""
    if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
        window, run, lengths = max(1, len(transfer.keys or ())), 0, []
        for length, is_there in enumerate(found, 1):
            run = run + 1 if is_there else 0
            if run >= min(window, length):
                lengths.append(length)
        return lengths
    # A block group has one key, that of its last page.
    step = max(1, transfer.block_pages) if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS else 1
    return [step * count for count in range(1, _leading(found[step - 1 :: step]) + 1)]


def _namespace(config: HiCacheStorageConfig, pool: Any) -> str:
    """A directory name that is equal exactly for the ranks and deployments whose pages are interchangeable."""
    identity = (
        config.model_name,
        None if config.is_rank_replicated else (config.tp_rank, config.tp_size),
        (config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size),
        (config.dcp_rank, config.dcp_size, config.logical_page_size) if config.dcp_size > 1 else None,
        [str(getattr(pool, name, None)) for name in ("layout", "page_size", "dtype")],
        # The copying calls order a page's bytes differently.
        bool(config.extra_config.get("interface_v1")),
        config.extra_config.get("extra_backend_tag"),
    )
    return f"sglang_{hashlib.sha256(repr(identity).encode()).hexdigest()[:16]}"


class FencefsStorage(HiCacheStorage):
    """Moves pages between HiCache's host pools and a fencefs tenant. One instance serves one rank."""

    rank_keyed_mha_drafts = True

    def __init__(self, storage_config: HiCacheStorageConfig, _: Any = None) -> None:
        config = self._config = storage_config
        if "path" not in (config.extra_config or {}):
            raise ValueError('the extra config of the fencefs backend needs "path": a tenant\'s directory, or a list of them')
        self.publishes_kv_events = bool(config.extra_config.get("enable_kv_events"))
        if self.publishes_kv_events and config.kv_sharded_store:
            raise ValueError("the fencefs backend cannot publish KV events for a page-sharded store")
        tp_shards = 1 if config.is_rank_replicated else config.tp_size
        self.kv_event_shard_count = tp_shards * config.attn_cp_size
        # SGLang ignores a shard that is out of range, as that of a replica must be.
        is_replica = config.tp_rank >= tp_shards
        self.kv_event_shard = self.kv_event_shard_count if is_replica else config.attn_cp_rank * tp_shards + config.tp_rank
        self.registered_pools: dict[str, Any] = {}
        self._suffixes: dict[str, str] = {PoolName.KV: ""}
        self._residency: Residency[Any] | None = None
        self._cache: Cache | None = None

    @property
    def cache(self) -> Cache:
        if self._cache is None:
            raise RuntimeError("the fencefs backend has no host pool yet: call register_mem_pool_host first")
        return self._cache

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Opens the cache, whose namespace depends on the pool's layout."""
        self.close()
        self.mem_pool_host = self.registered_pools[PoolName.KV] = mem_pool_host
        extra = self._config.extra_config
        options = {name: extra[name] for name in _CACHE_OPTIONS if name in extra}
        announces = self.publishes_kv_events and self.kv_event_shard < self.kv_event_shard_count
        self._cache = Cache(extra["path"], namespace=_namespace(self._config, mem_pool_host), events=announces, **options)
        self._residency = Residency(self._cache) if announces else None

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        self.registered_pools[host_pool_name] = host_pool
        if host_pool_name == PoolName.KV:
            return
        # These pools differ from rank to rank even where the KV pool is replicated.
        is_mha = any(base.__name__ == "MHATokenToKVPoolHost" for base in type(host_pool).__mro__)
        is_sharded = host_pool_name == PoolName.MAMBA or is_mha and host_pool_name in (PoolName.DRAFT, PoolName.DRAFT_SWA)
        rank = f".{self._config.tp_rank}_{self._config.tp_size}" if is_sharded else ""
        self._suffixes[host_pool_name] = f".{host_pool_name}{rank}"

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        return _leading(self.cache.contains(keys))

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._move(PoolName.KV, keys, host_indices, extra_info, is_load=True)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._move(PoolName.KV, keys, host_indices, extra_info, is_load=False)

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: list[PoolTransfer] | None = None, extra_info: Any = None
    ) -> PoolTransferResult:
        kv_pages = self.batch_exists(keys)
        hits = {PoolName.KV: kv_pages} if kv_pages else {}
        restorable = set(range(1, kv_pages + 1))
        for transfer in pool_transfers or ():
            lengths = _restorable(transfer, self.cache.contains(self._names(transfer.name, keys[:kv_pages])))
            if lengths:
                hits[transfer.name] = lengths[-1]
            # A pool of block groups reports its own verdict and does not limit the KV hit.
            if transfer.hit_policy != PoolHitPolicy.BLOCK_GROUPS:
                restorable.intersection_update(lengths)
        return PoolTransferResult(max(restorable, default=0), hits, sorted(restorable))

    def batch_get_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        return self._move_all(transfers, extra_info, is_load=True)

    def batch_set_v2(self, transfers: list[PoolTransfer], extra_info: Any = None) -> dict[str, list[bool]]:
        return self._move_all(transfers, extra_info, is_load=False)

    def exists(self, key: str) -> bool:
        return self.cache.contains([key])[0]

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        return self.batch_get([key], [target_location])[0]

    def set(self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        return self.batch_set([key], [value])

    def batch_get(self, keys: list[str], target_locations: Any = None, target_sizes: Any = None) -> list[Any]:
        loaded = self.cache.get(keys, map(_tensor_memory, target_locations))
        return [target if is_loaded else None for target, is_loaded in zip(target_locations, loaded, strict=True)]

    def batch_set(self, keys: list[str], values: Any = None, target_locations: Any = None, target_sizes: Any = None) -> bool:
        tensors = [value.contiguous() for value in values]
        return all(self.cache.put(keys, map(_tensor_memory, tensors)))

    def clear(self) -> bool:
        """Removes everything of the tenant. SGLang tells its caller success whatever happens, so a failure is logged."""
        try:
            self.cache.clear()
        except OSError as error:
            logger.error("the storage backend was NOT cleared: %s", error)
            return False
        return True

    def pending_kv_events(self) -> int:
        return 0 if self._residency is None else self._residency.pending()

    def take_kv_events(self) -> list[Any]:
        if self._residency is None:
            return []
        # Imported here because the module needs zmq and more, which a backend without events does not.
        import msgspec
        from sglang.srt.disaggregation.kv_events import BlockRemoved

        labels = {"medium": "DISK", "ownership": self._config.extra_config.get("backend_name", "fencefs")}
        return [
            msgspec.structs.replace(event, **labels) if is_stored else BlockRemoved(list(event.block_hashes), **labels)
            for is_stored, event in self._residency.take()
        ]

    def close(self) -> None:
        if self._residency is not None:
            self._residency.close()
        if self._cache is not None:
            self._cache.close()

    def _names(self, pool_name: str, keys: list[str]) -> list[str]:
        suffix = self._suffixes.get(pool_name, f".{pool_name}")
        return [key + suffix for key in keys]

    def _move_all(self, transfers: list[PoolTransfer], extra_info: Any, is_load: bool) -> dict[str, list[bool]]:
        results: dict[str, list[bool]] = {}
        for transfer in transfers:
            moved = self._move(transfer.name, transfer.keys or [], transfer.host_indices, extra_info, is_load)
            results.setdefault(transfer.name, []).extend(moved)
        return results

    def _move(self, pool_name: str, keys: list[str], indices: Any, extra_info: Any, is_load: bool) -> list[bool]:
        if not keys:
            return []
        pool, names = self.registered_pools[pool_name], self._names(pool_name, keys)
        if indices is None or len(indices) != len(keys) * l3_page_span(pool):
            logger.error("the host indices of pool %s do not match its %d keys", pool_name, len(keys))
            return [False] * len(keys)
        pages = _pages(pool, indices, len(keys))
        if pages is None:
            moved = self._copy(pool, names, [int(index) for index in indices[:: l3_page_span(pool)]], is_load)
        else:
            moved = self.cache.get(names, pages) if is_load else self.cache.put(names, pages)
        if self._residency is not None and pool_name == PoolName.KV:
            events = (getattr(extra_info, "extra_info", None) or {}).get("kv_event_metadata") or {}
            self._residency.add((key, events[key]) for key, is_moved in zip(keys, moved, strict=True) if is_moved and key in events)
        return moved

    def _copy(self, pool: Any, names: list[str], starts: list[int], is_load: bool) -> list[bool]:
        """Moves pages through flat tensors, for a pool whose layout gives no addresses."""
        if not is_load:
            tensors = [pool.get_data_page(start, flat=True).contiguous() for start in starts]
            return self.cache.put(names, map(_tensor_memory, tensors))
        tensors = self.batch_get(names, [pool.get_dummy_flat_data_page() for _ in starts])
        for start, tensor in zip(starts, tensors, strict=True):
            if tensor is not None:
                pool.set_from_flat_data_page(start, tensor)
        return [tensor is not None for tensor in tensors]
