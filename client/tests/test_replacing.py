"""`put` stores the bytes that it is given, and `add` keeps those that are there."""

import os
from collections.abc import Callable
from pathlib import Path

import fencefs
import pytest
from mounts import Mount, names, states, wait_for


def values(cache: fencefs.Cache, keys: list[str], size: int = 3) -> list[bytearray]:
    buffers = [bytearray(size) for _ in keys]
    assert all(cache.get(keys, buffers))
    return buffers


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_put_replaces_and_an_add_does_not(mounts: Callable[..., Mount], tmp_path: Path, is_plain: bool) -> None:
    with fencefs.Cache(tmp_path if is_plain else mounts().tenant, events=True) as cache:
        assert cache.put(["a"], [b"old"]) == cache.submit_put(["a"], [b"new"]).wait().results == [True]
        added = cache.add(["a", "b"], [b"add", b"add"])
        assert added == [True, True] and added.bytes == 3 and values(cache, ["a", "b"]) == [b"new", b"add"]
        assert cache.put(["a"], [b"longer"]) == [True] and values(cache, ["a"], 6) == [b"longer"]
        stats = cache.stats()
        assert (stats["put"]["keys"], stats["drives"][0]["damaged"], cache.events()) == (5, 0, [])


def test_a_replaced_key_keeps_its_pin(mount: Mount) -> None:
    with fencefs.Cache(mount.tenant) as cache:
        assert cache.put(["a"], [b"old"]) == [True]
        os.setxattr(mount.tenant / "a", "user.fencefs.pin", b"1")
        assert cache.put(["a"], [b"new"]) == [True] and values(cache, ["a"]) == [b"new"]
    assert os.getxattr(mount.tenant / "a", "user.fencefs.pin") == b"1" and os.listdir(mount.tenant) == ["a"]


def test_a_put_that_is_overtaken_still_stores_its_bytes(mount: Mount) -> None:
    """Both values of a key are written before the first is linked, so the second finds the name taken."""
    keys = names("k", 4)
    with fencefs.Cache(mount.tenant) as cache:
        stored = cache.put(keys * 2, [b"one"] * 4 + [b"two"] * 4)
        assert all(stored) and stored.bytes == 24 and values(cache, keys) == [b"two"] * 4


def test_a_put_leaves_no_older_copy_on_another_drive(mounts: Callable[..., Mount]) -> None:
    drives, keys = [mounts() for _ in range(3)], names("k", 20)
    for drive, old in zip(drives, [b"old", b"old", b"other length"], strict=True):
        for key in keys:
            (drive.tenant / key).write_bytes(old)
    with fencefs.Cache([drive.tenant for drive in drives]) as cache:
        assert all(cache.put(keys, [b"new"] * 20))
    assert [path.read_bytes() for drive in drives for path in drive.tenant.iterdir()] == [b"new"] * 20


def test_a_put_fails_while_a_drive_may_have_an_older_value(mounts: Callable[..., Mount]) -> None:
    drives, keys = [mounts(), mounts()], names("k", 20)
    with fencefs.Cache([drive.tenant for drive in drives], timeout=4) as cache:
        assert all(cache.put(keys, [b"old"] * 20))
        drives[0].kill()
        stored = cache.put(keys, [b"new"] * 20)
        assert not any(stored) and all(stored.failed) and values(cache, keys) == [b"new"] * 20
        drives[0].start()
        wait_for(lambda: states(cache) == ["ready", "ready"])
        assert all(cache.put(keys, [b"new"] * 20))
    assert [path.read_bytes() for drive in drives for path in drive.tenant.iterdir()] == [b"new"] * 20


def test_a_drive_that_refuses_a_value_fails_the_put_only_if_it_keeps_an_older_one(mounts: Callable[..., Mount]) -> None:
    drives, keys, large = [mounts(), mounts()], names("k", 30), bytes(3 << 19)
    drives[0].run("quota", drives[0].root, "--tenant", "default", "1MiB")
    drives[1].run("quota", drives[1].root, "--tenant", "default", "2MiB")
    (drives[0].tenant / "old").write_bytes(b"old")
    with fencefs.Cache([drive.tenant for drive in drives]) as cache:
        assert [cache.put([key], [large])[0] for key in ("old", *keys)] == [False] + [True] * 30
