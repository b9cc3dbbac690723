"""The LMCache plug-in as a whole L2 adapter, which can also report evictions. A native plug-in has no call for that.

Select it with `type` "plugin", `module_path` "fencefs.lmcache_events" and `class_name` "FencefsAdapter".
"""

import threading
from typing import Any

from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.key_codec import encode_storage_key
from lmcache.v1.distributed.l2_adapters.native_connector_l2_adapter import NativeConnectorL2Adapter

from fencefs._residency import Residency
from fencefs.lmcache import FencefsConnector

_POLL_SECONDS = 0.05


class FencefsAdapter(NativeConnectorL2Adapter):
    """Tells LMCache's listeners, event bus and usage counters of the keys that fencefs evicts or removes."""

    def __init__(self, params: dict[str, Any], **_: Any) -> None:
        self._connector = FencefsConnector(**params, events=True)
        self._residencies = {cache: Residency[ObjectKey](cache) for cache in self._connector.caches}
        # The tags that LMCache gives a native plug-in.
        super().__init__(self._connector, MemoryTags(MemorySegment.STORAGE, MemoryResidency.REMOTE))
        self._closing = threading.Event()
        self._reporter = threading.Thread(target=self._report_losses, name="fencefs-losses", daemon=True)
        self._reporter.start()

    def close(self) -> None:
        self._closing.set()
        self._reporter.join()
        for residency in self._residencies.values():
            residency.close()
        super().close()

    def _notify_keys_stored(self, keys: list[ObjectKey], sizes: list[int]) -> None:
        super()._notify_keys_stored(keys, sizes)
        for key in keys:
            name = encode_storage_key(key)
            self._residencies[self._connector.cache_of(name)].add([(name, key)])

    def _report_losses(self) -> None:
        while not self._closing.wait(_POLL_SECONDS):
            # The last change of a key decides: LMCache has already heard if it was stored again.
            is_stored = {key: stored for residency in self._residencies.values() for stored, key in residency.take()}
            with self._lock:
                sizes = {key: self._key_sizes.pop(key) for key, stored in is_stored.items() if not stored and key in self._key_sizes}
            if sizes:
                self._notify_keys_deleted(list(sizes), list(sizes.values()))
