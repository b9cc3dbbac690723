"""The public calls. The work is done in Rust, without the GIL."""

import json
import logging
import os
import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, Self, SupportsFloat, SupportsIndex, TypeAlias

from fencefs import _native
from fencefs._job import Completion, Job, Results

if TYPE_CHECKING:
    from typing_extensions import Buffer
else:
    Buffer = Any


class Tensor(Protocol):
    """A torch tensor, as far as type checkers need to know."""

    def data_ptr(self) -> int: ...


Keys: TypeAlias = Iterable[str | bytes]
Value: TypeAlias = Buffer | Tensor | Sequence[Buffer | Tensor]
Directories: TypeAlias = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

logger = logging.getLogger("fencefs")
_SECONDS_BETWEEN_WARNINGS = 10.0


class Event(NamedTuple):
    """Why keys are gone. `removed` (a drive's tenant was cleared) and `missed` (events were lost) name no key."""

    kind: Literal["evicted", "expired", "removed", "missed"]
    key: str | None
    reason: str | None


def _check_type(name: str, value: object, kind: type | tuple[type, ...], rule: str) -> None:
    if not isinstance(value, kind):
        raise TypeError(f"{name} must be {rule}, not {type(value).__name__}")


def _retention(seconds: float) -> float:
    _check_type("seconds", seconds, SupportsFloat, "a number")
    if not 0 < seconds < 1 << 32:
        raise ValueError(f"seconds must be more than 0 and less than 2**32, not {seconds}")
    return seconds


def _log(warnings: list[str]) -> None:
    for warning in warnings:
        logger.warning("%s", warning)


class Cache:
    """A cache in a tenant's directory, or in one directory for each drive.

    A failure of a mount or disk gives misses and refused puts, and a warning to the logger `fencefs`. Only a wrong argument
    and a failed `clear` raise. Any thread may use a cache, but not a forked child.

    A key is a str, or bytes that stand for their `hex()`. A buffer is a C-contiguous object with the buffer protocol, a
    contiguous CPU tensor, or a list of them for a value in pieces. Do not resize a tensor that is in use. For one that
    O_DIRECT accepts, use `torch.frombuffer(fencefs.aligned_buffer(size), dtype=...)`.

    A key has no lone surrogates. In its file's name, `%`, `/`, ASCII control characters and a leading dot are percent-encoded.
    That name may have 1,024 bytes on a mount, and mostly 255 elsewhere.

    A missing directory or tenant is created only on a mount. The constructor raises OSError if no drive works, or if a path is no
    directory or lies on a mount outside a tenant. A plain directory works with a warning, but has no quota, eviction, retentions,
    checksums or `clear`, and only the library's own events. In a pod, the library needs nothing but the pod's volume.

    Ctrl-C interrupts the constructor, `Job.wait`, `drain` and `clear` at once, although the removal goes on. Other calls first
    wait for their jobs. Before Python 3.14, stop daemon threads that pass tensors or generators before the process exits, or it
    can crash.
    """

    def __init__(
        self,
        path: Directories,
        *,
        namespace: str | None = None,
        description: str | None = None,
        depth: int = 32,
        bytes_in_flight: int = 256 << 20,
        direct: bool = True,
        timeout: float = 10.0,
        events: bool = False,
        checksum: bool = True,
    ) -> None:
        """
        path: a directory, or a list of them in any order. Drives that are not mounted are used when they come, if one works now.
        namespace: a subdirectory for the keys.
        description: JSON text that says what the namespace stands for; puts keep it in the file `.description.json` there.
        depth, bytes_in_flight: the most values and bytes in flight on each drive. While gets run, only one put is in flight. Puts are
            also limited to an eighth of the drive's quota, but one may always run. The cache has one thread, and each drive at most
            `depth + 6`, plus `min(depth, max(8, depth // drives))` for lookups.
        direct: whether buffers that are aligned to 4 KiB use O_DIRECT. A drive on which that fails goes on without it.
            With False, the page cache absorbs bursts of puts and serves repeated gets.
        timeout: the seconds that a call to a drive may hang before the drive counts as stalled. The constructor accepts a drive
            that has not answered by then.
        events: whether to read the mount's event feed, for `events()`.
        checksum: whether puts store a checksum with each value, and gets verify the values that have one. A value that differs
            from its checksum is a miss, and is deleted.
        """
        paths = [path] if isinstance(path, str | bytes | os.PathLike) else path
        _check_type("path", paths, Sequence, "a directory, or a list of them")
        _check_type("namespace", namespace, (str, type(None)), "a str or None")
        _check_type("description", description, (str, type(None)), "a str or None")
        _check_type("depth", depth, SupportsIndex, "an int")
        _check_type("bytes_in_flight", bytes_in_flight, SupportsIndex, "an int")
        _check_type("direct", direct, bool, "True or False")
        _check_type("timeout", timeout, SupportsFloat, "a number of seconds")
        _check_type("events", events, bool, "True or False")
        _check_type("checksum", checksum, bool, "True or False")
        self._paths = [os.fsdecode(each) for each in paths]
        self._native = _native.Cache(self._paths, namespace, description, depth, bytes_in_flight, direct, timeout, events, checksum)
        self.namespace, self.description = namespace, description
        self._next_warning = 0.0
        _log(self._native.warnings())

    def put(self, keys: Keys, buffers: Iterable[Value]) -> Results:
        """Stores values, given in the order of their prompt. True means that the key now has these bytes.

        A key that is there gets the new value, and keeps its pin, its retention and its own time to live. Only a pin that would
        exceed the tenant's limit is dropped, with a warning. A key that is given twice gets one of its values.

        After False, the key may have either value. While one of several drives is down, the others store the values, but all
        results are False, since an older value may come back with that drive.

        A replacement writes a named temporary file, as does any put in a plain directory or without O_TMPFILE. If the process
        exits meanwhile, a key that begins with `.tmp` stays until it is evicted.
        """
        return self._run("put", keys, buffers)

    def add(self, keys: Keys, buffers: Iterable[Value]) -> Results:
        """A `put` for keys that always stand for the same bytes, such as hashes. A key that is there keeps its value and gives True.

        Only a value that has another length or was found unreadable is replaced. One drive that takes a value is enough for True.
        """
        return self._run("add", keys, buffers)

    def get(self, keys: Keys, buffers: Iterable[Value]) -> Results:
        """Fills the buffers. A value of another length is a miss. The buffer of a failed read may be partly overwritten.

        Such a value is not deleted, since the buffer may be wrong. This cache takes it for missing until a put or a get succeeds.
        """
        return self._run("get", keys, buffers)

    def contains(self, keys: Keys, *, background: bool = False) -> Results:
        """Tells which keys have a value. This does not count as a use. In the `background` it delays no other lookup."""
        return self._run("background_contains" if background else "contains", keys)

    def delete(self, keys: Keys) -> Results:
        """Deletes keys. A result is True if the key was there and is now gone from every drive."""
        return self._run("delete", keys)

    def touch(self, keys: Keys) -> Results:
        """Counts a use of the keys, given in the order of their prompt, without reading them. Tells which are there.

        It postpones their time to live as touch(1) does, and the mount counts neither hits nor misses. A caller that may only
        read the file does not postpone the time to live.
        """
        return self._run("touch", keys)

    def retain(self, keys: Keys, seconds: float) -> Results:
        """Protects keys, given in the order of their prompt, from eviction and expiry for `seconds`. Tells which are protected.

        A later deadline stays. If the tenant reaches its limit for pins, that key and those after it count as `failed`.
        Each drive has its own limit. This is no use of the keys.
        """
        return self._run("retain", keys, _retention(seconds))

    def release(self, keys: Keys) -> Results:
        """Ends the keys' retentions, whoever asked for them, but no pin without an end. Tells which keys are there."""
        return self._run("release", keys)

    def clear(self, timeout: float = 300.0, *, wait: Literal["fleet", "host"] = "fleet", logical: bool = False) -> None:
        """Removes everything of the tenant, in all its directories and on every drive, and returns when that is complete.

        Raises OSError otherwise: TimeoutError after `timeout` seconds. No put that was submitted earlier appears afterwards.
        A drive that fails does not keep the others from being cleared.
        With `wait="host"` it does not wait for the other hosts of a fleet, and logs those that have yet to follow.
        With `logical=True` the keys are only hidden, so puts work again sooner. The daemon deletes their files afterwards.
        """
        _check_type("timeout", timeout, SupportsFloat, "a number of seconds")
        if wait not in ("fleet", "host"):
            raise ValueError(f'wait must be "fleet" or "host", not {wait!r}')
        _check_type("logical", logical, bool, "True or False")
        self._native.clear(timeout, wait == "fleet", logical)
        _log(self._native.warnings())

    def submit_put(self, keys: Keys, buffers: Iterable[Value]) -> Job:
        """Starts a `put`. The buffers must not change until its completion."""
        return self._submit("put", keys, buffers)

    def submit_add(self, keys: Keys, buffers: Iterable[Value]) -> Job:
        """Starts an `add`. The buffers must not change until its completion."""
        return self._submit("add", keys, buffers)

    def submit_get(self, keys: Keys, buffers: Iterable[Value]) -> Job:
        """Starts a `get`."""
        return self._submit("get", keys, buffers)

    def submit_contains(self, keys: Keys, *, background: bool = False) -> Job:
        """Starts a `contains`."""
        return self._submit("background_contains" if background else "contains", keys)

    def submit_delete(self, keys: Keys) -> Job:
        """Starts a `delete`."""
        return self._submit("delete", keys)

    def submit_touch(self, keys: Keys) -> Job:
        """Starts a `touch`."""
        return self._submit("touch", keys)

    def submit_retain(self, keys: Keys, seconds: float) -> Job:
        """Starts a `retain`."""
        return self._submit("retain", keys, _retention(seconds))

    def submit_release(self, keys: Keys) -> Job:
        """Starts a `release`."""
        return self._submit("release", keys)

    def completions(self) -> list[Completion]:
        """Takes the submitted jobs that have ended, without waiting."""
        return [self._finish(outcome) for outcome in self._native.completions()]

    def fileno(self) -> int:
        """A descriptor that polls readable while `completions()` has something. Do not read or close it."""
        return self._native.fileno()

    def drain(self) -> None:
        """Waits until no job is unfinished."""
        self._native.drain()

    def events(self) -> list[Event]:
        """Takes the events since the last call, without waiting. Needs `events=True`.

        The library adds the reasons `deleted`, for a key that this cache deleted, and `damaged`, for a value that it could not load.
        A key may have been put again since its event, so look it up before you act.
        """
        _log(self._native.warnings())
        return [Event(*event) for event in self._native.events()]

    def stats(self) -> dict[str, Any]:
        """The counts, bytes and times of each call, and the state of each drive, without waiting.

        It also starts a check of the drives, whose result the next call shows. All counts begin when the cache is opened.

        put, get, contains, touch, delete: the `jobs`, `keys`, `bytes` and `seconds` of finished jobs, and the keys by their result as
            `hits`, `misses` and `errors`. An `add` counts as a put, and background lookups are not counted.
        jobs_in_flight: the number of jobs that have not ended.
        healthy: whether at least one drive is `ready`.
        drives: a dict for each drive, with these members:
            path, state: the cache's directory, and `ready`, `stalled`, `unreachable` or `failing`.
            mounted: false for a plain directory, and for a drive that has been missing since the cache was opened.
            storage_id, quota_bytes: the identity of the drive's store, and the quota that applies there.
            read_bytes, written_bytes: what this cache has moved.
            direct_bytes, borrowed_bytes: how much of that used O_DIRECT, and how much was read through lent descriptors.
            damaged: the number of values that were unreadable, differed from their checksum, or had another length than
                their buffer.
            errors, last_error: the number of failures, and the message of the latest.
        """
        stats: dict[str, Any] = json.loads(self._native.stats())
        _log(self._native.warnings())
        return stats

    def close(self) -> None:
        """Waits for unfinished jobs and ends the threads. `completions()` and `stats()` still work."""
        _log(self._native.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"fencefs.Cache({self._paths!r}, namespace={self.namespace!r})"

    def _run(self, operation: "_native.Operation", keys: Keys, buffers: object = None) -> Results:
        return self._finish(self._native.run(operation, keys, buffers)).results

    def _submit(self, operation: "_native.Operation", keys: Keys, buffers: object = None) -> Job:
        return Job._of(*self._native.submit(operation, keys, buffers), self._finish)

    def _finish(self, outcome: "_native.Outcome") -> Completion:
        number, flags, failed, moved, error, seconds = outcome
        results = Results(flags)
        results.failed, results.error, results.bytes = failed, error, moved
        _log(self._native.warnings())
        if error is not None and time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + _SECONDS_BETWEEN_WARNINGS
            logger.warning("%s (further failures are not logged for %d s)", error, _SECONDS_BETWEEN_WARNINGS)
        return Completion(number, results, error, seconds)
