"""A value that differs from its checksum is a miss and is deleted, and no sound value is."""

import mmap
import os
import signal
from pathlib import Path

import fencefs
import pytest
from mounts import KERNEL, PATIENCE, SIZE, Mount, add, load, names, put, python, value, wait_for
from records import flip_bit, record_of, stored_checksum


def damaged(cache: fencefs.Cache) -> int:
    return int(cache.stats()["drives"][0]["damaged"])


def summed_record(mount: Mount, key: str) -> Path:
    """A record gets its checksum when the daemon has handled its writer's close."""
    wait_for(lambda: stored_checksum(mount.tenant / key))
    return record_of(mount, key)


@pytest.mark.parametrize("options", [[], ["--no-lending"], ["--no-lending", "--passthrough=off"], ["--checksum=on"]], ids=str)
@pytest.mark.parametrize("direct", [True, False])
def test_a_flipped_bit_is_a_counted_miss_and_its_value_is_deleted(mounts, options, direct):
    mount, keys, size = mounts(*options), names("k", 3), 5 << 19
    with fencefs.Cache(mount.tenant, direct=direct) as cache:
        assert all(put(cache, keys, size))
        flip_bit(summed_record(mount, "k-1"), 8 * size - 1)
        loaded = load(cache, keys, size)
        assert loaded == [True, False, True] and not any(loaded.failed)
        assert cache.stats()["get"]["misses"] == 1 and 1 in (damaged(cache), mount.status()["quarantined"])
        assert sorted(os.listdir(mount.tenant)) == ["k-0", "k-2"]
        assert add(cache, keys, size).bytes == size and all(load(cache, keys, size))


@pytest.mark.parametrize("writes", [b"atomic", b"plain"])
def test_a_replacement_has_the_checksum_of_its_own_bytes(mount, writes, caplog):
    os.setxattr(mount.tenant, "user.fencefs.writes", writes)
    with fencefs.Cache(mount.tenant, events=True) as cache:
        assert cache.put(["k"], [bytes(SIZE)]) == put(cache, ["k"]) == [True]
        record = summed_record(mount, "k")
        assert load(cache, ["k"]) == [True]
        flip_bit(record, 0)
        assert load(cache, ["k"]) == [False] and not (mount.tenant / "k").exists()
        assert cache.events() == [("evicted", "k", "damaged")] and "differs from its checksum" in caplog.text


@pytest.mark.parametrize("size", [1, 17, 241, 4097, (1 << 20) + 5])
def test_the_library_and_the_mount_compute_the_same_checksum(mounts, size):
    stating, summing, content = mounts(), mounts("--checksum=on"), value("k", size)
    (summing.tenant / "k").write_bytes(content)
    expected = wait_for(lambda: stored_checksum(summing.tenant / "k"))
    with fencefs.Cache(stating.tenant) as cache:
        assert all(cache.put(["whole", "pieces"], [content, [content[: size // 3], content[size // 3 :]]]))
    for key in ("whole", "pieces"):
        summed_record(stating, key)
        assert stored_checksum(stating.tenant / key) == expected


def test_an_edited_value_and_one_without_a_checksum_load(mount):
    (mount.tenant / "foreign").write_bytes(value("foreign"))
    with fencefs.Cache(mount.tenant) as cache:
        assert cache.put(["edited"], [bytes(SIZE)]) == [True]
        summed_record(mount, "edited")
        with open(mount.tenant / "edited", "r+b", buffering=0) as file:
            file.write(value("edited"))
            assert load(cache, ["edited"]) == [True]
        assert all(load(cache, ["edited", "foreign"])) and damaged(cache) == 0


def test_the_option_turns_summing_and_verifying_off(mount):
    with fencefs.Cache(mount.tenant) as summing, fencefs.Cache(mount.tenant, checksum=False) as trusting:
        assert put(trusting, ["unsummed"]) == put(summing, ["summed"]) == [True]
        flip_bit(summed_record(mount, "summed"), 0)
        assert trusting.get(["summed"], [bytearray(SIZE)]) == [True]
        assert stored_checksum(mount.tenant / "unsummed") is None


def test_a_buffer_that_is_overwritten_meanwhile_costs_no_value(mount):
    buffer = mmap.mmap(-1, SIZE)
    with fencefs.Cache(mount.tenant) as cache:
        assert put(cache, ["k"], 2 * SIZE) == [True]
        summed_record(mount, "k")
        # The value's second half overwrites its first.
        assert cache.get(["k"], [[buffer, buffer]]) == [False]
        assert load(cache, ["k"], 2 * SIZE) == [True]


def test_a_reader_that_may_not_delete_takes_the_value_for_missing(mounts):
    mount = mounts()
    mount.tenant.chmod(0o755)
    with fencefs.Cache(mount.tenant) as cache:
        assert put(cache, ["k"]) == [True]
    flip_bit(summed_record(mount, "k"), 0)
    code = """
os.chroot(sys.argv[1])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/default") as cache:
    assert cache.contains(["k"]) == [True] and load(cache, ["k"]) == cache.contains(["k"]) == [False]
"""
    with python(code, mount.root) as process:
        assert process.wait(PATIENCE) == 0


@pytest.mark.skipif(KERNEL < (6, 3), reason="lending from tmpfs needs Linux 6.3")
def test_lending_goes_on_after_a_crash(mounts):
    mount, keys = mounts(), names("k", 4)
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys))
    records = [summed_record(mount, key) for key in keys]
    os.kill(daemon := mount.pid(), signal.SIGKILL)
    wait_for(lambda: mount.has_ended(daemon))
    flip_bit(records[0], 0)
    with fencefs.Cache(mount.tenant) as cache:
        assert load(cache, keys) == [False, True, True, True]
        assert cache.stats()["drives"][0]["borrowed_bytes"] == 3 * SIZE
