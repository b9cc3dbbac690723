"""Takes a retention from a request's hint, and applies it to the request's blocks, also to those that are stored later.

A block that is stored later is retained when its put ends, for the time that remains. Puts end in any order, so at the tenant's limit a
new block may be retained although an earlier one was refused. A retention that fails is not tried again before the next request.
"""

import collections
import contextlib
import itertools
import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeGuard

from fencefs import _namespace
from fencefs._cache import Cache
from fencefs._job import Job

HINT = "fencefs.retain_seconds"
_ACTION_TYPE, _PAYLOAD_MEMBER = HINT.split(".")
# The most keys whose deadlines are remembered, and the most that wait for the mount.
_MAX_KEYS = 1 << 17
_LONGEST_SECONDS = (1 << 32) - 1
_SECONDS_BETWEEN_WARNINGS = 10.0
_SECONDS_BETWEEN_TOUCHES = 600.0
# A key's renewal is put off only if its retention has this long to run, and at most for the longest delay.
_LEAST_SECONDS_LEFT = 10.0
_LONGEST_DELAY_SECONDS = 300.0
_POLL_SECONDS = 1.0


class _Renewal(NamedTuple):
    """Retained keys that a running request wants until `deadline`, to be sent at `due`. Both times are monotonic."""

    cache: Cache
    keys: list[str]
    deadline: float
    due: float


def _is_seconds(value: object) -> TypeGuard[float]:
    """A number that is not negative, and not NaN."""
    return isinstance(value, int | float) and not isinstance(value, bool) and value >= 0


def hint_in(params: object, envelope: object = None, prefix: str = "") -> object:
    """The hint in a request's `kv_transfer_params`, where its name has the engine's `prefix`, or else in its `kv_hints`."""
    if isinstance(params, Mapping) and prefix + HINT in params:
        return params[prefix + HINT]
    for action in getattr(envelope, "actions", None) or ():
        if action.action_type == _ACTION_TYPE:
            # A payload without the member is itself the malformed hint.
            return action.payload.get(_PAYLOAD_MEMBER, action.payload)
    return None


class Retentions:
    """The retentions of one adapter. `longest` and `default` are its options `max_retain_seconds` and `default_retain_seconds`.

    No call waits for the mount. The owner of a cache discards the completions.
    """

    def __init__(self, engine: str, longest: Any, default: Any = None) -> None:
        for option, value in (("max_retain_seconds", longest), ("default_retain_seconds", default)):
            if value is not None and not _is_seconds(value):
                raise ValueError(f"{option} must be a number of seconds that is not negative, not {value!r}")
        self._engine = engine
        self._longest = min(longest or 0, _LONGEST_SECONDS)
        self._default = float(min(default or 0, _LONGEST_SECONDS if longest is None else self._longest))
        self.takes_hints = self._longest > 0
        self.is_on = self.takes_hints or self._default > 0
        self._lock = threading.Lock()
        # By name, oldest first: the monotonic time until which a request wants the key.
        self._deadlines: collections.OrderedDict[str, float] = collections.OrderedDict()
        # The jobs that may be unfinished, each with its keys.
        self._jobs: collections.deque[tuple[Job, list[str]]] = collections.deque()
        self._keys_in_jobs = 0
        # The retained keys that were put or touched, with the monotonic time of that.
        self._used: dict[str, float] = {}
        self._renewals: list[_Renewal] = []
        # Runs while there are renewals.
        self._timer: threading.Timer | None = None
        self._next_warning = 0.0

    def seconds_of(self, hint: object) -> float:
        """How long a request with this hint is retained, or 0. The hint comes from a stranger, so no warning quotes it."""
        if hint is None:
            return self._default
        if not self.takes_hints:
            self._warn(f"a request's {HINT} is ignored, because the fencefs adapter has no max_retain_seconds", math.inf)
        elif not _is_seconds(hint):
            self._warn(f"a request's {HINT} is ignored, because it must be a number of seconds that is not negative")
        else:
            return float(min(hint, self._longest))
        return self._default

    def begin(self, cache: Cache, names: Iterable[str], seconds: float) -> None:
        """Protects a prompt while its request runs, for an adapter that calls `ask` at the request's end.

        The keys that earlier requests still protect wait for that end, so a chat's turn sends a key once. If the end is late or never
        comes, as for an aborted request, they are sent when half of their time is over.
        """
        now = time.monotonic()
        keys = list(names)
        with self._lock:
            protected = {key: until for key in keys if (until := self._deadlines.get(key, now)) >= now + _LEAST_SECONDS_LEFT}
            if protected and sum(len(renewal.keys) for renewal in self._renewals) < _MAX_KEYS:
                delay = min((min(protected.values()) - now) / 2, _LONGEST_DELAY_SECONDS)
                self._renewals.append(_Renewal(cache, list(protected), now + seconds, now + delay))
                self._start_timer()
                keys = [key for key in keys if key not in protected]
            self._ask(cache, keys, seconds)

    def ask(self, cache: Cache, names: Iterable[str], seconds: float) -> None:
        """Retains those of a prompt's keys that the disk has, and remembers all of them for `stored`."""
        with self._lock:
            self._ask(cache, list(names), seconds)

    def flush(self) -> None:
        """Sends the renewals that `begin` has put off. Call it before a cache is closed."""
        with self._lock:
            self._send_renewals(math.inf)

    def stored(self, cache: Cache, names: Iterable[str]) -> None:
        """Retains those of the keys that a request has asked for, now that they are on the disk."""
        if not self._deadlines:
            return
        with self._lock:
            now = time.monotonic()
            for deadline, group in itertools.groupby(names, lambda name: self._deadlines.get(name, now)):
                if deadline > now:
                    keys = list(group)
                    self._used.update(dict.fromkeys(keys, now))
                    self._submit(cache, keys, deadline - now)

    def to_touch(self, names: Iterable[str]) -> Iterator[str]:
        """Leaves out the retained keys that were used recently: within ten minutes, and within the time that they have left.

        A touch matters to such a key only once its retention has ended. With a time to live, it costs five times as much as a retention.
        """
        with self._lock:
            self._collect_jobs()
        now = time.monotonic()
        for name in names:
            left = self._deadlines.get(name, now) - now
            if left <= 0:
                yield name
            elif now - self._used.get(name, -math.inf) >= min(left, _SECONDS_BETWEEN_TOUCHES):
                self._used[name] = now
                yield name

    def _ask(self, cache: Cache, keys: list[str], seconds: float) -> None:
        deadline = time.monotonic() + seconds
        for key in keys:
            self._deadlines[key] = max(deadline, self._deadlines.pop(key, deadline))
        while len(self._deadlines) > _MAX_KEYS:
            oldest, _ = self._deadlines.popitem(last=False)
            self._used.pop(oldest, None)
        self._submit(cache, keys, seconds)

    def _start_timer(self) -> None:
        if self._renewals and self._timer is None:
            self._timer = threading.Timer(_POLL_SECONDS, self._on_timer)
            self._timer.daemon = True
            self._timer.start()

    def _on_timer(self) -> None:
        with self._lock:
            self._timer = None
            self._send_renewals(time.monotonic())
            self._start_timer()

    def _send_renewals(self, due: float) -> None:
        """Sends what the renewals still lack that are `due`, or whose requests have ended."""
        waiting = []
        for renewal in self._renewals:
            has_ended = self._deadlines.get(renewal.keys[-1], 0) >= renewal.deadline
            if renewal.due > due and not has_ended:
                waiting.append(renewal)
            elif (seconds := renewal.deadline - time.monotonic()) > 0:
                keys = [key for key in renewal.keys if self._deadlines.get(key, 0) < renewal.deadline]
                # The cache of earlier weights may be closed by now.
                with contextlib.suppress(ValueError):
                    self._ask(renewal.cache, keys, seconds)
        self._renewals = waiting

    def _collect_jobs(self) -> None:
        while self._jobs and self._jobs[0][0].done():
            job, keys = self._jobs.popleft()
            self._keys_in_jobs -= len(keys)
            # A key whose retention was refused needs its touches.
            for key in itertools.compress(keys, job.wait().results.failed):
                self._used.pop(key, None)

    def _submit(self, cache: Cache, keys: list[str], seconds: float) -> None:
        self._collect_jobs()
        if self._keys_in_jobs > _MAX_KEYS:
            self._warn("a request's retention is dropped, because the fencefs mount does not keep up with them")
        elif keys:
            self._jobs.append((cache.submit_retain(keys, seconds), keys))
            self._keys_in_jobs += len(keys)

    def _warn(self, message: str, pause: float = _SECONDS_BETWEEN_WARNINGS) -> None:
        if time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + pause
            _namespace.warn(self._engine, message)
