"""Random calls and faults on real mounts, checked against a model of which drive has which value.

FENCEFS_TEST_SEEDS=N runs N seeds instead of two.
"""

import os
import random
import signal

import fencefs
import pytest
from mounts import PATIENCE, add, load, names, states, suspend, wait_for

STEPS = 120
LENGTH = 8192
KEYS = names("k", 40)


class Model:
    def __init__(self, seed, mounts):
        self.random, self.mounts = random.Random(seed), mounts
        self.drives, self.down, self.caches = [], {}, []
        # By drive: the length of each file.
        self.files = {}
        self.add_drive()
        self.add_drive()

    def live(self):
        return [drive for drive in self.drives if drive not in self.down]

    def holders(self, key):
        return [drive for drive in self.live() if key in self.files[drive]]

    def is_intact(self, key):
        return any(self.files[drive][key] == LENGTH for drive in self.holders(key))

    def is_hung(self):
        return "hung" in self.down.values()

    def call(self, call, expected):
        """Repeats a call only on the cache with the short timeout, which a loaded machine can trip."""
        if not self.is_hung():
            assert (results := call(self.caches[0])) == expected
        else:
            (results,) = wait_for(lambda: [each] if (each := call(self.caches[1])) == expected else None)
        assert results.failed == [not result and bool(self.down) for result in results]
        return results

    def some_keys(self):
        return self.random.sample(KEYS, self.random.randint(1, 12))

    def put(self):
        keys = self.some_keys()
        missing = [key for key in keys if not self.is_intact(key)]
        results = self.call(lambda cache: add(cache, keys, LENGTH), [True] * len(keys))
        if self.is_hung():
            wait_for(lambda: not any(name.startswith(".") for drive in self.live() for name in os.listdir(drive.tenant)))
        written = []
        for drive in self.live():
            files = self.listing(drive)
            assert files.keys() >= self.files[drive].keys()
            written += [key for key, length in files.items() - self.files[drive].items()]
            self.files[drive] = files
        assert all(map(self.is_intact, keys)) and set(written) <= set(keys)
        assert self.is_hung() or (sorted(written), results.bytes) == (sorted(missing), LENGTH * len(missing))

    def get(self):
        keys = self.some_keys()
        expected = list(map(self.is_intact, keys))
        self.call(lambda cache: load(cache, keys, LENGTH), expected)
        # The get has met every damaged value that hides a miss.
        if not self.is_hung():
            self.call(lambda cache: cache.contains(keys), expected)

    def look_up(self):
        # Whether a damaged value is found depends on whether a get has met it.
        keys = [key for key in self.some_keys() if self.is_intact(key) or not self.holders(key)]
        call = self.random.choice([fencefs.Cache.contains, fencefs.Cache.touch, lambda cache, keys: cache.contains(keys, background=True)])
        self.call(lambda cache: call(cache, keys), list(map(self.is_intact, keys)))

    def delete(self):
        if not self.is_hung():
            keys = self.some_keys()
            self.call(lambda cache: cache.delete(keys), [bool(self.holders(key)) and not self.down for key in keys])
            for drive in self.live():
                self.files[drive] = {key: length for key, length in self.files[drive].items() if key not in keys}
                assert self.listing(drive) == self.files[drive]

    def damage(self):
        for key in self.some_keys()[:3]:
            for drive in self.holders(key):
                self.files[drive][key] = self.random.choice([0, 4096, LENGTH - 1, LENGTH + 1])
                os.truncate(drive.tenant / key, self.files[drive][key])

    def remove_all(self):
        # A child process would hang when it closes an inherited descriptor of a hung drive.
        if not self.is_hung():
            drive = self.random.choice(self.live())
            drive.remove_all()
            self.files[drive] = {}

    def fail_drive(self):
        if len(self.live()) > 1:
            drive = self.random.choice(self.live())
            self.down[drive] = self.random.choice(["dead", "hung"])
            drive.kill() if self.down[drive] == "dead" else suspend(drive.pid())

    def restore_drives(self):
        for drive, fault in sorted(self.down.items(), key=lambda down: down[1] != "hung"):
            drive.start() if fault == "dead" else os.kill(drive.pid(), signal.SIGCONT)
        self.down = {}
        wait_for(lambda: all(set(states(cache)) == {"ready"} for cache in self.caches))

    def add_drive(self):
        if len(self.drives) < 4 and not self.is_hung():
            self.drives.append(self.mounts("--size", self.random.choice(["64MiB", "128MiB"])))
            self.files[self.drives[-1]] = {}
            self.reorder()

    def reorder(self):
        if not self.is_hung():
            self.close()
            paths = [drive.tenant for drive in self.random.sample(self.drives, len(self.drives))]
            self.caches = [fencefs.Cache(paths, timeout=timeout, depth=self.random.choice([1, 4, 32])) for timeout in (PATIENCE, 0.2)]

    def close(self):
        for cache in self.caches:
            cache.close()

    @staticmethod
    def listing(drive):
        return {entry.name: entry.stat().st_size for entry in os.scandir(drive.tenant)}


WEIGHTS = {Model.put: 8, Model.get: 8, Model.look_up: 4, Model.delete: 3, Model.damage: 3, Model.remove_all: 1, Model.fail_drive: 2,
           Model.restore_drives: 2, Model.add_drive: 1, Model.reorder: 1}


@pytest.mark.parametrize("seed", range(int(os.environ.get("FENCEFS_TEST_SEEDS", "2"))))
def test_the_library_agrees_with_a_model(mounts, seed):
    model = Model(seed, mounts)
    try:
        for step in model.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
            print(step.__name__, list(model.down.values()))
            step(model)
    finally:
        model.restore_drives()
        model.close()
    # Nothing has landed late on a drive that hung.
    assert {drive: model.listing(drive) for drive in model.drives} == model.files
