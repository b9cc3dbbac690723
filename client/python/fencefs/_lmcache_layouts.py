"""Puts the data types and shapes of LMCache's chunks into their names, since LMCache's keys lack them.

They cannot be in the namespace: one server takes the chunks of engines that start after it.
"""

import contextlib
import os
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from fencefs import _namespace
from fencefs._cache import Directories, logger
from fencefs._lmcache_connector import Connector

_HASH_FIELD = 3
# LMCache gives a deletion 30 s.
_LISTING_SECONDS = 20.0


class LayoutConnector(Connector):
    """Names a chunk model@rank@group@hash.LAYOUT[@salt], by the layout that was last set for its model, rank and group."""

    def __init__(self, path: Directories, tenants: Mapping[str, Directories] | None = None, **options: Any) -> None:
        super().__init__(path, tenants, **options)
        self._has_plain_names = options.get("namespace") is not None
        lists = [[given] if isinstance(given, str | os.PathLike) else given for given in (path, *(tenants or {}).values())]
        self._unlisted = [each for paths in lists for each in paths]
        self._current: dict[str, str] = {}
        self._suffixes: dict[tuple[Any, ...], str] = {}
        self._on_disk = {""}
        self._lister: threading.Thread | None = None

    def set_layout(self, key: str, shapes: Sequence[Sequence[int]], dtypes: Sequence[Any]) -> None:
        """A layout without shapes is a placeholder, and changes nothing."""
        if self._has_plain_names or not shapes:
            return
        layout = (tuple(map(tuple, shapes)), tuple(dtypes))
        if layout not in self._suffixes:
            description = _namespace.describe({"shapes": layout[0], "dtypes": layout[1]})
            self._suffixes[layout] = f".{_namespace.digest(description, 8)}"
            self._on_disk.add(self._suffixes[layout])
            _namespace.log("lmcache", f"fencefs keys whose hash ends in {self._suffixes[layout]}: {description}")
        self._current["@".join(key.split("@")[:_HASH_FIELD])] = self._suffixes[layout]

    def name_of(self, key: str) -> str:
        fields = key.split("@")
        return _join(fields, self._current.get("@".join(fields[:_HASH_FIELD]), ""))

    def all_names_of(self, key: str) -> list[str]:
        return [_join(key.split("@"), suffix) for suffix in list(self._on_disk)]

    def find_layouts(self) -> None:
        """A deletion comes without a layout, and must also reach those of earlier servers. Lists each directory once."""
        if self._has_plain_names:
            return
        with self._lock:
            if (lister := self._lister) is None:
                # On a thread, since the daemon may not answer.
                lister = self._lister = threading.Thread(target=self._list, name="fencefs-layouts", daemon=True)
                lister.start()
        lister.join(_LISTING_SECONDS)
        if lister.is_alive():
            logger.warning("the deletion may miss the chunks of an earlier server, because their listing has not ended: repeat it")

    def _list(self) -> None:
        for directory in list(self._unlisted):
            try:
                # Fails for a drive that is not mounted. A missing namespace only means that nothing was put yet.
                os.stat(directory)
                with contextlib.suppress(FileNotFoundError), os.scandir(os.path.join(directory, self.caches[0].namespace or "")) as entries:
                    hashes = (fields[_HASH_FIELD] for entry in entries if len(fields := entry.name.split("@")) > _HASH_FIELD)
                    self._on_disk.update({"".join(field.partition(".")[1:]) for field in hashes})
                self._unlisted.remove(directory)
            except OSError as error:
                logger.warning("the deletion may miss the chunks of an earlier server: %s", error)
        if self._unlisted:
            self._lister = None


def _join(fields: list[str], suffix: str) -> str:
    return "@".join([*fields[:_HASH_FIELD], fields[_HASH_FIELD] + suffix, *fields[_HASH_FIELD + 1 :]])
