"""What the adapters tell routers."""

import contextlib
import threading
import tracemalloc

import fencefs
import pytest
from fencefs import _residency
from fencefs._residency import Residency
from mounts import collect, put, wait_for


class Watched:
    """A cache whose events a test can hold back, and whose lookups it sees."""

    def __init__(self, cache):
        self.cache, self.stats, self.lookups, self.polls = cache, cache.stats, [], 0
        self.held, self.holds = [], False

    def events(self):
        self.polls += 1
        self.held += self.cache.events()
        if self.holds:
            return []
        events, self.held = self.held, []
        return events

    def contains(self, keys, background):
        assert background
        self.lookups.append((keys, found := self.cache.contains(keys, background=True)))
        return found

    def settle(self):
        start = self.polls
        wait_for(lambda: self.polls > start + 2)


@contextlib.contextmanager
def following(path, **options):
    with fencefs.Cache(path, events=True, **options) as cache, contextlib.closing(Residency(watched := Watched(cache))) as residency:
        yield cache, watched, residency


def test_residency_reports_exactly_the_keys_that_are_gone(mounts):
    drives, keys = [mounts(), mounts()], list("abcdefgh")
    with fencefs.Cache([drive.tenant for drive in drives], events=True) as cache:
        residency = Residency(cache)
        assert all(put(cache, keys))
        residency.add((key, key) for key in [*keys, "gone before it was added"])
        assert collect(residency.take, 10)[8:] == [(True, "gone before it was added"), (False, "gone before it was added")]
        shares = [sorted(path.name for path in drive.tenant.iterdir()) for drive in drives]
        drives[0].remove_all()
        assert sorted(collect(residency.take, len(shares[0]))) == [(False, key) for key in shares[0]]
        drives[1].evict_all()
        assert sorted(collect(residency.take, len(shares[1]))) == [(False, key) for key in shares[1]]
        residency.close()


def test_a_key_that_is_stored_again_before_its_eviction_is_read_is_not_lost(mounts):
    mount = mounts()
    with following(mount.tenant) as (cache, watched, residency):
        assert all(put(cache, ["again", "gone"]))
        residency.add([("again", 1), ("gone", 2)])
        watched.settle()
        watched.holds = True
        mount.evict_all()
        wait_for(lambda: len(watched.held) == 2)
        assert all(put(cache, ["again"]))
        residency.add([("again", 1)])
        watched.holds = False
        changes = collect(residency.take, 3)
        watched.settle()
        assert changes + residency.take() == [(True, 1), (True, 2), (False, 2)]


def test_the_eviction_of_an_old_key_costs_the_mount_no_miss(mounts, monkeypatch):
    monkeypatch.setattr(_residency, "_RECENT_SECONDS", 0)
    mount = mounts()
    with following(mount.tenant) as (cache, watched, residency):
        assert all(put(cache, ["old"]))
        residency.add([("old", 1)])
        watched.settle()
        misses = mount.status()["misses"]
        mount.evict_all()
        assert collect(residency.take, 2) == [(True, 1), (False, 1)] and mount.status()["misses"] == misses


def test_a_failed_lookup_is_repeated_and_is_no_loss(mounts):
    mount = mounts()
    with following(mount.tenant, timeout=0.5) as (cache, watched, residency):
        assert wait_for(lambda: put(cache, ["there"]) == [True])
        with mount.suspended():
            residency.add([("there", 1), ("absent", 2)])
            wait_for(lambda: any(any(found.failed) for _, found in watched.lookups))
            watched.settle()
            assert residency.take() == [(True, 1), (True, 2)]
        assert collect(residency.take, 1) == [(False, 2)]
        watched.settle()
        assert residency.take() == []


def test_the_keys_that_went_in_a_gap_of_the_feed_are_lost(mounts):
    mount = mounts()
    with following(mount.tenant) as (cache, watched, residency):
        assert all(put(cache, ["kept", "gone"]))
        residency.add([("kept", 1), ("gone", 2)])
        watched.settle()
        (mount.tenant / "gone").unlink()
        mount.kill()
        mount.start()
        assert collect(residency.take, 3)[2:] == [(False, 2)]
        watched.settle()
        assert residency.take() == []


def test_a_key_that_another_program_unlinked_is_lost_once_it_is_missed(mounts):
    mount = mounts()
    with following(mount.tenant) as (cache, watched, residency):
        assert all(put(cache, ["a", "b"]))
        residency.add([("a", 1), ("b", 2)])
        watched.settle()
        (mount.tenant / "a").unlink()
        residency.doubt(["a", "b", "never announced"])
        assert collect(residency.take, 3)[2:] == [(False, 1)]


def test_a_key_is_announced_once_and_again_after_a_reset():
    with contextlib.closing(Residency(Full())) as residency:
        assert [residency.add((key, key) for key in keys) for keys in ("ab", "abc")] == [2, 1]
        assert residency.take() == [(True, key) for key in "abc"]
        residency.note_reset()
        assert [residency.add((key, key) for key in "ab") for _ in range(2)] == [2, 0]
        assert residency.take() == [(False, "a"), (False, "b"), (True, "a"), (True, "b")]


def test_beyond_the_limit_the_ends_of_the_least_used_prompts_are_withdrawn(caplog):
    with contextlib.closing(Residency(Full(), limit=5)) as residency:
        for prompt in ("ab", "klm"):
            residency.add((key, key) for key in prompt)
        residency.use("ab")
        residency.add((key, key) for key in "xy")
        assert [key for is_present, key in residency.take() if not is_present] == ["m", "l"]
    assert "raise max_announced_blocks" in caplog.text


@pytest.mark.parametrize("option", [0, True, "5", 1.5])
def test_the_limit_is_a_positive_whole_number(option):
    with pytest.raises(ValueError, match="max_announced_blocks must be"):
        _residency.limit_of(option)


class Full:
    """A cache that has every key, and that reports a gap in the feed when told."""

    def __init__(self):
        self.looked_up, self.longest, self.gap = 0, 0, threading.Event()

    def stats(self):
        return {"drives": [{}]}

    def events(self):
        if not self.gap.is_set():
            return []
        self.gap.clear()
        return [fencefs.Event("missed", None, None)]

    def contains(self, keys, background):
        self.looked_up, self.longest = self.looked_up + len(keys), max(self.longest, len(keys))
        return type("Found", (list,), {"failed": [False] * len(keys)})([True] * len(keys))


@pytest.mark.parametrize("engine", ["vllm", "sglang", "lmcache"])
def test_a_key_costs_at_most_300_bytes(engine):
    """With the names and tags of each adapter. The count is just past a growth of the tables, and all keys are recent."""
    count, cache, key = 22_000, Full(), object()
    entry, shorten = {
        "vllm": (lambda n: (name := f"{n:072x}", name), lambda tag: tag),
        "sglang": (lambda n: (f"{n:064x}", ([1 << 62 | n], list(range(64)))), lambda event: event[0][0]),
        "lmcache": (lambda n: (f"meta-llama/Llama-3.1-8B-Instruct@01000100@0@{n:064x}.01234567", key), lambda tag: tag),
    }[engine]
    tracemalloc.start()
    try:
        with contextlib.closing(Residency(cache, shorten)) as residency:
            for start in range(0, count, 1000):
                residency.add(map(entry, range(start, start + 1000)))
                residency.take()
            wait_for(lambda: cache.looked_up == count)
            cache.gap.set()
            wait_for(lambda: cache.looked_up == 2 * count)
            used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    print(f"{engine}: {used // count} bytes a key")
    assert used <= 300 * count and cache.longest <= 512
