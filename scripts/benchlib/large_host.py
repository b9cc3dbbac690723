"""How much of a drive 1 to 256 threads can use, by the requests that they keep in flight at a slow disk (the part `large-host`)."""

import argparse
import copy
import errno
import itertools
import random
import re
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

from benchlib import engine_mounts, peers, recipe
from benchlib.crowds import DIRECTORIES, ENGINES
from benchlib.devices import Devices, ResidentDevice
from benchlib.engine_clients import build_library
from benchlib.engine_rows import COPYING, FENCEFS, MERGERFS, OTHER, OTHER_COPYING, PLAIN, Row
from benchlib.engines import Column
from benchlib.large_host_cases import CASES, LATENCY, WINDOW, BufferedGets, Case, Figures, LargeGets, Neighbour
from benchlib.large_host_page import LONE_PUTS, VARYING_RUNS, VARYING_THREADS, Cell, Measured, tables, text_of
from benchlib.page import about
from benchlib.shapes import SGLANG
from benchlib.slow_disk import READ_AHEAD_KIB, GaugedDevice

LIBRARY = "library"
IMAGE_BYTES = 2 << 30
# Each inode has a block of its own, so that it costs one read, as the scattered inodes of an aged store do.
FORMAT = ("-b", "4096", "-I", "4096", "-N", "16384", *engine_mounts.JOURNAL)
# mergerfs starts a thread for each processor, so its default would only measure this machine.
MERGERFS_THREADS = 64
LONE_IMAGE_BYTES = 1 << 30
LONE_ROUND_MIB = 64


def chosen_cells(args: argparse.Namespace) -> list[Cell]:
    columns = [PLAIN, *args.peers, FENCEFS, COPYING, LIBRARY, *([OTHER, OTHER_COPYING] if args.against else [])]
    offered = [Cell(case.name, column, threads) for case in CASES for column in columns for threads in case.threads]
    offered += [Cell(name, column, 1) for name in LONE_PUTS for column in columns if column in (PLAIN, COPYING, OTHER_COPYING)]
    cells = [cell for cell in offered if re.search(args.rows or "", str(cell))]
    if not cells:
        sys.exit("bench: --rows matches none of these:\n" + "\n".join(map(str, offered)))
    return cells


def measure(case: Case, cell: Cell) -> Figures:
    """Returns no figures if mergerfs refuses O_DIRECT."""
    try:
        return case.measure(cell.threads)
    except OSError as e:
        if cell.column == MERGERFS and e.errno == errno.EINVAL:
            return ()
        raise


def measure_row(cells: list[Cell], device: GaugedDevice, args: argparse.Namespace) -> Measured:
    """Measures the cells of one case in one new place."""
    name, column, _ = cells[0]
    case_type = next(case for case in CASES if case.name == name)
    with ExitStack() as undo:
        place = engine_mounts.mount(COPYING if column == LIBRARY else column, device.mnt, None, args, undo)
        if column == FENCEFS and not place.has_passthrough():
            print(f"bench: no row for {name} with passthrough, which this machine lacks", file=sys.stderr)
            return {}
        case = case_type(device, place, column == LIBRARY)
        return {cell: measure(case, cell) for cell in cells}


def measure_worst(cells: list[Cell], device: GaugedDevice, args: argparse.Namespace) -> Measured:
    """Repeats the cells that have several runs, each time in a new place, and keeps the run with the least in flight."""
    measured = measure_row(cells, device, args)
    for cell in measured:
        for _ in range(cell.runs - 1):
            measured[cell] = min(measured[cell], measure_row([cell], device, args)[cell])
    return measured


def measure_crowds(cells: list[Cell], args: argparse.Namespace) -> Measured:
    """A row that fails is added to `args.failed`, and the others go on."""
    measured: Measured = {}
    with Devices(["ext4"], args, IMAGE_BYTES, FORMAT, GaugedDevice) as [device]:
        for name, row in itertools.groupby(cells, lambda cell: cell.row):
            begun = time.monotonic()
            try:
                figures = measure_worst(list(row), device, args)
            except (OSError, subprocess.SubprocessError) as e:
                args.failed.append(f"{name}: {e}")
                print(f"bench: FAILED: {args.failed[-1]}", file=sys.stderr)
                continue
            measured |= figures
            print(f"{time.monotonic() - begun:3.0f} s  {name}: {', '.join(map(text_of, figures.values()))}", file=sys.stderr)
    return measured


def measure_lone_puts(cells: list[Cell], args: argparse.Namespace) -> Measured:
    rows = {name: Row(SGLANG, "put", kib, 1, is_full=False) for name, kib in LONE_PUTS.items()}
    rng = random.Random(args.seed)
    milliseconds: dict[Cell, list[float]] = {cell: [] for cell in cells}
    with Devices(["ext4"], args, LONE_IMAGE_BYTES, engine_mounts.JOURNAL, ResidentDevice) as [device], ExitStack() as undo:
        columns = {cell: Column(rows[cell.case], cell.column, device.mnt, args, undo) for cell in cells}
        for _ in range(1 + args.rounds):
            for cell in rng.sample(cells, len(cells)):
                milliseconds[cell].append(columns[cell].turn()["rows"] / 1000)
    # The first round only warms the caches.
    return {cell: (statistics.median(rounds[1:]),) for cell, rounds in milliseconds.items()}


def method(args: argparse.Namespace) -> str:
    mergerfs = f"{args.peers[MERGERFS].version} has {MERGERFS_THREADS} threads" if args.peers else "mergerfs was not run"
    return f"""- mounts: fencefs has `{' '.join(recipe.words_of(recipe.options_of(args.binary)))}`, and {mergerfs}.
- drive: a read takes {LATENCY:g} s ({LargeGets.latency:g} s for gets of 8 MiB, {BufferedGets.latency:g} s for buffered gets), and a write
  takes no time. With direct puts it is the reverse. By default a loop device holds 128 requests, which is the ceiling of all rows.
  Read-ahead is {READ_AHEAD_KIB} KiB. Each inode has its own block, and costs one read, as the scattered inodes of an aged store do.
- clients: the threads of an ordinary user make vLLM's calls in {DIRECTORIES} directories of one tenant.
  The library runs on a mount without passthrough.
  Up to {ENGINES} caches divide the threads among their depths, and each asks for as many values at once as its depth.
- method: a figure in flight is the mean over {WINDOW} latencies, or over one buffered get by each thread. Puts with cold victims or
  shards have 4 KiB, and are buffered with cold shards or on mergerfs. "Refused" means that O_DIRECT failed with EINVAL.
  Without fencefs, each writer deletes one victim itself, and the directories are the shards.
  On a mount, the daemon counts the puts. Cold shards with {VARYING_THREADS} threads show the worst of {VARYING_RUNS} runs.
  Shards have the size that 150,000 keys give them. The neighbour is another tenant, which makes {Neighbour.gets} direct gets.
  One thread's buffered puts are SGLang's, into a store with room on a drive in memory, and are medians of {args.rounds} rounds.
"""


def run_large_host(args: argparse.Namespace) -> str:
    args = copy.copy(args)
    args.round_mib = min(args.round_mib, LONE_ROUND_MIB)
    mergerfs = peers.found(args).get(MERGERFS)
    args.peers = {MERGERFS: mergerfs._replace(command=[*mergerfs.command, "-o", f"threads={MERGERFS_THREADS}"])} if mergerfs else {}
    cells = chosen_cells(args)
    if any(cell.column == LIBRARY for cell in cells):
        sys.path.insert(0, args.library or build_library())
    measured: Measured = {}
    if crowded := [cell for cell in cells if cell.case not in LONE_PUTS]:
        measured |= measure_crowds(crowded, args)
    has_passthrough = any(cell.column == FENCEFS for cell in measured)
    if lone := [cell for cell in cells if cell.case in LONE_PUTS]:
        measured |= measure_lone_puts(lone, args)
    missing = dict.fromkeys(cell.row for cell in cells if cell not in measured)
    note = f"Not measured: {'; '.join(missing)}.\n\n" if missing else ""
    return f"{tables(measured)}\n\n{note}{about(args, has_passthrough, ' and off' if has_passthrough else '')}\n{method(args)}"
