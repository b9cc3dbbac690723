"""How a mount scales with its event loops, on a machine with few processors (the part `loops`).

A test build sleeps in place of computing (`src/sync/sleeping.rs`), so each loop stands for a processor of its own.
"""

import argparse
import os
import random
import re
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchlib import engine_mounts
from benchlib.devices import build, run, target_directory
from benchlib.engine_clients import Engine, Library, build_library
from benchlib.engine_page import STANDING_KEYS
from benchlib.engine_rows import MEMORY, OPTIONS, Row
from benchlib.page import about, markdown_table
from benchlib.shapes import FS_NATIVE, SGLANG, VLLM

# How many times as long a thread sleeps as it has worked.
SLOWER = 40
LOOPS = 8
CLIENTS = 16
# One instance of the library publishes its values in order, so an engine's ranks have one each.
RANKS = 8
KIB = 128
# The values of a round. The library links 16 at a time, so it needs more.
KEYS = {VLLM: 192, SGLANG: 48, FS_NATIVE: 256}
# Enough to make nearly all of vLLM's 4,096 upper directories, which share a parent and so its lock in the kernel.
VLLM_STANDING_KEYS = 16_000
# The values with which the shares of the locks are measured.
SHARE_KEYS = 2000
# Each with the speed-up that it must reach.
WORKS = {Row(VLLM, "get", KIB, CLIENTS): 6, Row(VLLM, "put", KIB, CLIENTS): 4, Row(FS_NATIVE, "put", KIB, CLIENTS): 4,
         Row(SGLANG, "put", KIB, CLIENTS): None}
# The locks that all loops share, by the type that each guards.
SHARED = {"StagingDirectory": "staging directory", "::Index": "index", "writes::table::Inner": "written files",
          "table::Tables": "open files"}
# These belong to one value or one key.
UNSHARED = ("none", "::Staged", "()")
OTHERS = "all others"


def build_with_fail_points() -> str:
    target = os.path.join(target_directory(), "bench-failpoints")
    build("--features", "failpoints", "--bin", "fencefs", "--target-dir", target)
    return os.path.join(target, "release", "fencefs")


class Store:
    """A store that is filled at full speed, and then mounted again to be measured."""

    def __init__(self, row: Row, keys: int, on: str, args: argparse.Namespace, undo: ExitStack) -> None:
        self.row, self.keys, self.args = row, keys, args
        base = undo.enter_context(tempfile.TemporaryDirectory(prefix="fencefs-bench-", dir=on))
        self.store, self.mountpoint, self.log = (os.path.join(base, name) for name in ("store", "mount", "log"))
        self.client = Engine(row, os.path.join(self.mountpoint, "default"), random.Random(args.seed), args.binary)
        self.writers = [self.client]
        with self.mounted(1, None):
            is_vllm_put = (row.backend, row.operation) == (VLLM, "put")
            standing = Engine(row._replace(kib=4), self.client.directory, self.client.rng, args.binary)
            standing.put(VLLM_STANDING_KEYS if is_vllm_put else STANDING_KEYS)
            if row.operation == "get":
                self.client.put(keys)

    @contextmanager
    def mounted(self, loops: int, slower: int | None) -> Iterator[None]:
        environment = os.environ | {"FAILPOINTS": "" if slower is None else f"work.sleeps=return({slower})"}
        run(self.args.test_binary, "mount", self.store, self.mountpoint, "--make-mountpoint", *OPTIONS, "--no-keep-awake",
            "--passthrough=on", f"--event-loops={loops}", f"--log-file={self.log}", env=environment)
        try:
            with ExitStack() as undo:
                if slower is not None and self.row.backend == FS_NATIVE:
                    rngs = (random.Random(self.client.rng.random()) for _ in range(RANKS))
                    self.writers = [Library(self.row, self.client.directory, rng, self.args, undo) for rng in rngs]
                yield
        finally:
            run(self.args.test_binary, "umount", self.mountpoint)

    def work(self) -> float:
        if self.row.operation == "get":
            return self.client.use_all().seconds
        with ThreadPoolExecutor(len(self.writers)) as threads:
            return max(threads.map(lambda writer: writer.put(self.keys // len(self.writers)).seconds, self.writers))

    def worked(self) -> Counter[str]:
        """Of the mounts that have ended."""
        return work_in(Path(self.log).read_text(encoding="utf-8"))


def speed_up(row: Row, on: str, args: argparse.Namespace) -> tuple[float, dict[int, float]]:
    """What more loops gain in values a second, and for each number of loops the mean number of threads at work."""
    with ExitStack() as undo:
        stores = {loops: Store(row, KEYS[row.backend], on, args, undo) for loops in (1, LOOPS)}
        with ExitStack() as mounts:
            for loops, store in stores.items():
                mounts.enter_context(store.mounted(loops, SLOWER))
            rng, seconds = random.Random(args.seed), {loops: list[float]() for loops in stores}
            # The first round warms up.
            for _ in range(1 + args.rounds):
                for loops in rng.sample(list(stores), len(stores)):
                    seconds[loops].append(stores[loops].work())
        at_work = {loops: store.worked().total() / 1e9 * (SLOWER + 1) / sum(seconds[loops]) for loops, store in stores.items()}
    return statistics.median(seconds[1][1:]) / statistics.median(seconds[LOOPS][1:]), at_work


def work_in(log: str) -> Counter[str]:
    """The nanoseconds of work under each shared lock, and under "" the rest."""
    times: Counter[str] = Counter()
    if " | end" not in log:
        sys.exit("bench: the daemon's log lacks the times under its locks; --test-binary needs the feature failpoints")
    for nanoseconds, lock in re.findall(r"(\d+) ns under (.*?) \|", log):
        guarded = lock.split("<")[0]
        other = "" if guarded.endswith(UNSHARED) else OTHERS
        times[next((name for part, name in SHARED.items() if guarded.endswith(part)), other)] += int(nanoseconds)
    return times


def lock_shares(row: Row, on: str, args: argparse.Namespace) -> dict[str, float]:
    with ExitStack() as undo:
        store = Store(row._replace(kib=4), SHARE_KEYS, on, args, undo)
        with store.mounted(1, 0):
            # The first gets also look their keys up.
            for _ in range(5 if row.operation == "get" else 1):
                store.work()
        times = store.worked()
    return {name: times[name] / times.total() for name in (*SHARED.values(), OTHERS)}


def run_loops(args: argparse.Namespace) -> str:
    args.test_binary = args.test_binary or build_with_fail_points()
    args.library = args.library or build_library()
    lines = []
    with engine_mounts.disk(MEMORY, args) as on:
        for row, least in WORKS.items():
            (gain, at_work), shares = speed_up(row, on, args), lock_shares(row, on, args)
            verdict = "" if least is None else f"{least}: {'met' if min(gain, at_work[LOOPS]) >= least else 'NOT MET'}"
            percents = (f"{100 * share:.1f} %" for share in shares.values())
            figures = (f"{figure:.1f}" for figure in (gain, at_work[1], at_work[LOOPS]))
            lines.append([f"{row.backend.name} {row.operation}", *figures, *percents, verdict])
            print(f"loops: {', '.join(lines[-1])}", file=sys.stderr)
    first, *locks = [*SHARED.values(), OTHERS]
    head = ["Work", f"{LOOPS} loops against 1", "Threads at work: 1 loop", f"{LOOPS} loops",
            f"Under the lock of: {first}", *locks, "At least"]
    return f"""{markdown_table(head, lines, text_columns=1)}

{about(args, True, "")}
- method: {CLIENTS} clients, or {RANKS} instances of the library, move values of {KIB} KiB in a store with room
  that has vLLM's upper directories.
  Median of {args.rounds} interleaved rounds. A test build sleeps {SLOWER} times as long as it has worked on a request, under the lock that
  it held. A lock stands in for the kernel's on the staging directory, through each whole create and rename. The shares are of the
  requests' work in a run without sleeping, on one loop, and include the time to measure them.
  Threads at work are loops and the pool, less their waits for locks. They too must reach a target, with {LOOPS} loops.
"""
