"""A peer's side of histories.rs: random calls on a few keys, each recorded with its times and its effect."""

import contextlib
import errno
import itertools
import os
import random
import time

TENANTS, KEYS = ["a", "b"], ["k0", "k1", "d/k0"]
Seen = list[tuple[str, str, int]]


def value(key: str, serial: int) -> bytes:
    """A value says what it is. A short one is overwritten on its own inode, and a long one on another."""
    return f"{serial} {key};".encode() * (1 + serial % 3 * 300)


def put(key: str, serial: int, name: str = "") -> Seen:
    with contextlib.suppress(FileExistsError):
        os.mkdir(os.path.dirname(key))
    with open(name or key, "wb") as file:
        file.write(value(key, serial))
    return [(key, "put", serial)]


def put_by_rename(key: str, serial: int) -> Seen:
    seen = put(key, serial, f"{key}.{serial}.tmp")
    os.rename(f"{key}.{serial}.tmp", key)
    return seen


def get(key: str, _: int) -> Seen:
    with open(key, "rb") as file:
        data = file.read()
    serial = int(data.split()[0])
    assert data == value(key, serial), f"{key} has a torn or foreign value: {data[:80]!r}"
    return [(key, "got", serial)]


def unlink(key: str, _: int) -> Seen:
    os.unlink(key)
    return [(key, "unlinked", 0)]


def listing(key: str, _: int) -> Seen:
    return [(key, "listed", os.listdir(os.path.dirname(key)).count(os.path.basename(key)))]


def record(seed: int, first_serial: int, stop_file: str) -> list[tuple[int, int, str, str, int]]:
    """Makes calls below the working directory until `stop_file` exists."""
    chance = random.Random(seed)
    history = []
    for serial in itertools.takewhile(lambda _: not os.path.exists(stop_file), itertools.count(first_serial)):
        key = f"{chance.choice(TENANTS)}/{chance.choice(KEYS)}"
        call = chance.choice([put, put_by_rename, get, get, listing, listing, unlink])
        begun = time.monotonic_ns()
        try:
            seen = call(key, serial)
        except OSError as error:
            # A change that a removal has refused must have no effect, so it is not recorded.
            if error.errno == errno.ENOENT:
                seen = [] if call in (put, put_by_rename) else [(key, "missed", 0)]
            elif error.errno in (errno.ESTALE, errno.EBUSY) and call not in (get, listing):
                seen = []
            else:
                raise
        ended = time.monotonic_ns()
        history += [(begun, ended, *effect) for effect in seen]
    return history
