"""What the library repairs or works around: damaged values, hung disks, O_DIRECT that fails, and small stores."""

import contextlib
import ctypes
import mmap
import os

import fencefs
import pytest
from mounts import PATIENCE, SIZE, add, aligned, collect, load, loop_disk, names, put, python, run, states, value, wait_for

MEMFD_SECRET = 447


@pytest.mark.parametrize("length", [0, SIZE - 1, SIZE + 4096])
def test_a_value_of_another_length_is_missing_until_a_put_replaces_it(mount, caplog, length):
    keys = names("k", 3)
    with fencefs.Cache(mount.tenant, events=True) as cache:
        assert all(add(cache, keys))
        os.truncate(mount.tenant / "k-1", length)
        loaded = load(cache, keys)
        assert loaded == cache.contains(keys) == cache.touch(keys) == [True, False, True] and not any(loaded.failed)
        assert f'k-1" has {length} bytes' in caplog.text and cache.events() == [("evicted", "k-1", "damaged")]
        assert add(cache, keys).bytes == SIZE and all(cache.contains(keys) + load(cache, keys))
        assert cache.stats()["drives"][0]["damaged"] == 1


def test_a_replaced_value_keeps_its_pin_and_its_time_to_live(mount):
    path = mount.tenant / "pinned"
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, ["pinned", "plain"], 10))
        mount.run("pin", path)
        os.setxattr(path, "user.fencefs.ttl", b"3600")
        assert put(cache, ["pinned", "plain"]).bytes == 2 * SIZE
        assert [os.getxattr(path, f"user.fencefs.{name}") for name in ("pin", "ttl")] == [b"1", b"3600"]
        assert os.getxattr(mount.tenant / "plain", "user.fencefs.pin") == b"0"
        assert mount.status()["pinned_bytes"] == path.stat().st_blocks * 512


def test_a_pinned_value_is_replaced_when_two_of_it_could_not_be_pinned(mounts):
    mount, size = mounts("--size", "16MiB"), 6 << 20
    # With a second tenant, a user may pin half of the quota.
    (mount.root / "other").mkdir()
    os.chown(mount.tenant, 1234, 1234)
    code = f"""
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert put(cache, ["k"], {size} - 1) == [True]
    os.setxattr("/default/k", "user.fencefs.pin", b"1")
    assert put(cache, ["k"], {size}) == load(cache, ["k"], {size}) == [True]
"""
    with python(code, mount.root) as process:
        assert process.wait(PATIENCE) == 0
    assert os.getxattr(mount.tenant / "k", "user.fencefs.pin") == b"1"


@pytest.mark.parametrize("passthrough", ["auto", "off"])
def test_a_replacement_beyond_the_limit_on_pins_fails(mounts, passthrough):
    mount, size = mounts("--size", "16MiB", "--passthrough", passthrough), 9 << 20
    (mount.root / "other").mkdir()
    os.chown(mount.tenant, 1234, 1234)
    code = f"""
import logging
logging.basicConfig(stream=sys.stdout)
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert put(cache, ["k"], 10) == [True]
    os.setxattr("/default/k", "user.fencefs.pin", b"1")
    os.setxattr("/default/k", "user.fencefs.ttl", b"3600")
    assert put(cache, ["k"], {size}) == [False] and load(cache, ["k"], 10) == [True]
"""
    with python(code, mount.root) as process:
        assert "quota exceeded" in process.communicate(timeout=PATIENCE)[0] and process.returncode == 0
    assert [os.getxattr(mount.tenant / "k", f"user.fencefs.{name}") for name in ("pin", "ttl")] == [b"1", b"3600"]


def test_a_repair_by_another_cache_is_noticed(mount, caplog):
    with fencefs.Cache(mount.tenant) as reader, fencefs.Cache(mount.tenant) as writer:
        assert add(writer, ["k"], 10) == [True] and load(reader, ["k"]) == [False]
        assert add(writer, ["k"]) == reader.contains(["k"]) == load(reader, ["k"]) == [True]
    assert "was replaced" in caplog.text


def test_a_get_with_a_wrong_buffer_loses_nothing(mount):
    with fencefs.Cache(mount.tenant) as cache:
        assert put(cache, ["k"]) == [True] and load(cache, ["k"], 2 * SIZE) == [False]
        assert load(cache, ["k"]) == cache.contains(["k"]) == [True]


def test_an_unreadable_value_is_replaced(mounts):
    mount = mounts()
    os.chown(mount.tenant, 1234, 1234)
    code = """
import logging
logging.basicConfig(stream=sys.stdout)
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert put(cache, ["k"]) == [True]
    os.chmod("/default/k", 0)
    assert load(cache, ["k"]).failed == [True] and cache.contains(["k"]) == [False]
    assert put(cache, ["k"]) == cache.contains(["k"]) == load(cache, ["k"]) == [True]
"""
    with python(code, mount.root) as process:
        assert "is unreadable" in process.communicate(timeout=PATIENCE)[0] and process.returncode == 0


def test_a_hung_disk_is_noticed_while_lookups_go_on(mounts, tmp_path):
    keys, below = names("k", 8), mounts("--passthrough", "off")
    with loop_disk(below.tenant / "image", tmp_path / "disk") as disk:
        mount = mounts(disk=disk)
        with fencefs.Cache(mount.tenant) as cache:
            assert all(put(cache, keys) + cache.contains(keys))
        run("sync", "--file-system", disk)
        with fencefs.Cache(mount.tenant, timeout=0.5, depth=2) as cache:
            with below.suspended():
                cache.submit_get(keys[:4], [fencefs.aligned_buffer(SIZE) for _ in range(4)])
                queued = cache.submit_get(keys[4:], [fencefs.aligned_buffer(SIZE) for _ in range(4)])
                wait_for(lambda: cache.contains(keys) and queued.done())
                assert all(queued.wait().results.failed + cache.contains(keys).failed) and states(cache) == ["stalled"]
            wait_for(lambda: all(load(cache, keys)))
        mount.run("umount", mount.root)


def test_a_cache_that_is_opened_during_a_pause_comes_back(mounts, caplog):
    mount = mounts()
    with mount.suspended():
        cache = fencefs.Cache(mount.tenant, timeout=0.2)
        assert put(cache, ["k"]).failed == [True] and "is stalled" in caplog.text
    with cache:
        wait_for(lambda: states(cache) == ["ready"])
        wait_for(lambda: put(cache, ["k"]) == load(cache, ["k"]) == [True])


@pytest.mark.parametrize("call", ["put", "get"])
def test_memory_that_cannot_be_pinned_is_moved_without_o_direct(mount, caplog, call):
    descriptor = ctypes.CDLL(None).syscall(MEMFD_SECRET, 0)
    if descriptor < 0:
        pytest.skip("needs memfd_secret(2)")
    os.ftruncate(descriptor, SIZE)
    secret, keys = mmap.mmap(descriptor, SIZE), names("k", 4)
    os.close(descriptor)
    with fencefs.Cache(mount.tenant) as cache:
        if call == "put":
            secret[:] = value("k")
            assert all(cache.put(keys, [secret] * 4))
        else:
            assert all(cache.put(keys, [aligned(value("k"))] * 4) + cache.get(keys, [secret] * 4))
    assert {path.read_bytes() for path in mount.tenant.iterdir()} == {secret[:]} == {value("k")}
    assert "direct=False" in caplog.text or mount.status()["passthrough"]


def test_memory_that_is_gone_fails_only_its_key(mount, tmp_path):
    with open(tmp_path / "memory", "w+b") as file, fencefs.Cache(mount.tenant) as cache:
        file.truncate(SIZE)
        gone = mmap.mmap(file.fileno(), SIZE)
        file.truncate(0)
        assert cache.put(["gone", "k"], [gone, value("k")]) == [False, True] and cache.get(["k"], [gone]).failed == [True]
        assert cache.contains(["gone", "k"]) == load(cache, ["gone", "k"]) == [False, True]


def test_a_small_store_takes_every_value_that_fits(mounts):
    mount, content = mounts("--size", "8MiB", "--passthrough", "off"), aligned(value("any", 3 << 20))
    with fencefs.Cache(mount.tenant) as cache:
        assert all(cache.put(names("k", 12), [content] * 12))


def test_a_feed_that_cannot_be_opened_gives_a_warning_and_is_opened_later(mounts, caplog):
    mount = mounts()
    with contextlib.ExitStack() as others:
        for _ in range(64):
            others.enter_context(open(mount.tenant / ".fencefs/events"))
        with fencefs.Cache(mount.tenant, events=True) as cache:
            assert "too many times" in caplog.text
            others.close()
            assert collect(cache.events, 1) == [("missed", None, None)]
    assert not [fd for fd in os.scandir("/proc/self/fd") if os.readlink(fd).endswith(".fencefs/events")]
