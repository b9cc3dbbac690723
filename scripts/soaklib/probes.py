"""Two things that a busy cache must not put off: the end of a time to live or a retention, and a put that needs many victims."""

import math
import os
import statistics
import time
from pathlib import Path
from typing import NamedTuple

from soaklib.calls import SIZES
from soaklib.host import Host, holds

# The probes' tenant, whose reserve keeps its keys from eviction.
TENANT = "probes"
RESERVE = 'reserve = "2MiB"'
TIMED_KEYS = 4
LIFE_SECONDS = 1
# The manual promises expiry within two seconds. The rest is for a busy machine.
MOST_LATENESS = 10
VICTIMS = 8


class Lateness(NamedTuple):
    """In seconds. A lateness above `MOST_LATENESS` is infinite."""

    expiry: float
    retention: float


def put(path: Path, size: int) -> None:
    temporary = path.with_suffix(".tmp")
    temporary.write_bytes(bytes(size))
    temporary.rename(path)


def lateness(host: Host) -> Lateness:
    """Watches only the status, because a lookup could end a key's life by itself."""
    expiring = [host.root / TENANT / f"expiring-{number}" for number in range(TIMED_KEYS)]
    retained = [host.root / TENANT / f"retained-{number}" for number in range(TIMED_KEYS)]
    for path in (*expiring, *retained):
        put(path, 1)
    lasting_keys = host.tenant(TENANT)["keys"] - TIMED_KEYS
    for path in expiring:
        os.utime(path)
        os.setxattr(path, "user.fencefs.ttl", b"%d" % LIFE_SECONDS)
    expiry_due = time.monotonic() + LIFE_SECONDS
    for path in retained:
        os.setxattr(path, "user.fencefs.retain", b"%d" % LIFE_SECONDS)
    retention_due = time.monotonic() + LIFE_SECONDS
    found = Lateness(math.inf, math.inf)

    def have_ended() -> bool:
        nonlocal found
        tenant = host.tenant(TENANT)
        if tenant["keys"] == lasting_keys:
            found = found._replace(expiry=min(found.expiry, time.monotonic() - expiry_due))
        if tenant["retained_bytes"] == 0:
            found = found._replace(retention=min(found.retention, time.monotonic() - retention_due))
        return math.inf not in found

    holds(have_ended, LIFE_SECONDS + MOST_LATENESS)
    return found


def time_large_put(host: Host) -> float:
    """Puts a value as large as `VICTIMS` small ones, under a new key."""
    began = time.monotonic()
    put(host.root / TENANT / f"large-{time.monotonic_ns()}", VICTIMS * min(SIZES))
    return time.monotonic() - began


def time_large_put_alone(host: Host) -> float:
    """The median of three puts in a row. Each takes the room that the background eviction has made since the last."""
    return statistics.median(time_large_put(host) for _ in range(3))
