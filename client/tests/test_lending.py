"""Gets through lent descriptors, lookups from the index, and the paths that remain.

FENCEFS_TEST_STORM_KILLS=N makes the storm N / 8 rounds long instead of two.
"""

import concurrent.futures
import contextlib
import os
import random
import resource
import runpy
import signal
import threading
from pathlib import Path

import fencefs
import pytest
from mounts import KERNEL, PRESET, SIZE, load, names, put, value, wait_for

# tmpfs has no idmapped mounts before that.
pytestmark = pytest.mark.skipif(KERNEL < (6, 3), reason="needs Linux 6.3")
Channel = runpy.run_path(Path(__file__).parents[2] / "mount-tests/engines/lending.py")["Channel"]
MIB = 1 << 20


def borrowed(cache):
    return cache.stats()["drives"][0]["borrowed_bytes"]


def wait_until_borrowed(cache, keys, size=SIZE):
    """A key is opened by its path until the daemon has handled its writer's close, and for a second after a refusal."""

    def is_all_borrowed():
        before = borrowed(cache)
        assert all(load(cache, keys, size))
        return borrowed(cache) - before == len(keys) * size

    wait_for(is_all_borrowed)


def reload(mount, *options):
    drive = next(filter(os.path.ismount, mount.store.parents))
    mount.run("mount", mount.store, mount.root, f"--require-drive={drive}", PRESET, "--no-keep-awake", "--reload", *mount.options, *options)


def test_a_prompt_is_borrowed_and_counts_each_miss_and_hit_once(mount):
    keys = names("k" * 200, 100)
    with fencefs.Cache(mount.tenant) as cache:
        before = mount.status()["misses"]
        assert not any(cache.contains(keys) + cache.contains(keys) + load(cache, keys))
        assert all(put(cache, keys)) and all(cache.contains(keys))
        assert (mount.status()["misses"] - before, mount.status()["hits"]) == (100, 0)
        assert load(cache, ["none", *keys]) == [False] + [True] * 100 and mount.status()["hits"] == 100
        wait_until_borrowed(cache, keys)
        # The cache still has its channel.
        mount.run("umount", mount.root)


def test_what_the_daemon_does_not_lend_is_read_by_its_path(mounts):
    mount, keys = mounts(), names("k", 40)
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys))
        wait_until_borrowed(cache, keys)
        (mount.tenant / keys[30]).chmod(0o600)
        before = borrowed(cache)
        assert all(load(cache, keys)) and borrowed(cache) - before == 38 * SIZE
        (mount.tenant / keys[30]).chmod(0o644)

        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        buffers = [bytearray(SIZE) for _ in keys[:1] * 32]
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + 8, limits[1]))
        try:
            # The kernel drops the descriptors that do not fit.
            hits = cache.get(keys[:32], buffers)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert hits[0] and all(buffer == value(key) for key, buffer, hit in zip(keys, buffers, hits, strict=False) if hit)

        reload(mount, "--no-lending")
        before = borrowed(cache)
        assert all(load(cache, keys)) and borrowed(cache) == before
        reload(mount)
        wait_until_borrowed(cache, keys)


def test_a_storm_loses_no_byte_and_a_hoarder_costs_its_neighbour_nothing(mounts):
    mount, stop, rounds = mounts("--size=24MiB"), threading.Event(), int(os.environ.get("FENCEFS_TEST_STORM_KILLS", 16)) // 8
    for tenant, limit in [("guarded", "reserve=8MiB"), ("busy", "bytes=4MiB"), ("hoarder", "bytes=4MiB")]:
        (mount.root / tenant).mkdir()
        (mount.root / ".fencefs/control").write_text(f"quota tenant={tenant} {limit}\n")
    guarded, busy, hoarder = (fencefs.Cache(mount.root / tenant) for tenant in ("guarded", "busy", "hoarder"))
    kept, hoard, refusals = names("kept", 24), {}, []
    assert all(put(guarded, kept, MIB // 4))

    def read_kept():
        hits = load(guarded, kept, MIB // 4)
        assert all(hit or failed for hit, failed in zip(hits, hits.failed, strict=True)), "only a kill excuses a False"

    def churn():
        keys = names(random.randrange(12), 16)
        put(busy, keys)
        load(busy, keys)

    def hoard_one():
        key = f"h-{random.getrandbits(64)}"
        if (stored := put(hoarder, [key], MIB)).error and "room" in str(stored.error):
            refusals.append(key)
        with contextlib.suppress(OSError, ValueError), (channel := Channel(mount.root / "hoarder")).socket:
            hoard.update({fd: key for fd in channel.borrow([key]) if isinstance(fd, int)})

    def repeat(step):
        while not stop.wait(0.005):
            step()

    def wait_for_loads():
        before = [borrowed(guarded), borrowed(busy)]
        wait_for(lambda: any(each.done() for each in running) or borrowed(guarded) > before[0] and borrowed(busy) > before[1])

    with guarded, busy, hoarder, concurrent.futures.ThreadPoolExecutor() as pool:
        running = [pool.submit(repeat, step) for step in (read_kept, churn, hoard_one)]
        try:
            for _ in range(rounds):
                reload(mount)
                wait_for_loads()
                busy.clear()
                os.kill(daemon := mount.pid(), signal.SIGKILL)
                wait_for(lambda daemon=daemon: mount.has_ended(daemon))
                wait_for_loads()
            wait_for(lambda: refusals)
        finally:
            stop.set()
        for each in running:
            each.result()
        assert all(load(guarded, kept, MIB // 4)) and all(put(guarded, ["new"], MIB))
        tenants = lambda: {tenant["name"]: tenant for tenant in mount.status()["tenants"]}  # noqa: E731
        assert tenants()["guarded"]["evicted_keys"] == 0 and tenants()["hoarder"]["open_bytes"] >= 2 * MIB
        assert len(hoard) < 16, "it is refused soon after it holds its own quota"
        for fd, key in hoard.items():
            with open(fd, "rb") as file:
                assert file.read() == value(key, MIB)
        wait_for(lambda: tenants()["hoarder"]["open_bytes"] == 0)
        assert all(put(hoarder, ["again"], MIB))
