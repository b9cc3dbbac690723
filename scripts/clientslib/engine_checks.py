"""What is checked of every inference engine's storage class, each through processes that hold nothing but that class."""

import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from clientslib.install import HERE
from clientslib.mount import Place
from clientslib.worker import Worker

MODEL = "org/model-8b"
TENANT = "cache"
# Of 256 KiB each, three times what the mount may hold.
MANY = 192
QUOTA = "16MiB"


class Driver(Worker):
    """One engine process."""

    def __init__(self, python: str, name: str, directory: str, log: str, model: str, environment: Mapping[str, str], *sizes: int,
                 launcher: Sequence[str] = ()) -> None:
        super().__init__([*launcher, python, os.path.join(HERE, "engine.py"), name, directory, model, *map(str, sizes)], log,
                         {"LMCACHE_TRACK_USAGE": "false", **environment})

    def put(self, key: str, version: int = 1) -> Any:
        return self.ask(put=key, version=version)

    def get(self, key: str, *versions: int) -> Any:
        return self.ask(get=key, versions=versions or [1])


class EngineChecks:
    """`remembers`: whether another process finds what one has written. `below`: the client's directory within its tenant."""

    def __init__(self, python: str, mount: Place, name: str, environment: Mapping[str, str] | None = None, remembers: bool = True,
                 below: str = "") -> None:
        self.mount, self.remembers = mount, remembers
        self.start: Callable[[str, str], Driver] = lambda tenant, model: Driver(
            python, name, str(Path(mount.mountpoint, tenant, below)), os.path.join(mount.base, f"{name}.log"), model, environment or {})
        self.drivers = [self.start(TENANT, MODEL) for _ in range(3)]
        for driver in self.drivers:
            assert driver.finish() == "ready"
        self.first = self.drivers[0]

    def stop(self) -> None:
        for driver in self.drivers:
            driver.stop()

    def reader(self) -> Driver:
        return self.drivers[1] if self.remembers else self.first

    def goes_on(self, key: str) -> None:
        after = self.first.put(key), self.first.get(key)
        assert after == (True, 1), f"it does not go on: {after}"

    def whole(self) -> str:
        """values are read back whole"""
        keys = [f"whole-{n}" for n in range(20)]
        assert [self.first.put(key) for key in keys] == [True] * 20
        found = [self.reader().get(key) for key in keys]
        assert found == [1] * 20, found
        return "20 values" + (", by another process" if self.remembers else "")

    def missing(self) -> str:
        """a missing key is a miss"""
        found = [driver.get("never-put") for driver in self.drivers]
        assert found == [None] * 3, found
        return ""

    def writers(self) -> str:
        """several write one key"""
        stored = 0
        for n in range(20):
            for version, driver in enumerate(self.drivers):
                driver.begin(put=f"shared-{n}", version=version)
            stored += sum(driver.finish() is True for driver in self.drivers)
            for driver in self.drivers:
                driver.begin(get=f"shared-{n}", versions=[0, 1, 2])
            found = [driver.finish() for driver in self.drivers]
            assert all(version in (0, 1, 2) for version in found), found
        # How many it refuses is a matter of moments.
        return f"3 processes, 20 keys: whole; {'all' if stored == 60 else 'some'} writes taken"

    def eviction(self) -> str:
        """more than the quota holds"""
        self.mount.needs_mount()
        keys = [f"many-{n}" for n in range(MANY)]
        refused = [key for key in keys if self.first.put(key) is not True]
        assert not refused, f"{len(refused)} writes were refused, the first {refused[0]}"
        found = [self.first.get(key) for key in keys]
        hits, misses = found.count(1), found.count(None)
        assert hits + misses == MANY, next(what for what in found if what not in (1, None))
        assert hits and hits < MANY, f"{hits} hits, {misses} misses"
        again = keys[found.index(None)]
        assert self.first.put(again) is True and self.first.get(again) == 1, "a miss could not be put again"
        return f"{hits} hits, {misses} misses"

    def restart(self) -> str:
        """the mount is stopped and started"""
        assert self.first.put("kept") is True
        self.mount.restart()
        found = self.reader().get("kept")
        assert found == 1, found
        self.goes_on("after-restart")
        return "the same processes go on"

    def crash(self) -> str:
        """the daemon is killed"""
        assert self.first.put("before-crash") is True
        self.drivers[1].begin(put="during-crash", version=1)
        self.mount.kill_daemon()
        during = self.drivers[1].finish()
        assert self.reader().get("before-crash") == 1
        self.goes_on("after-crash")
        assert isinstance(during, bool), during
        return "what was stored is there, the same processes go on"

    def removal(self) -> str:
        """everything is removed while it writes"""
        self.mount.needs_mount()
        assert self.first.put("before-removal") is True
        answers: list[Any] = []
        until: float | None = None
        removed: int | None = None
        remover: subprocess.Popen[bytes] | None = None
        n = 0
        while until is None or time.monotonic() < until:
            self.first.begin(put=f"removal-{n}", version=1)
            if n == 10:
                remover = self.mount.remove_all(TENANT)
            answers.append(self.first.finish())
            if remover and removed is None and remover.poll() is not None:
                removed, until = remover.returncode, time.monotonic() + 0.5
            n += 1
        assert removed == 0, f"remove-all: exit {removed}"
        odd = [answer for answer in answers if not isinstance(answer, bool)]
        assert not odd, odd[0]
        gone = self.reader().get("before-removal")
        assert gone is None, f"what was removed is still found: {gone}"
        self.goes_on("after-removal")
        failed = sum(answer is not True for answer in answers)
        return f"{failed} of {len(answers)} writes failed, and it goes on"

    def second_start(self) -> None:
        """another process starts after an eviction, and after a removal"""
        stored = "before-the-losses"
        self.goes_on(stored)
        for loss in self.mount.losses(TENANT):
            assert self.first.get(stored) is None, f"a value is no miss after the {loss}"
            # This comes first, since another start would make lost directories again.
            stored = f"first-after-{loss}"
            self.goes_on(stored)
            second = self.start(TENANT, MODEL)
            try:
                assert second.finish() == "ready"
                after = second.put(f"second-after-{loss}"), second.get(f"second-after-{loss}")
                assert after == (True, 1), f"it stores nothing after the {loss}: {after}"
            finally:
                second.stop()

    def long_names(self) -> str:
        """a model's name of 300 bytes"""
        driver = self.start("long", f"org/{'m' * 296}")
        try:
            assert driver.finish() == "ready"
            assert driver.put("long") is True and driver.get("long") == 1, "it is not stored"
        finally:
            driver.stop()
        longest = max((len(name) for _, dirs, files in os.walk(os.path.join(self.mount.mountpoint, "long")) for name in dirs + files))
        return f"a name of {longest} bytes"

    ALL: tuple[Callable[[Any], str | None], ...] = (whole, missing, writers, eviction, restart, crash, removal, second_start, long_names)
