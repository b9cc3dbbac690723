"""Follows the updates of an engine's weights in place, so that each set of weights has a namespace of its own.

- Files that are loaded while the engine's memory has no old blocks give a namespace that all engines share which had the
  same start and loaded the same files in the same order. An engine that starts with those files has another.
- A reload of the same files keeps the namespace, and so does SGLang's rollback of a failed update to unchanged files.
- A return to the first files, with no other blocks in memory, returns to the first namespace.
- Anything else gives a private namespace: a trainer's weights, files that change during the update, old blocks in memory, a failed
  update, a request that is served with discarded weights, and any update under a backend that SGLang has attached after its start.

If the mount is down at a change of namespace, the engine serves without the disk, and the adapter tries
again every 10 s. A `namespace` of the user's own stays through every update.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from fencefs import _namespace, _weights
from fencefs._cache import Cache, logger

_RETRY_SECONDS = 10.0
# By their plain paths.
_snapshots: dict[str, _weights.Snapshot] = {}


def _process_start_ns() -> int:
    """By the wall clock, rounded up."""
    # The field `starttime` of proc_pid_stat(5). The command's name before it may have spaces.
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19]) + 1
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")


def note_before_load(model: object, revision: str | None = None) -> None:
    """For the plug-ins: the engine of this process is about to load a model, or the like, for its start."""
    if isinstance(model, str) and model:
        _snapshots[_weights.plain_path(model)] = _weights.Snapshot(model, revision)


def _change_during_start(model: str, start_ns: int) -> object:
    snapshot = _snapshots.get(_weights.plain_path(model))
    if snapshot is not None and snapshot.has_branch_moved():
        return f"the commit of {model}"
    return _weights.changed_since(model, start_ns, snapshot)


def trusts_peers(option: object) -> bool:
    """Checks the option `peers_have_same_weights`, since the text "false" would count as true."""
    if not isinstance(option, bool):
        raise TypeError(f"peers_have_same_weights must be true or false, not {option!r}")
    return option


class Updates:
    """What has happened to the weights since the engine's start. `launch` is unique to that start, and equal in all its ranks."""

    def __init__(self, engine: str, launch: str, model: object, weights: str | None) -> None:
        self.mark: str | None = None
        """Joins the namespace's description. Equal in engines that have loaded the same files in the same order."""
        self.doubts: list[str] = []
        """Why the weights of the start may not be those of the model's files."""
        self._engine, self._launch, self._count = engine, launch, 0
        self._first = self._last = (_weights.plain_path(model), weights)
        # The model that the engine is loading.
        self._loading: _weights.Snapshot | None = None
        # While the weights are discarded and nothing has been served: the files that they were, and their mark.
        self._discarded: tuple[tuple[object, str | None], str | None] | None = None

    def check_start(self, paths: Iterable[object]) -> None:
        """Call it once the files of the start are hashed. The engine has loaded them earlier, and they may have changed since."""
        try:
            start = _process_start_ns()
            changes = (_change_during_start(path, start) for path in paths if isinstance(path, str))
            cause = next((f"{path} has changed since the engine's process began" for path in changes if path), None)
        except OSError as error:
            cause = f"the times of their files cannot be read ({error})"
        if cause:
            self.keep_private(cause)

    def keep_private(self, cause: str | None = None) -> None:
        """Shares no namespace for the rest of this launch. Warns of a `cause`."""
        if cause:
            _namespace.warn_of_private(self._engine, cause)
        # An update that loads the same files again would not replace the configuration, a draft model or a LoRA adapter.
        self._first = (None, None)
        self.record_unknown()

    def record_unknown(self) -> None:
        """The engine has done something that may have changed its weights."""
        self.record(None, None, None, is_memory_empty=False)

    def discard(self) -> None:
        """The engine gives up the memory of its weights. If it loads the same files before it serves again, it keeps its name."""
        discarded = self._discarded or (self._last, self.mark)
        self.record_unknown()
        self._discarded = discarded

    def serve(self) -> None:
        """The engine is making blocks with the weights that it has now."""
        self._discarded = None

    def are_files_unchanged(self, revision: str | None) -> bool:
        """Whether the files that the engine has loaded last would give the same weights again."""
        with contextlib.suppress(OSError):
            return self._last[1] is not None and _weights.identify(self._last[0], revision) == self._last[1]
        return False

    def begin(self, model: str) -> None:
        """The engine is about to load the files of `model`."""
        self._loading = _weights.Snapshot(model)

    def record(self, model: str | None, revision: str | None, load_format: object, is_memory_empty: bool) -> None:
        """The engine has loaded the files of `model`, or with None anything else. Blocks that it has kept will taint new ones."""
        weights = None
        with contextlib.suppress(OSError):
            if model is not None and _weights.doubt(model, revision, load_format) is None:
                weights = _weights.identify(model, revision)
        before, self._loading = self._loading, None
        if weights is not None and (before is None or before.model != model or not before.has_same_files()):
            weights = None
            if before is not None:
                _namespace.warn_of_private(self._engine, f"the files of {model} have changed during the update")
        loaded = (_weights.plain_path(model), weights)
        discarded, self._discarded = self._discarded, None
        if weights is not None and discarded is not None:
            self._last, self.mark = discarded
        if weights is not None and loaded == self._last:
            return
        self._last = loaded
        self._count += 1
        if weights is None or not is_memory_empty:
            self.mark = f"update {self._count} of launch {self._launch}"
        elif loaded == self._first:
            self.mark = None
        else:
            # The files may have only some tensors, and the engine keeps its configuration. So what came before counts too.
            self.mark = f"{loaded[0]} {weights}" + (f" after {_namespace.digest(self.mark)}" if self.mark else "")


class Follower:
    """Moves an adapter to the namespace of the engine's current weights. `open_cache` makes the adapter use a new cache."""

    def __init__(self, naming: _namespace.Naming, updates: Updates | None, open_cache: Callable[[_namespace.Namespace], Cache]) -> None:
        self._naming, self._open_cache = naming, open_cache
        self._updates = updates if naming.is_derived else None
        if self._updates is not None:
            self._updates.check_start(naming.models)
        for cause in (*naming.doubts, *(updates.doubts if updates else ())):
            # Without `updates` there is no engine, and so there are no weights.
            if naming.has_tag or self._updates is None:
                _namespace.warn_of_unknown(naming.engine, cause)
            else:
                _namespace.warn_of_missing_tag(naming.engine, cause)
                self._updates.keep_private()
        self._mark = None if self._updates is None else self._updates.mark
        # The current cache, and the one before it, which other threads may still be using.
        self._caches = [open_cache(naming.after(self._mark))]
        self._lock = threading.Lock()
        self._next_try = 0.0

    def is_current(self) -> bool:
        return self._updates is None or self._updates.mark == self._mark

    def catch_up(self) -> bool:
        """Call it before each use of the cache. False means that the cache is still that of other weights, and must not be used."""
        if self._updates is None or self.is_current():
            return True
        with self._lock:
            self._updates.serve()
            mark = self._updates.mark
            if mark != self._mark and time.monotonic() >= self._next_try:
                self._move(mark)
            return mark == self._mark

    def close(self) -> None:
        self._updates = None
        for cache in self._caches:
            cache.close()

    def _move(self, mark: str | None) -> None:
        try:
            self._caches.append(self._open_cache(self._naming.after(mark)))
        except OSError as error:
            self._next_try = time.monotonic() + _RETRY_SECONDS
            logger.warning("the disk tier is off until it can be opened for the new weights: %s", error)
            return
        self._mark = mark
        if len(self._caches) > 2:
            # On a thread, since a close waits for a stalled drive.
            threading.Thread(target=self._caches.pop(0).close, name="fencefs-close", daemon=True).start()
