"""The public calls. The work is done in Rust, without the GIL."""

import logging
import os
import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple, Self, SupportsFloat, SupportsIndex, TypeAlias

from fencefs import _native

if TYPE_CHECKING:
    from typing_extensions import Buffer

Value: TypeAlias = "Buffer | Sequence[Buffer]"
Directories: TypeAlias = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

logger = logging.getLogger("fencefs")
_SECONDS_BETWEEN_WARNINGS = 10.0


class Completion(NamedTuple):
    """A submitted job that has ended. The library no longer touches its buffers."""

    id: int
    results: list[bool]
    error: str | None
    """The first failure other than a plain miss."""
    seconds: float


class Event(NamedTuple):
    """Why keys are gone. `removed` (a drive's tenant was cleared) and `missed` (events were lost) name no key."""

    kind: Literal["evicted", "expired", "removed", "missed"]
    key: str | None
    reason: str | None


def _check_type(name: str, value: object, kind: type | tuple[type, ...], rule: str) -> None:
    if not isinstance(value, kind):
        raise TypeError(f"{name} must be {rule}, not {type(value).__name__}")


class Cache:
    """A cache in a tenant's directory, or in one directory for each drive.

    A failure of a mount or disk gives misses and refused puts, and a warning to the logger `fencefs`. Only a wrong argument
    and a failed `clear` raise. Any thread may use a cache, but not a forked child.

    A buffer is a C-contiguous object with the buffer protocol, or a list of them for a value in pieces.
    """

    def __init__(
        self,
        path: Directories,
        *,
        namespace: str | None = None,
        depth: int = 32,
        bytes_in_flight: int = 256 << 20,
        direct: bool = True,
        timeout: float = 10.0,
        events: bool = False,
    ) -> None:
        """
        path: a directory, or a list of them that has the same order in every process.
        namespace: a subdirectory for the keys.
        depth, bytes_in_flight: the most values and bytes in flight on each drive.
        direct: whether buffers that are aligned to 4 KiB use O_DIRECT.
        timeout: the seconds that a drive may answer nothing before its keys fail.
        events: whether to read the mount's event feed, for `events()`.
        """
        paths = [path] if isinstance(path, str | bytes | os.PathLike) else path
        _check_type("path", paths, Sequence, "a directory, or a list of them that has the same order in every process")
        _check_type("namespace", namespace, (str, type(None)), "a str or None")
        _check_type("depth", depth, SupportsIndex, "an int")
        _check_type("bytes_in_flight", bytes_in_flight, SupportsIndex, "an int")
        _check_type("direct", direct, bool, "True or False")
        _check_type("timeout", timeout, SupportsFloat, "a number of seconds")
        _check_type("events", events, bool, "True or False")
        self._native = _native.Cache([os.fsdecode(each) for each in paths], namespace, depth, bytes_in_flight, direct, timeout, events)
        self._next_warning = 0.0

    def put(self, keys: Iterable[str], buffers: Iterable[Value]) -> list[bool]:
        """Stores values, given in the order of their prompt. A key that is there keeps its value and counts as stored."""
        return self._report(Completion(*self._native.run("put", keys, buffers))).results

    def get(self, keys: Iterable[str], buffers: Iterable[Value]) -> list[bool]:
        """Fills the buffers. A value of another length is a miss. The buffer of a failed read may be partly overwritten."""
        return self._report(Completion(*self._native.run("get", keys, buffers))).results

    def contains(self, keys: Iterable[str]) -> list[bool]:
        """Tells which keys have a value. This does not count as a use for eviction."""
        return self._report(Completion(*self._native.run("contains", keys, None))).results

    def clear(self, timeout: float = 300.0) -> None:
        """Removes everything of the tenant, in all its directories and on every drive, and returns when that is complete.

        Raises OSError otherwise: TimeoutError after `timeout` seconds. No put that was submitted earlier appears afterwards.
        """
        _check_type("timeout", timeout, SupportsFloat, "a number of seconds")
        self._native.clear(timeout)

    def submit_put(self, keys: Iterable[str], buffers: Iterable[Value]) -> int:
        """Starts a `put` and returns its id. The buffers must not change until its completion."""
        return self._native.submit("put", keys, buffers)

    def submit_get(self, keys: Iterable[str], buffers: Iterable[Value]) -> int:
        """Starts a `get` and returns its id."""
        return self._native.submit("get", keys, buffers)

    def submit_contains(self, keys: Iterable[str]) -> int:
        """Starts a `contains` and returns its id."""
        return self._native.submit("contains", keys, None)

    def completions(self) -> list[Completion]:
        """Takes the submitted jobs that have ended, without waiting."""
        return [self._report(Completion(*done)) for done in self._native.completions()]

    def fileno(self) -> int:
        """A descriptor that polls readable while `completions()` has something. Do not read or close it."""
        return self._native.fileno()

    def drain(self) -> None:
        """Waits until no job is unfinished."""
        self._native.drain()

    def events(self) -> list[Event]:
        """Takes the events since the last call, without waiting. Needs `events=True`."""
        return [Event(*event) for event in self._native.events()]

    def close(self) -> None:
        """Waits for unfinished jobs and ends the threads."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _report(self, done: Completion) -> Completion:
        if done.error is not None and time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + _SECONDS_BETWEEN_WARNINGS
            logger.warning("%s (further failures are not logged for %d s)", done.error, _SECONDS_BETWEEN_WARNINGS)
        return done
