"""Puts and gets as the engines make them, on fencefs and on the ext4 below it (the part `engines`)."""

import argparse
import mmap
import os
import random
import re
import shutil
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from benchlib import peers, plot
from benchlib.clients import seconds_in_threads, seconds_together
from benchlib.devices import Device, Devices, ResidentDevice, drop_caches, passthrough_of, run
from benchlib.figures import Rounds, record, summed_up
from benchlib.operations import PAUSE_SECONDS
from benchlib.page import about, markdown_table
from benchlib.processes import processor_seconds
from benchlib.shapes import LMCACHE, SGLANG, VLLM, Backend, aligned
from benchlib.slow_disk import READ_US, SlowDevice
from benchlib.targets import DIRECT, FULL

SIZES_KIB = (128, 2048, 8192)
MOST_KEYS = 480
# Many times what 8 writers have in flight, or their temporary files would be evicted.
FULL_MIB = 256
IMAGE_BYTES = 4 << 30
# With the small journal that an image gets by default, puts would wait for checkpoints.
JOURNAL = ("-J", "size=256")

def size_name(kib: int) -> str:
    return f"{kib >> 10} MiB" if kib >= 1024 else f"{kib} KiB"

class Row(NamedTuple):
    backend: Backend
    operation: str
    kib: int
    workers: int
    in_processes: bool = False

    def __str__(self) -> str:
        workers = "processes" if self.in_processes else "threads" if self.workers > 1 else "thread"
        return f"{self.backend.name} {self.operation} {size_name(self.kib)}, {self.workers} {workers}"

# Each put, with the get that reads its values back.
WARM: dict[Row, Row | None] = {
    **{Row(VLLM, "put", kib, 8): Row(VLLM, "get", kib, 8) for kib in SIZES_KIB},
    **{Row(SGLANG, "put", kib, 8): Row(SGLANG, "get", kib, 1) for kib in SIZES_KIB},
    **{Row(SGLANG, "put", kib, 8, in_processes=True): None for kib in (64, 128)},
}
COLD = [
    *(Row(VLLM, "cold get", kib, 16) for kib in SIZES_KIB),
    *(Row(SGLANG, "cold get", kib, 1) for kib in SIZES_KIB),
    *(Row(LMCACHE, "cold get", 2048, workers) for workers in (1, 16)),
]
ROWS = [*WARM, *filter(None, WARM.values()), *COLD]

class Place(NamedTuple):
    directory: str
    daemon: int | None = None

class Bench:
    """Times rows, and collects microseconds a value: elapsed, and of the daemon's processor time."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.rng = random.Random(args.seed)
        self.values = {row.kib: aligned(os.urandom(row.kib << 10)) for row in ROWS if row.operation == "put"}
        self.elapsed: Rounds = {}
        self.processor: Rounds = {}

    def is_wanted(self, row: Row | None) -> bool:
        return row is not None and re.search(self.args.rows or "", str(row)) is not None

    def shuffled(self, places: dict[str, Place]) -> list[tuple[str, Place]]:
        return self.rng.sample(list(places.items()), len(places))

    def keys_a_round(self, row: Row) -> int:
        mib = self.args.round_mib // 2 if row in COLD else self.args.round_mib
        return max(row.workers, min(MOST_KEYS, (mib << 10) // row.kib))

    def new_paths(self, backend: Backend, top: str, count: int) -> list[str]:
        os.makedirs(top, exist_ok=True)
        return [backend.path(top, self.rng.randbytes(32).hex()) for _ in range(count)]

    def work(self, row: Row, paths: list[str]) -> float:
        """Seconds that the row's workers take for these keys."""
        value = self.values[row.kib]
        if row.in_processes:
            return seconds_together(row.workers, len(paths), lambda n: row.backend.put(paths[n], value))
        if row.operation == "put":
            return seconds_in_threads(row.workers, len(paths), lambda _, n: row.backend.put(paths[n], value))
        buffers: list[mmap.mmap] = [aligned(bytes(len(value))) for _ in range(row.workers)]
        took = seconds_in_threads(row.workers, len(paths), lambda worker, n: row.backend.get(paths[n], buffers[worker]))
        if buffers[0][:] != value[:]:
            sys.exit(f"bench: {row}: wrong bytes near {paths[0]}")
        return took

    def time(self, row: Row, name: str, place: Place, paths: list[str]) -> None:
        time.sleep(PAUSE_SECONDS)
        before = processor_seconds(place.daemon) if place.daemon else 0
        took = self.work(row, paths)
        if not self.is_wanted(row):
            return
        self.elapsed.setdefault(str(row), {}).setdefault(name, []).append(took / len(paths) * 1e6)
        if place.daemon:
            used = processor_seconds(place.daemon) - before
            self.processor.setdefault(str(row), {}).setdefault(name, []).append(used / len(paths) * 1e6)

    def rounds(self, what: str, one_round: Callable[[], None]) -> None:
        for number in range(self.args.rounds):
            begun = time.monotonic()
            one_round()
            print(f"engines: {what} round {number + 1} of {self.args.rounds} took {time.monotonic() - begun:.0f} s", file=sys.stderr)

def common_places(device: Device) -> dict[str, Place]:
    return {"native": Place(device.native), "fencefs": Place(device.targets()["fencefs"], device.daemon())}

def warm_places(bench: Bench, device: Device, puts: list[Row], there: dict[str, peers.Peer]) -> dict[Row, dict[str, Place]]:
    """Mounts what each put runs on. There is a full store for each size, so that a put evicts one value."""
    # A program from before this option has the default only.
    has_option = "--direct-io" in run(device.binary, "mount", "--help", capture_output=True).stdout
    direct_io = ["--direct-io", "native"] if has_option else []
    direct = {DIRECT: Place(*device.add_store("direct", *direct_io))} if has_option else {}
    for peer in there.values():
        device.add_peer(peer, lambda _: None)
    full = {}
    for kib in {put.kib for put in puts if not put.in_processes}:
        full[kib] = Place(*device.add_store(f"full{kib}", "--size", f"{FULL_MIB}MiB", *direct_io))
        bench.work(Row(SGLANG, "put", kib, 1), bench.new_paths(SGLANG, full[kib].directory, (FULL_MIB << 10) // kib))
    places = {put: common_places(device) for put in puts}
    for put, of_put in places.items():
        if put.in_processes:
            of_put |= {name: Place(device.targets()[name]) for name in there}
        else:
            of_put |= (direct if put.backend.flags & os.O_DIRECT else {}) | {FULL: full[put.kib]}
    return places

def measure_warm(bench: Bench, device: Device, puts: list[Row], there: dict[str, peers.Peer]) -> None:
    places = warm_places(bench, device, puts, there)

    def one_round() -> None:
        for put in puts:
            get = WARM[put]
            for name, place in bench.shuffled(places[put]):
                top = os.path.join(place.directory, put.backend.name)
                paths = bench.new_paths(put.backend, top, bench.keys_a_round(put))
                run("sync", "-f", device.mnt)
                bench.time(put, name, place, paths)
                if name == FULL:
                    continue
                if get and bench.is_wanted(get):
                    bench.time(get, name, place, paths)
                shutil.rmtree(top)

    # The first round makes the stores' shard directories, and does not count.
    one_round()
    bench.elapsed.clear()
    bench.processor.clear()
    bench.rounds("warm", one_round)

def measure_cold(bench: Bench, device: Device, rows: list[Row]) -> None:
    places = common_places(device)
    paths: dict[tuple[Backend, int, str], list[str]] = {}
    for row in reversed(rows):
        for name, place in places.items():
            if (row.backend, row.kib, name) not in paths:
                made = bench.new_paths(row.backend, f"{place.directory}/{row.backend.name}{row.kib}", bench.keys_a_round(row))
                paths[row.backend, row.kib, name] = made
                bench.work(row._replace(operation="put", workers=1), made)
                # The first read changes the access time; later ones leave the inode clean.
                bench.work(row, made)
    # The journal pins changed metadata in memory until a checkpoint, which a freeze forces.
    try:
        run("fsfreeze", "--freeze", device.mnt)
    finally:
        run("fsfreeze", "--unfreeze", device.mnt)

    def one_round() -> None:
        for row in rows:
            for name, place in bench.shuffled(places):
                drop_caches()
                bench.time(row, name, place, paths[row.backend, row.kib, name])

    bench.rounds("cold", one_round)

def table(measured: dict[str, Any]) -> str:
    rows = measured["rows"]
    columns = [name for name in ("fencefs", DIRECT, FULL, *peers.NAMES) if any(name in of for of in rows.values())]
    lines = [[row, f"{of['native'][0]:,.0f}", *(f"{of[name][0] / of['native'][0]:.2f}" if name in of else "" for name in columns),
              f"{measured['processor'][row]['fencefs'][0]:,.0f}"] for row, of in rows.items()]
    return markdown_table(["work", "ext4, us a value", *columns, "daemon, us a value"], lines)

def method(measured: dict[str, Any], command: str) -> str:
    return f"""- **vLLM** (`fs` tier): O_DIRECT, in 4,096 x 256 directories. The tree is young, so most puts make two of them.
- **SGLang** (`file`, `fast_file`): buffered, in one directory. A get that is not cold is served from the page cache.
- **LMCache** (`fs_native` with O_DIRECT): one directory.
- A put is a look-up, a temporary file, one write, close and rename. Names have 64 digits and the engine's prefix or suffix.
- The full store has `--direct-io native` and a quota of {FULL_MIB} MiB, so that each put evicts.
- Cold gets read a simulated disk with {READ_US / 1000:g} ms a request, after the caches were dropped.
  All else runs on a loop image in memory.
- Median of {measured["rounds"]} rounds, all mounts interleaved in a shuffled order (seed {measured["seed"]}).
  A round puts {measured["round_mib"]} MiB or {MOST_KEYS} values, whichever is less; a cold one reads half as many MiB.
  Command: `{command}`.
{measured["about"]}
- peers: {"; ".join(measured["peers"]) or "none"}"""

def section(measured: dict[str, Any], plot_name: str) -> str:
    command = f"scripts/bench --parts engines --rounds {measured['rounds']} --round-mib {measured['round_mib']}"
    return f"""Time as a multiple of plain ext4's on the same device; less is better.
The last column is the processor time of the daemon with default options.

{table(measured)}

{method(measured, command)}

![The table as bars]({plot_name})
"""

def run_engines(args: argparse.Namespace) -> str:
    bench = Bench(args)
    puts = [put for put, get in WARM.items() if bench.is_wanted(put) or bench.is_wanted(get)]
    cold = list(filter(bench.is_wanted, COLD))
    if not puts and not cold:
        sys.exit("bench: --rows matches none of these:\n" + "\n".join(map(str, ROWS)))
    there = peers.found(args) if any(put.in_processes for put in puts) else {}
    load = f"\n- load of the machine before: {os.getloadavg()[0]:.1f}"
    if puts:
        with Devices(["ext4"], args, IMAGE_BYTES, JOURNAL, ResidentDevice) as [device]:
            measure_warm(bench, device, puts, there)
            machine = about(args, passthrough_of(device), names="")
    if cold:
        with Devices(["ext4"], args, IMAGE_BYTES, JOURNAL, SlowDevice) as [device]:
            measure_cold(bench, device, cold)
            machine = about(args, passthrough_of(device), names="")
    elapsed = summed_up(bench.elapsed)
    measured = {
        "about": machine + load, "rounds": args.rounds, "seed": args.seed, "round_mib": args.round_mib,
        "peers": [peer.version for peer in there.values()],
        "rows": {str(row): elapsed[str(row)] for row in ROWS if str(row) in elapsed}, "processor": summed_up(bench.processor),
    }
    record(args, "engines", measured)
    if args.output != "-" and not args.check:
        plot.draw(measured["rows"], args.plot)
    return section(measured, os.path.relpath(args.plot, os.path.dirname(os.path.abspath(args.output))))
