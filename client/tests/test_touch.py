"""Touches: they are uses and postpone an expiry, and they are neither hits nor misses."""

import os
import time

import fencefs
import pytest
from mounts import PATIENCE, SIZE, add, load, names, put, python


def counts(mount):
    status = mount.status()
    return status["hits"], status["misses"], status["tenants"][0]["read_bytes"]


@pytest.mark.parametrize("namespace", [None, "model/one"])
def test_a_touch_is_neither_a_hit_nor_a_miss(mounts, namespace):
    # More keys, and more bytes of names, than one ioctl takes.
    drives, keys = [mounts(), mounts()], names("k", 100) + names("long/" * 60, 60)
    with fencefs.Cache([drive.tenant for drive in drives], namespace=namespace) as cache:
        assert not any(cache.touch(keys)) and [counts(drive) for drive in drives] == [(0, 0, 0)] * 2
        assert all(put(cache, keys[::2], 10))
        before = [counts(drive) for drive in drives]
        touched = cache.touch([*keys, *names("never asked", 70)])
        assert touched == [True, False] * 80 + [False] * 70 and not any(touched.failed)
        assert [counts(drive) for drive in drives] == before


def test_a_touch_postpones_an_expiry_and_an_add_does_not(mount):
    keys, old = ["touched", "put again"], int(time.time()) - 3000
    mount.run("quota", mount.root, "--tenant", "default", "--ttl", "1h")
    with fencefs.Cache(mount.tenant) as cache:
        assert all(add(cache, keys))
        for key in keys:
            os.utime(mount.tenant / key, (old, old))
        assert cache.touch(keys[:1]) == add(cache, keys[1:]) == [True]
        assert [(mount.tenant / key).stat().st_mtime > old for key in keys] == [True, False]


@pytest.mark.parametrize(("mode", "is_postponed"), [(0o644, False), (0o666, True)])
def test_another_users_touch_and_add_are_uses_and_no_hits(mounts, mode, is_postponed):
    mount, keys = mounts("--evict", "lru", "--size", 100 * (SIZE * 5 // 2)), ["touched", "put again", "unused-0", "unused-1"]
    with fencefs.Cache(mount.tenant) as cache:
        assert all(add(cache, keys))
    old = int(time.time()) - 60
    for key in keys:
        os.setxattr(mount.tenant / key, "user.fencefs.ttl", b"3600")
        os.utime(mount.tenant / key, (old, old))
        os.chmod(mount.tenant / key, mode)
    mount.tenant.chmod(0o1777)
    before = counts(mount)
    code = """
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert cache.touch(["touched", "absent"]) == [True, False] and add(cache, ["put again"]) == [True]
"""
    with python(code, mount.root) as process:
        assert process.wait(PATIENCE) == 0
    assert counts(mount) == before
    assert [(mount.tenant / key).stat().st_mtime > old for key in keys[:2]] == [is_postponed, False]
    # After a restart no value is protected as just written.
    mount.run("umount", mount.root)
    mount.start()
    (mount.root / ".fencefs/control").write_text("evict to=1\n")
    assert sorted(os.listdir(mount.tenant)) == ["put again", "touched"]


def test_another_caches_touch_does_not_hide_a_damaged_value(mount):
    with fencefs.Cache(mount.tenant) as reader, fencefs.Cache(mount.tenant) as other:
        assert put(other, ["k"], 10) == [True]
        os.setxattr(mount.tenant / "k", "user.fencefs.ttl", b"3600")
        os.utime(mount.tenant / "k", (time.time() - 60,) * 2)
        assert load(reader, ["k"]) == [False] and other.touch(["k"]) == [True] and reader.contains(["k"]) == [False]
