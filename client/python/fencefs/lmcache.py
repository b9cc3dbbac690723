"""The plug-ins for LMCache's server, with `module_path` "fencefs.lmcache".

`class_name` "FencefsAdapter" is the L2 adapter (`type` "plugin"). "FencefsConnector" is the smaller native plug-in
(`type` "native_plugin"), which also works with releases that are too old for the adapter.

The native plug-in gets no hints, sends no events, reports no health, and does not learn which prefixes the GPU serves.
Each entry of `tenants` has its own threads and limits, and any other salt uses `path`. `DELETE /cache/objects` and LMCache's own quotas
delete the values' files.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fencefs import _releases
from fencefs._cache import Directories, logger
from fencefs._lmcache_connector import Batch, Connector, Operation

if TYPE_CHECKING:
    from fencefs.lmcache_events import FencefsAdapter as FencefsAdapter


def __getattr__(name: str) -> Any:
    """Imports the adapter at its first use, because it needs LMCache and the native plug-in does not."""
    if name != "FencefsAdapter":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from fencefs.lmcache_events import FencefsAdapter

    return FencefsAdapter


class FencefsConnector(Connector):
    """LMCache tells a native plug-in neither data types nor uses. A key that a lookup finds and no load asks for counts as used."""

    def __init__(self, path: Directories, tenants: Mapping[str, Directories] | None = None, tag: str | None = None, **options: Any) -> None:
        super().__init__(path, tenants, tag, **options)
        _releases.warn_if_untested("lmcache")
        if options.get("namespace") is None:
            logger.warning(
                "LMCache does not tell a native plug-in the data type, so a model that is restarted in another one would load the old "
                "values: give each data type its own tag, or use the class FencefsAdapter"
            )
        # A set that keeps its order.
        self._found: dict[str, None] = {}

    def _submitting(self, operation: Operation, keys: Sequence[str]) -> None:
        if operation == "get":
            for key in keys:
                self._found.pop(key, None)
        elif self._found:
            self.report_use(list(self._found))
            self._found.clear()

    def _finished(self, batch: Batch) -> None:
        if batch.operation == "contains":
            self._found |= dict.fromkeys(itertools.compress(batch.keys, batch.results))
