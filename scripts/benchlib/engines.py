"""Puts and gets as the engines make them, on fencefs and on the ext4 below it (the part `engines`)."""

import argparse
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from benchlib import counts, engine_mounts, engine_page, peers, recipe
from benchlib.devices import drop_caches, run
from benchlib.engine_clients import Engine, Library, Took, build_library
from benchlib.engine_mounts import Place
from benchlib.engine_page import FULL_MIB, MOST_KEYS, STANDING_KEYS
from benchlib.engine_rows import FENCEFS, FLOOR, LISTINGS, MEMORY, OTHER, PEERS, PLAIN, REAL, ROWS, SLOW, XFS, Row
from benchlib.figures import read_json, summed_up, write_json
from benchlib.page import about, first_line
from benchlib.processes import event_loop_seconds, processor_seconds
from benchlib.shapes import FS_NATIVE
from benchlib.trace import traced
from benchlib.user import as_user

# For what a turn has left to do in the background.
PAUSE_SECONDS = 0.05
# A full store is between its watermarks, 95 and 97 %.
FULL_SHARE = 0.96
TABLES = ("rows", "processor", "event loop")


def keys_a_round(row: Row, args: argparse.Namespace) -> int:
    if row.operation in LISTINGS:
        return max(1, int(args.listed))
    mib = args.round_mib // 2 if row.disk == SLOW else args.round_mib
    most = MOST_KEYS // 4 if row.disk == SLOW and (row.threads == 1 or row.syncs) else MOST_KEYS
    return max(row.threads, min(most, (mib << 10) // row.kib))


@contextmanager
def busy_processes(count: int) -> Iterator[None]:
    with ExitStack() as undo:
        for _ in range(count):
            undo.callback(undo.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"])).kill)
        yield


def touch_page_cache(directory: str, mib: int) -> None:
    """Writes and deletes a file. In a virtual machine, memory that was free for a while is several times slower at its first use."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as scratch:
        block = bytes(1 << 20)
        for _ in range(mib):
            scratch.write(block)


class Column:
    """One row's work in one place."""

    def __init__(self, row: Row, name: str, on: str, args: argparse.Namespace, undo: ExitStack) -> None:
        self.row, self.on, self.keys = row, on, keys_a_round(row, args)
        self.evicts = row.is_full and row.operation == "put"
        self.place: Place = engine_mounts.mount(name, on, FULL_MIB if self.evicts else None, args, undo)
        directory, rng = self.place.directory, random.Random(args.seed)
        is_library = row.backend == FS_NATIVE and name != PLAIN
        self.client = Library(row, directory, rng, args, undo) if is_library else Engine(row, directory, rng, args.binary)
        if row.operation == "put":
            standing = Engine(row._replace(kib=4, syncs=False), directory, rng, args.binary)
            with as_user():
                standing.put(STANDING_KEYS)
                if self.evicts:
                    self.client.put((FULL_MIB << 10) // row.kib)
        else:
            with as_user():
                self.client.put(self.keys)
            run("sync", "-f", on)
            if self.place.is_fencefs and row.is_full:
                self.shrink_quota(args.binary)

    def shrink_quota(self, binary: str) -> None:
        """Makes the store full, with no value evicted."""
        space = os.statvfs(self.place.mountpoint)
        used_kib = (space.f_blocks - space.f_bfree) * space.f_frsize >> 10
        run(binary, "quota", self.place.mountpoint, f"{int(used_kib / FULL_SHARE)}KiB", stdout=subprocess.DEVNULL)

    def prepare(self) -> None:
        writes = self.row.operation in ("put", "overwrite")
        if self.row.operation == "put" and not self.evicts and self.client.stored:
            self.client.delete_all()
        if self.row.operation == "readdir":
            # Invalidates the listing that the kernel has cached.
            self.client.load("create-unlink", self.client.new_keys(1))
        if writes:
            run("sync", "-f", self.on)
        if self.row.disk == SLOW:
            drop_caches()
        time.sleep(PAUSE_SECONDS)
        if writes and self.row.disk != SLOW and not self.row.backend.flags & os.O_DIRECT:
            touch_page_cache(self.on, self.keys * self.row.kib >> 10)

    def work(self) -> Took:
        with as_user():
            if self.row.operation != "put":
                return self.client.use_all()
            took = self.client.put_and_evict(self.keys) if self.evicts and not self.place.is_fencefs else self.client.put(self.keys)
        if self.row.disk == REAL:
            begun = time.perf_counter()
            run("sync", "-f", self.on)
            took = took._replace(seconds=took.seconds + time.perf_counter() - begun)
        return took

    def server_seconds(self) -> tuple[float, float]:
        """The processor time of the server, and of its event loops."""
        server = self.place.server
        return (processor_seconds(server), event_loop_seconds(server)) if server else (0, 0)

    def turn(self) -> dict[str, float]:
        """Microseconds a value, for each of `TABLES`."""
        self.prepare()
        with busy_processes(self.row.busy_processes):
            before = self.server_seconds()
            took = self.work()
            server, loops = (now - earlier for now, earlier in zip(self.server_seconds(), before, strict=True))
        figures = (took.seconds, took.processor_seconds + server, loops)
        return {table: seconds / (self.keys * self.row.repeats) * 1e6 for table, seconds in zip(TABLES, figures, strict=True)}

    def count(self) -> dict[str, dict[str, float]]:
        assert self.place.server
        self.prepare()
        return counts.count(traced(self.place.server, ["syscalls", "fuse/fuse_request_send"], self.work), self.keys, least=0.01)


@contextmanager
def frozen(mountpoint: str) -> Iterator[None]:
    try:
        run("fsfreeze", "--freeze", mountpoint)
        yield
    finally:
        run("fsfreeze", "--unfreeze", mountpoint)


def checkpoint_journal(mountpoint: str) -> None:
    """The journal pins changed metadata in memory until a checkpoint, which a freeze forces."""
    with frozen(mountpoint):
        pass


def measure(row: Row, on: str, args: argparse.Namespace, measured: dict[str, Any]) -> None:
    """Adds one row to `measured`."""
    with ExitStack() as undo:
        columns: dict[str, Column] = {}
        for name in [*row.columns, *([OTHER] if args.against else [])]:
            if name == FLOOR and not columns[FENCEFS].place.has_passthrough():
                print(f"bench: no column for {name}, which needs passthrough", file=sys.stderr)
            elif name not in PEERS or name in args.peers:
                columns[name] = Column(row, name, on, args, undo)
        # The first turn does not count. It changes the values' access times, which later reads leave alone.
        for column in columns.values():
            column.turn()
        if row.disk == SLOW:
            checkpoint_journal(on)
        rng, rounds = random.Random(f"{args.seed} {row}"), dict[str, dict[str, list[float]]]()
        for _ in range(args.rounds):
            for name in rng.sample(list(columns), len(columns)):
                for table, figure in columns[name].turn().items():
                    rounds.setdefault(table, {}).setdefault(name, []).append(figure)
        for table, figures in summed_up(rounds).items():
            measured[table][str(row)] = figures
        measured["about"] = about(args, columns[FENCEFS].place.has_passthrough(), names="")
        measured |= {name: args.peers[name].version for name in PEERS if name in columns}
        if row.operation in LISTINGS:
            measured["listed"] = columns[PLAIN].keys
        if row.is_counted and not args.no_counts:
            counted = {name: column.count() for name, column in columns.items() if name in engine_page.COUNTED}
            measured["counts"][str(row)] = counted


def begin(args: argparse.Namespace) -> tuple[dict[str, Any], list[Row]]:
    """The figures that a run begins with, and the rows that it measures."""
    options = recipe.words_of(recipe.options_of(args.binary))
    method = {"rounds": args.rounds, "seed": args.seed, "round_mib": args.round_mib, "options": options}
    measured: dict[str, Any] = {**method} | {table: {} for table in (*TABLES, "counts")} | {
        "load": os.getloadavg()[0],
        "real drive": first_line("findmnt", "-no", "FSTYPE", "-T", args.disk),
    }
    if args.resume:
        measured = read_json(args.figures)
        if any(measured.get(name) != value for name, value in method.items()):
            sys.exit(f"bench: --resume: {args.figures} has no run with these rounds, sizes and options")
    offered = [row for row in ROWS if row.disk != XFS or XFS in args.on]
    rows = [row for row in offered if (re.search(args.rows, str(row)) if args.rows else str(row) not in measured["rows"])]
    if args.rows and not rows:
        sys.exit("bench: --rows matches none of these:\n" + "\n".join(map(str, offered)))
    return measured, rows


def run_engines(args: argparse.Namespace, save: Callable[[str], None]) -> str:
    """Calls `save` with the section after each row. A row that fails is added to `args.failed`, and the others go on."""
    measured, rows = begin(args)
    args.measured = measured
    args.peers = peers.found(args)
    if args.library is None and any(row.backend == FS_NATIVE for row in rows):
        args.library = build_library()
    for kind in (MEMORY, XFS, REAL, SLOW):
        if not any(row.disk == kind for row in rows):
            continue
        with engine_mounts.disk(kind, args) as on:
            for row in (row for row in rows if row.disk == kind):
                begun = time.monotonic()
                try:
                    measure(row, on, args, measured)
                except (OSError, subprocess.SubprocessError) as e:
                    args.failed.append(f"{row}: {e}")
                    print(f"bench: FAILED: {args.failed[-1]}", file=sys.stderr)
                finally:
                    if str(row) in measured["rows"]:
                        if args.output != "-":
                            write_json(args.figures, measured)
                        save(engine_page.section(measured))
                        print(f"{time.monotonic() - begun:3.0f} s  {engine_page.progress(measured, row)}", file=sys.stderr)
    if not measured["rows"]:
        sys.exit("bench: no row of engines was measured")
    return engine_page.section(measured)
