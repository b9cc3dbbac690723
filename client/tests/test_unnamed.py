"""Puts through unnamed files, what they cost the daemon, and the way without them."""

import errno
import os
import platform
import re

import fencefs
import pytest
from mounts import HAS_TMPFILE, KERNEL, load, names, put, python, value, wait_for

pytestmark = pytest.mark.skipif(not HAS_TMPFILE, reason="needs O_TMPFILE in FUSE")

# A seccomp filter of the process itself: call number `call` fails with `error` if its argument `at` has all of `bits`.
REFUSE = """
import ctypes, struct
call, at, bits, error = map(int, sys.argv[2:])
steps = [(0x20, 0, 0, 0), (0x15, 0, 4, call), (0x20, 0, 0, 16 + 8 * at), (0x54, 0, 0, bits), (0x15, 0, 1, bits),
         (0x06, 0, 0, 0x50000 | error), (0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
assert ctypes.CDLL(None).prctl(22, ctypes.c_ulong(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
"""
# The number of the call that opens a path and where its flags are, and the number of ioctl.
CALLS = {"x86_64": (2, 1, 16), "aarch64": (56, 2, 29)}


def requests(mount):
    text = (mount.root / ".fencefs/metrics").read_text()
    return {name: int(count) for name, count in re.findall(r'fencefs_request_duration_seconds_count\{\w+="(\w+)"\} (\d+)', text)}


def cost(mount, work, files):
    """The requests of `work` by kind. It closes so many files, and the kernel sends their last requests late."""
    before = requests(mount)
    assert all(work())
    after = wait_for(lambda: (now := requests(mount))["release"] > before["release"] + files and now)
    return {name: count - before.get(name, 0) for name, count in after.items()}


@pytest.mark.parametrize("checksum", [False, True])
def test_a_put_takes_four_requests_and_a_repeated_get_by_path_two_and_a_checksum_one_more(mounts, checksum):
    mount, keys = mounts("--no-lending"), names("k", 512)
    if not mount.status()["passthrough"]:
        pytest.skip("needs passthrough")
    with fencefs.Cache(mount.tenant, depth=8, direct=False, checksum=checksum) as cache:
        puts = cost(mount, lambda: put(cache, keys, 4096), len(keys))
        # Linux 6.18 forgets a directory's mode when a file is made in it, and asks again. Linux 7.3 does not.
        asked_again = min(puts.get("getattr", 0), len(keys)) if KERNEL < (7, 3) else 0
        # A busy machine links fewer files at once.
        assert sum(puts.values()) - puts["other"] - asked_again <= 4.2 * len(keys) and puts["other"] <= (0.5 + checksum) * len(keys), puts
        assert all(load(cache, keys, 4096))
        get = cost(mount, lambda: cache.contains(keys) + load(cache, keys, 4096), len(keys))
        assert sum(get.values()) <= (2.1 + checksum) * len(keys), get


def test_a_put_and_a_delete_of_one_key_do_not_open_the_status(mount):
    keys = names("k", 50)
    with fencefs.Cache(mount.tenant) as cache:
        before = requests(mount)
        for key in keys:
            assert all(put(cache, [key]) + cache.delete([key]))
        assert requests(mount)["read"] - before.get("read", 0) < len(keys)


def test_the_longest_keys_fill_several_batches_beside_stored_and_damaged_ones(mount):
    keys = [f"{number:k>1024}" for number in range(40)]
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys[10:12]) + put(cache, keys[20:22], 4096)) and sum(cache.contains(keys)) == 4
        assert all(put(cache, keys + keys[-2:])) and all(cache.contains(keys) + load(cache, keys))
    assert sorted(os.listdir(mount.tenant)) == sorted(keys)


@pytest.mark.skipif(platform.machine() not in CALLS, reason="needs the numbers of system calls")
@pytest.mark.parametrize("lacks", ["O_TMPFILE", "ioctl"])
def test_puts_work_without(mounts, lacks):
    mount, (opens, flags_at, ioctl) = mounts(), CALLS[platform.machine()]
    refusal = (opens, flags_at, os.O_TMPFILE, errno.EOPNOTSUPP) if lacks == "O_TMPFILE" else (ioctl, 1, 0xDF18FC03, errno.ENOTTY)
    with python(REFUSE + "assert all(put(fencefs.Cache(sys.argv[1]), names('k', 100)))", mount.tenant, *refusal) as process:
        assert process.wait() == 0
    assert requests(mount)["rename"] == 100
    assert {path.name: path.read_bytes() for path in mount.tenant.iterdir()} == {key: value(key) for key in names("k", 100)}


@pytest.mark.skipif(KERNEL < (6, 3), reason="lending from tmpfs needs Linux 6.3")
def test_a_lookup_and_a_get_take_one_request_for_each_slice(mount):
    keys = names("k", 512)
    with fencefs.Cache(mount.tenant) as cache:
        cost(mount, lambda: put(cache, keys, 4096), len(keys))
        get = cost(mount, lambda: cache.contains(keys) + load(cache, keys, 4096), 0)
        assert sum(get.values()) <= len(keys) / 8, get
