"""The checks for the storage classes of tiers.py. scripts/engines runs these backends in whole engines, and has the other checks."""

import contextlib
import glob
import os
import select
import signal
import stat
import time
from collections.abc import Mapping

from clientslib.engine_checks import TENANT, Driver, EngineChecks
from clientslib.mount import Place
from clientslib.tiers import files_per_block, needs_client

# The recipes for the engines' own backends have such a directory in their tenant.
REVISION = "revision"
VALUE_BYTES = 256 << 10
# How far the mount's counts may be from the client's.
TOLERANCE = 0.02


def is_writing(pid: int, directory: str, file_bytes: int) -> bool:
    """Whether the process has a file below `directory` open for writing that is still short. Control files do not count."""
    for link in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(FileNotFoundError):
            path = os.readlink(link)
            if path.startswith(f"{directory}/") and "/.fencefs/" not in path and os.lstat(link).st_mode & stat.S_IWUSR:
                if os.stat(link).st_size < file_bytes:
                    return True
    return False


def kill_in_write(writer: Driver, directory: str, file_bytes: int) -> bool:
    """Suspends the writer again and again, and kills it when it is within a file. False if it answers its request first."""
    pid, answers = writer.process.pid, writer.process.stdout
    assert answers
    while not select.select([answers], [], [], 0.001)[0]:
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        if is_writing(pid, directory, file_bytes):
            writer.kill()
            return True
        os.kill(pid, signal.SIGCONT)
    return False


def file_sizes(directory: str) -> dict[str, int]:
    sizes = {}
    for parent, _, names in os.walk(directory):
        for path in (os.path.join(parent, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                sizes[path] = os.path.getsize(path)
    return sizes


class TierChecks(EngineChecks):
    """`keep_directories`: whether the engine makes its directories only at its start, so that removals must leave them."""

    def __init__(self, python: str, mount: Place, name: str, environment: Mapping[str, str] | None = None,
                 keep_directories: bool = False) -> None:
        super().__init__(python, mount, name, environment, below="" if needs_client(name) else REVISION)
        self.files = files_per_block(name)
        self.directory = os.path.join(mount.mountpoint, TENANT)
        self.file_bytes = VALUE_BYTES // self.files
        if keep_directories:
            mount.keep_directories(TENANT)

    def counts(self) -> list[int]:
        """Hits and misses in the status, then those of the tenant in the metrics."""
        status = self.mount.status()
        of_tenant = [self.mount.metric(f'tenant_{kind}_total{{tenant="{TENANT}"}}') for kind in ("hits", "misses")]
        return [status["hits"], status["misses"], *of_tenant]

    def hit_counts(self) -> str:
        """the mount counts the hits and misses that the engine saw"""
        self.mount.evict_all()
        # An adapter's first store also misses the description of its namespace, and writes it again.
        self.first.ask(prompt=["before-the-counts"])
        before, hits, misses = self.counts(), 0, 0
        # Six conversations of four turns. Each turn adds two blocks, and goes to another process than the last.
        for turn in range(4):
            for conversation in range(6):
                keys = [f"conversation-{conversation}-{block}" for block in range(2 * turn + 2)]
                answer = self.drivers[turn % 2].ask(prompt=keys)
                assert answer == {"hits": 2 * turn, "wrong": [], "stored": True}, answer
                hits += answer["hits"] * self.files
                misses += (len(keys) - answer["hits"]) * self.files
        counted = [after - start for after, start in zip(self.counts(), before, strict=True)]
        assert all(abs(count - seen) <= TOLERANCE * seen for count, seen in zip(counted, [hits, misses] * 2, strict=True)), (
            f"{hits} hits and {misses} misses were counted as {counted[:2]}, for the tenant as {counted[2:]}")
        return f"{counted[0]} of {hits} hits, {counted[1]} of {misses} misses"

    def killed_writer(self) -> str:
        """a writer is killed within a value"""
        writer, before, deadline = self.drivers[2], file_sizes(self.directory), time.monotonic() + 30
        while True:
            keys = [f"killed-{time.monotonic()}-{block}" for block in range(16)]
            writer.begin(prompt=keys)
            if kill_in_write(writer, self.directory, self.file_bytes):
                break
            writer.finish()
            assert time.monotonic() < deadline, "it was never seen writing"
        wrong = [found for key in keys if (found := self.first.get(key)) not in (1, None)]
        assert not wrong, f"another process loads what it left: {wrong[0]}"
        left = {path: size for path, size in file_sizes(self.directory).items() if path not in before}
        temporary = [path for path in left if ".tmp" in os.path.basename(path)]
        short = [path for path, size in left.items() if path not in temporary and size != self.file_bytes]
        assert not short, "it leaves incomplete values under their final names"
        self.first.ask(prompt=keys)
        again = self.reader().ask(prompt=keys)
        assert again == {"hits": len(keys), "wrong": [], "stored": True}, f"the prompt cannot be stored again: {again}"
        return "it leaves a temporary file" if temporary else "it leaves nothing"

    # The killed writer is not replaced, so its check comes last.
    ALL = (EngineChecks.restart, EngineChecks.second_start, EngineChecks.long_names, hit_counts, killed_writer)
