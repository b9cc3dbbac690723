"""Turns stores and the mount's event feed into the "stored" and "removed" events that the engines send to routers."""

import threading
from collections.abc import Iterable
from typing import Generic, TypeVar

from fencefs._cache import Cache

Tag = TypeVar("Tag")
_POLL_SECONDS = 0.05


class Residency(Generic[Tag]):
    """Remembers the keys that were announced as stored, each with the engine's own name for it, and notices when they go.

    The cache needs `events=True`. A removal or a gap in the feed names no keys, so all announced keys are looked up again.
    """

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._lock = threading.Lock()
        self._announced: dict[str, Tag] = {}
        # Keys to look up. A new key is among them, because it may have been evicted before it was added.
        self._unchecked: set[str] = set()
        self._changes: list[tuple[bool, Tag]] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="fencefs-residency", daemon=True)
        self._thread.start()

    def add(self, stored: Iterable[tuple[str, Tag]]) -> None:
        with self._lock:
            for key, tag in stored:
                self._announced[key] = tag
                self._unchecked.add(key)
                self._changes.append((True, tag))

    def pending(self) -> int:
        return len(self._changes)

    def take(self) -> list[tuple[bool, Tag]]:
        """The changes since the last call, in order: True for a key that was stored, False for one that is gone."""
        with self._lock:
            changes, self._changes = self._changes, []
        return changes

    def close(self) -> None:
        self._stop.set()
        self._thread.join()

    def _follow(self) -> None:
        while not self._stop.wait(_POLL_SECONDS):
            with self._lock:
                for event in self._cache.events():
                    if event.key is None:
                        self._unchecked.update(self._announced)
                    else:
                        self._drop(event.key)
                keys, self._unchecked = list(self._unchecked), set()
            if keys:
                self._check(keys)

    def _check(self, keys: list[str]) -> None:
        found = self._cache.contains(keys)
        with self._lock:
            for key, is_there in zip(keys, found, strict=True):
                # A key that is unchecked again was stored during the lookup.
                if not is_there and key not in self._unchecked:
                    self._drop(key)

    def _drop(self, key: str) -> None:
        if key in self._announced:
            self._changes.append((False, self._announced.pop(key)))
