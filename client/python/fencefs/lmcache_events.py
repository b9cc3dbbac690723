"""The LMCache plug-in as a whole L2 adapter. Only that is told data types and uses, and can report evictions and its health.

Select it with `type` "plugin", `module_path` "fencefs.lmcache" (or this module) and `class_name` "FencefsAdapter".
"""

import threading
from collections.abc import Iterable
from typing import Any

from fencefs import _releases
from fencefs._lmcache_layouts import LayoutConnector
from fencefs._residency import Residency, limit_of
from fencefs._retention import Retentions, hint_in

# LMCache has no public way to tell an adapter of a key that its backend lost, so the adapter uses these private members.
_PRIVATE_METHODS = ("_notify_keys_stored", "_notify_keys_deleted")
_PRIVATE_ATTRIBUTES = ("_key_sizes", "_lock", "_shared")


def _require_members(owner: object, names: Iterable[str]) -> None:
    if missing := [name for name in names if not hasattr(owner, name)]:
        raise ImportError(f"LMCache's NativeConnectorL2Adapter has no {', '.join(missing)}")


with _releases.needs("lmcache", "0.5.7"):
    from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags, ObjectKey
    from lmcache.v1.distributed.key_codec import encode_storage_key
    from lmcache.v1.distributed.l2_adapters.native_connector_l2_adapter import NativeConnectorL2Adapter

    _require_members(NativeConnectorL2Adapter, _PRIVATE_METHODS)

_POLL_SECONDS = 0.05
_MAX_MOVED_KEYS = 1 << 16


class FencefsAdapter(NativeConnectorL2Adapter):
    """Tells LMCache's listeners, event bus and usage counters of the keys that fencefs evicts or removes."""

    def __init__(self, params: dict[str, Any], **_: Any) -> None:
        params = dict(params)
        self._retentions = Retentions("lmcache", params.pop("max_retain_seconds", None), params.pop("default_retain_seconds", None))
        limit = limit_of(params.pop("max_announced_blocks", None))
        self._connector = LayoutConnector(**params, events=True)
        # LMCache takes a key beyond the limit for deleted, but still finds it, like the keys of an earlier server.
        self._residencies = {cache: Residency[ObjectKey](cache, limit=limit) for cache in self._connector.caches}
        # Held from setting a layout until the names are made.
        self._naming = threading.Lock()
        # The keys that running requests have put or loaded.
        self._moved: set[ObjectKey] = set()
        # Keeps the notifications of puts and losses in order.
        self._notifying = threading.Lock()
        self._last_losses: dict[ObjectKey, int] = {}
        super().__init__(self._connector, MemoryTags(MemorySegment.STORAGE, MemoryResidency.LOCAL), type_name="FencefsConnector")
        try:
            with _releases.needs("lmcache", "0.5.7"):
                _require_members(self, _PRIVATE_ATTRIBUTES)
        except ImportError:
            self._close_connector()
            raise
        self._closing = threading.Event()
        self._reporter = threading.Thread(target=self._report_losses, name="fencefs-losses", daemon=True)
        self._reporter.start()

    def submit_lookup_and_lock_task(self, keys: list[ObjectKey], group_layout_descs: dict[int, Any]) -> int:
        with self._naming:
            for place in _one_of_each_group(keys):
                if (layout := group_layout_descs.get(keys[place].object_group_id)) is not None:
                    self._connector.set_layout(encode_storage_key(keys[place]), layout.shapes, layout.dtypes)
            return super().submit_lookup_and_lock_task(keys, group_layout_descs)

    def submit_store_task(self, keys: list[ObjectKey], objects: list[Any]) -> int:
        with self._naming:
            self._prepare_move(keys, objects)
            return super().submit_store_task(keys, objects)

    def submit_load_task(self, keys: list[ObjectKey], objects: list[Any]) -> int:
        with self._naming:
            self._prepare_move(keys, objects)
            return super().submit_load_task(keys, objects)

    def submit_touch(self, keys: list[ObjectKey]) -> None:
        """Touches the keys, except those that their request has just put or loaded: LMCache names these too.

        Only the call at a request's end has all its keys in order, so the request's retention is taken from here.
        """
        hint = hint_in(getattr(keys[0], "extra_attributes", None), prefix="lmcache.") if keys else None
        with self._naming:
            self._connector.report_use([encode_storage_key(key) for key in keys if key not in self._moved])
            self._moved.difference_update(keys)
            seconds = self._retentions.seconds_of(hint)
            for cache, names in self._connector.names_by_cache(list(map(encode_storage_key, keys))).items():
                self._residencies[cache].use(names)
                if seconds:
                    self._retentions.ask(cache, names, seconds)
        super().submit_touch(keys)

    def delete(self, keys: list[ObjectKey]) -> None:
        self._connector.find_layouts()
        super().delete(keys)

    def get_memory_tags(self) -> Any:
        return MemoryTags(MemorySegment.STORAGE, MemoryResidency.REMOTE if self._shared else MemoryResidency.LOCAL)

    def report_status(self) -> dict[str, Any]:
        status, stats = super().report_status(), [cache.stats() for cache in self._connector.caches]
        return status | {"is_healthy": status["is_healthy"] and all(each["healthy"] for each in stats), "fencefs": stats}

    def close(self) -> None:
        self._closing.set()
        self._reporter.join()
        self._close_connector()

    def _close_connector(self) -> None:
        for residency in self._residencies.values():
            residency.close()
        super().close()

    def _prepare_move(self, keys: list[ObjectKey], objects: list[Any]) -> None:
        for place in _one_of_each_group(keys):
            shapes, dtypes = _layout_of(objects[place])
            # A serializer hands over flat bytes. The layout of the lookup then stays.
            if any(len(shape) > 1 for shape in shapes):
                self._connector.set_layout(encode_storage_key(keys[place]), shapes, dtypes)
        if len(self._moved) > _MAX_MOVED_KEYS:
            # Most of these belong to requests that ended before their put began.
            self._moved.clear()
        self._moved.update(keys)

    def _notify_keys_stored(self, keys: list[ObjectKey], sizes: list[int]) -> None:
        with self._notifying:
            with self._lock:
                # LMCache charges nothing for a key that it counts already, but its loss may have been reported since.
                for place, key in enumerate(keys):
                    if key not in self._key_sizes and key in self._last_losses:
                        sizes[place] = self._key_sizes[key] = self._last_losses[key]
            super()._notify_keys_stored(keys, sizes)
            # The last key that is added is withdrawn last, and that should be the prompt's start.
            for key in reversed(keys):
                name = self._connector.name_of(encode_storage_key(key))
                self._residencies[self._connector.cache_of(name)].add([(name, key)])
        if self._retentions.is_on:
            for cache, names in self._connector.names_by_cache(list(map(encode_storage_key, keys))).items():
                self._retentions.stored(cache, names)

    def _report_losses(self) -> None:
        while not self._closing.wait(_POLL_SECONDS):
            with self._notifying:
                # The last change of a key decides: LMCache has already heard if it was stored again.
                is_stored = {key: stored for residency in self._residencies.values() for stored, key in residency.take()}
                with self._lock:
                    sizes = {key: self._key_sizes.pop(key) for key, stored in is_stored.items() if not stored and key in self._key_sizes}
                if sizes:
                    self._last_losses = sizes
                    self._notify_keys_deleted(list(sizes), list(sizes.values()))


def _layout_of(memory: Any) -> tuple[list[Any], list[Any]]:
    """The shapes and data types of an LMCache memory object."""
    if not hasattr(memory, "get_shapes"):
        return [], []
    try:
        return memory.get_shapes(), memory.get_dtypes()
    except AssertionError:
        # An object that was made with a single shape, as those of `lmcache bench l2` are, has no list of them.
        return [memory.get_shape()], [memory.get_dtype()]


def _one_of_each_group(keys: list[ObjectKey]) -> Iterable[int]:
    """The place of one key of each model, rank and group."""
    return {(key.model_name, key.kv_rank, key.object_group_id): place for place, key in enumerate(keys)}.values()


def _check_fit() -> None:
    _releases.require_overrides(FencefsAdapter, NativeConnectorL2Adapter)
    _releases.require(NativeConnectorL2Adapter, *(name for name in vars(FencefsAdapter) if not name.startswith("_")))
    _releases.require_call(NativeConnectorL2Adapter, "native_client", "memory_tags", type_name=None)
    _releases.require_call(NativeConnectorL2Adapter._notify_keys_stored, "self", "keys", "sizes")
    _releases.require_call(NativeConnectorL2Adapter._notify_keys_deleted, "self", "keys", "sizes")
    _releases.require(ObjectKey, "model_name", "kv_rank", "object_group_id")


_releases.try_untested("lmcache", _check_fit)
