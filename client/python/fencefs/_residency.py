"""Turns puts, loads and the mount's event feed into the "stored" and "removed" events that the engines send to routers.

The events of one key strictly alternate, because llm-d counts a reference for each "stored" and drops one for each "removed".
After a removal of the tenant, or a gap in the feed, all announced keys are looked up in the background. A lookup that fails is
repeated, so the keys of a drive that is down stay announced.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Generic, TypeVar

from fencefs._cache import Cache, logger

Tag = TypeVar("Tag")
_POLL_SECONDS = 0.05
_RETRY_SECONDS = 1.0
_RECENT_SECONDS = 10.0
_KEYS_PER_LOOKUP = 256
_DEFAULT_LIMIT = 2_000_000


def limit_of(option: object) -> int:
    """Checks the adapters' option `max_announced_blocks`."""
    if option is None:
        return _DEFAULT_LIMIT
    if not isinstance(option, int) or isinstance(option, bool) or option < 1:
        raise ValueError(f"max_announced_blocks must be a whole number of at least 1, not {option!r}")
    return option


class Residency(Generic[Tag]):
    """Remembers the keys that were announced as stored, each with the engine's own name for it, and notices when they go.

    The cache needs `events=True`. `shorten` gives the part of a tag that the announcement of a loss needs: only that is kept.
    Beyond `limit` keys, the least recently used ones are withdrawn, although the disk keeps them.
    """

    def __init__(self, cache: Cache, shorten: Callable[[Tag], Tag] = lambda tag: tag, limit: int | None = None) -> None:
        self._limit = limit
        self._has_warned_of_limit = False
        self._cache, self._shorten = cache, shorten
        self._has_one_drive = len(cache.stats()["drives"]) == 1
        self._lock = threading.Lock()
        # The least recently used key comes first.
        self._announced: dict[str, Tag] = {}
        # Those that were announced before the engine last reset its cache.
        self._before_reset: dict[str, None] = {}
        self._changes: list[tuple[bool, Tag]] = []
        # The keys added in this period of _RECENT_SECONDS and in the last one. A dict takes half the memory of a set.
        self._recent: tuple[dict[str, None], dict[str, None]] = ({}, {})
        # Keys to look up: single ones, then all after a removal or a gap in the feed. Retries wait for their turn.
        self._suspects: list[str] = []
        self._sweep: list[str] = []
        self._retries: dict[str, None] = {}
        # The keys of the running lookup that have not been stored again since it began.
        self._checking: set[str] = set()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="fencefs-residency", daemon=True)
        self._thread.start()

    def move_to(self, cache: Cache) -> None:
        """Follows the same drives' cache of another namespace from now on. All announced keys count as lost."""
        with self._lock:
            self._cache = cache
            self._checking = set()
            for key in list(self._announced):
                self._drop(key)

    def add(self, moved: Iterable[tuple[str, Tag]]) -> int:
        """Takes keys that were put or loaded, in the order of their prompt. Returns how many of them it has announced."""
        tags = dict(moved)
        with self._lock:
            for key in tags:
                if key in self._before_reset:
                    self._drop(key)
                self._recent[0][key] = None
                self._checking.discard(key)
            new = [key for key in tags if key not in self._announced]
            for key in new:
                self._announced[key] = self._shorten(tags[key])
                self._changes.append((True, tags[key]))
            # Their evictions may have been read already.
            self._suspects += new
            self._move_to_end(list(tags))
            self._keep_limit()
        return len(new)

    def use(self, prompt: Sequence[str]) -> None:
        """Keeps a prefix that the engine serves from its memory from being withdrawn for the limit."""
        with self._lock:
            self._move_to_end(prompt)

    def note_reset(self) -> None:
        """The engine resets its cache, at which routers forget the disk too. A key's next put or load then announces it again.

        The key is withdrawn just before that, so that the count is also right in a router that has not forgotten it.
        """
        with self._lock:
            self._before_reset = dict.fromkeys(self._announced)

    def doubt(self, keys: Iterable[str]) -> None:
        """Looks up keys that the engine did not find. Another program's unlink has no event."""
        with self._lock:
            self._suspects.extend(filter(self._announced.__contains__, keys))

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
        next_retry = next_period = 0.0
        has_failed = False
        # Lookups on a drive that is down fail at once, and would keep this thread busy.
        while not self._stop.wait(0 if (self._suspects or self._sweep) and not has_failed else _POLL_SECONDS):
            with self._lock:
                now = time.monotonic()
                if now >= next_retry and not self._suspects:
                    self._suspects, self._retries, next_retry = list(self._retries), {}, now + _RETRY_SECONDS
                self._read_events()
                if now >= next_period:
                    self._recent, next_period = ({}, self._recent[0]), now + _RECENT_SECONDS
                keys = _take(self._suspects) + _take(self._sweep)
                self._checking = set(keys)
            has_failed = bool(keys) and self._check(keys)

    def _read_events(self) -> None:
        events = self._cache.events()
        if any(event.key is None for event in events):
            self._sweep = list(self._announced)
        for _, key, _ in events:
            if key is None or key not in self._announced:
                continue
            if self._has_one_drive and not any(key in keys for keys in self._recent):
                # Not looked up, since the mount would count a miss for every eviction.
                self._drop(key)
            else:
                # The key may have been stored again, or be on a second drive. The kernel may also still have its entry.
                self._suspects.append(key)
                self._retries[key] = None

    def _check(self, keys: list[str]) -> bool:
        """Returns whether a lookup failed."""
        found = self._cache.contains(keys, background=True)
        with self._lock:
            for key, is_there, has_failed in zip(keys, found, found.failed, strict=True):
                if is_there or key not in self._announced:
                    continue
                if has_failed or key not in self._checking:
                    self._retries[key] = None
                else:
                    self._drop(key)
        return any(found.failed)

    def _move_to_end(self, prompt: Sequence[str]) -> None:
        """A prompt's start counts as used last, since a router cannot use the rest without it."""
        for key in reversed(prompt):
            if key in self._announced:
                tag = self._announced.pop(key)
                # A tag that is the key itself stays one object with it.
                self._announced[tag if isinstance(tag, str) and tag == key else key] = tag

    def _keep_limit(self) -> None:
        if self._limit is None or len(self._announced) <= self._limit:
            return
        if not self._has_warned_of_limit:
            self._has_warned_of_limit = True
            logger.warning("routers are told of only the %d most recently used blocks on the disk: raise max_announced_blocks if the "
                           "engine has the memory for more", self._limit)
        # Several go at once, since a dict is slow to find its first key after many deletions.
        count = len(self._announced) - self._limit + self._limit // 1024
        for key in list(itertools.islice(self._announced, count)):
            self._drop(key)

    def _drop(self, key: str) -> None:
        self._before_reset.pop(key, None)
        self._retries.pop(key, None)
        self._changes.append((False, self._announced.pop(key)))


def _take(keys: list[str]) -> list[str]:
    taken = keys[-_KEYS_PER_LOOKUP:]
    del keys[-_KEYS_PER_LOOKUP:]
    return taken
