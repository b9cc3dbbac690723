"""The operations of the part `age`. They run in the client's process, and each leaves the number of keys as it was."""

import contextlib
import functools
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

from benchlib.removal import remove_all
from benchlib.shapes import SGLANG, VLLM, Backend, aligned
from benchlib.user import as_root, as_user

TENANT = "team"
VALUE = aligned(bytes(4096))
# The keys of one call of the library.
BATCH = 32

# It gets the mountpoint, and how many operations to make.
Work = Callable[[str, int], None]


def as_engine(work: Work, mountpoint: str, count: int) -> None:
    with as_user():
        work(mountpoint, count)


def new_name() -> str:
    return os.urandom(32).hex()


def put(backend: Backend, mountpoint: str, count: int) -> None:
    for _ in range(count):
        backend.put(backend.path(f"{mountpoint}/{TENANT}", new_name()), VALUE)


put_flat = functools.partial(put, SGLANG)
put_spread = functools.partial(put, VLLM)


def get(mountpoint: str, count: int) -> None:
    path = SGLANG.path(f"{mountpoint}/{TENANT}", new_name())
    SGLANG.put(path, VALUE)
    for _ in range(count):
        SGLANG.get(path, VALUE)
    os.unlink(path)


def miss(mountpoint: str, count: int) -> None:
    for _ in range(count):
        os.access(SGLANG.path(f"{mountpoint}/{TENANT}", new_name()), os.F_OK)


def list_new_directories(mountpoint: str, count: int) -> None:
    """The daemon remembers the positions of deleted entries only in a directory that was listed."""
    os.listdir(f"{mountpoint}/{TENANT}")
    for _ in range(count):
        path = f"{mountpoint}/{TENANT}/{new_name()}"
        os.mkdir(path)
        os.listdir(path)
        os.rmdir(path)


def fill_and_clear(mountpoint: str, tenant: str) -> None:
    SGLANG.put(SGLANG.path(f"{mountpoint}/{tenant}", new_name()), VALUE)
    remove_all(mountpoint, tenant)


def clear_one_tenant(mountpoint: str, count: int) -> None:
    with as_root():
        for _ in range(count):
            fill_and_clear(mountpoint, "default")


def clear_new_tenants(mountpoint: str, count: int) -> None:
    """Does what the Kubernetes driver does for each volume."""
    with as_root():
        for _ in range(count):
            tenant = f"pvc-{new_name()[:36]}"
            os.mkdir(f"{mountpoint}/{tenant}")
            fill_and_clear(mountpoint, tenant)
            os.rmdir(f"{mountpoint}/{tenant}")


class Library:
    """One cache of the library, which stays open from call to call."""

    cache: Any = None

    @classmethod
    def open(cls, installed: str, mountpoint: str) -> None:
        sys.path.insert(0, installed)
        library = importlib.import_module("fencefs")
        with as_user():
            cls.cache = library.Cache(f"{mountpoint}/{TENANT}", events=True)

    @classmethod
    def close(cls) -> None:
        cls.cache.close()

    @classmethod
    def use(cls, _: str, count: int) -> None:
        """Looks up, puts, gets, touches, retains and releases `count` new keys."""
        values = [aligned(bytes(len(VALUE))) for _ in range(BATCH)]
        with contextlib.ExitStack() as undo:
            for value in values:
                undo.enter_context(value)
            for first in range(0, count, BATCH):
                keys = [new_name() for _ in range(min(BATCH, count - first))]
                cls.cache.contains(keys)
                if not all(cls.cache.put(keys, values[:len(keys)])):
                    raise OSError("a put of the library has failed")
                cls.cache.get(keys, values[:len(keys)])
                cls.cache.submit_touch(keys)
                cls.cache.retain(keys, 60)
                cls.cache.release(keys)
                cls.cache.drain()
                cls.cache.completions()
                cls.cache.events()
