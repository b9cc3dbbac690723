"""Throughput with new keys and several clients: cold on a slow disk (the part `cold`), and warm on a fast one (`puts`)."""

import argparse
import os
import random
import sys
import time
from typing import Any

from benchlib import peers, targets
from benchlib.clients import seconds_together
from benchlib.devices import (
    DISK_JOURNAL_MIB,
    Device,
    Devices,
    daemon_of,
    drop_caches,
    passthrough_of,
    run,
)
from benchlib.figures import Rounds, record, summed_up
from benchlib.operations import PAUSE_SECONDS, SIZES, get_one, put_one
from benchlib.page import about, markdown_table
from benchlib.processes import processor_seconds, serving
from benchlib.shapes import key_name
from benchlib.slow_disk import READ_US, SYNC_US, SlowDevice
from benchlib.targets import FULL, Work

FULL_MIB = 64


def measure(device: Device, rows: list[Work], rounds: int, seed: int) -> tuple[Rounds, Rounds]:
    """Elapsed time, and the daemons' processor time."""
    places = device.targets() | {FULL: os.path.join(device.second, "default")}
    daemons = {"fencefs": daemon_of(os.path.join(device.mnt, "store")), FULL: daemon_of(os.path.join(device.mnt, "full"))}
    daemons |= {name: serving(mountpoint) for name, mountpoint in device.peers.items()}
    values = {size: os.urandom(length) for size, length in SIZES.items()}
    rng, elapsed, processor = random.Random(seed), Rounds(), Rounds()
    for name, directory in places.items():
        for key in range(2 * (FULL_MIB << 20) // SIZES[targets.USUAL_SIZE] if name == FULL else targets.KEYS):
            put_one(directory, ".tmp", f"k{key}", values[targets.USUAL_SIZE])

    def once(row: Work, name: str, prefix: str) -> None:
        directory, buffer = places[name], memoryview(bytearray(SIZES[row.size]))

        def operate(n: int) -> None:
            if row.operation == "get":
                get_one(directory, f"k{n}", buffer)
            else:
                put_one(directory, f".{prefix}{n}", f"{prefix}{n}", values[row.size], row.synced)

        run("sync", "-f", device.mnt)
        if row.cold:
            drop_caches()
        else:
            time.sleep(PAUSE_SECONDS)
        before = processor_seconds(daemons[name]) if name in daemons else 0
        took = seconds_together(row.clients, row.keys, operate)
        elapsed.setdefault(str(row), {}).setdefault(name, []).append(took / row.keys * 1e6)
        if name in daemons:
            used = processor_seconds(daemons[name]) - before
            processor.setdefault(str(row), {}).setdefault(name, []).append(used / row.keys * 1e6)
        if row.operation == "put" and name != FULL:
            for n in range(row.keys):
                os.unlink(os.path.join(directory, key_name(f"{prefix}{n}")))

    for number in range(rounds):
        for place, row in enumerate(rows):
            order = [name for name in places if name != FULL or row.evicts]
            rng.shuffle(order)
            for name in order:
                once(row, name, f"p{number * len(rows) + place}.")
        print(f"throughput: round {number + 1} of {rounds} done", file=sys.stderr, flush=True)
    return elapsed, processor


def tables(measured: dict[str, Any]) -> str:
    there = [name for name in peers.NAMES if measured["peers"][name]]
    daemons, beside = ["fencefs", FULL, *there], ["native", *there]
    rates = [[row, *(f"{1e6 / of[name][0]:,.0f}" if name in of else "" for name in ["native", *daemons]),
              *(f"{of[name][0] / of['fencefs'][0]:.2f}" for name in beside)]
             for row, of in measured["rows"].items()]
    used = [[row, *(f"{of[name][0]:.0f}" if name in of else "" for name in daemons)] for row, of in measured["processor"].items()]
    ratios = [f"fencefs / {name}" for name in beside]
    return "\n\n".join([
        markdown_table(["operations a second", "native", *daemons, *ratios], rates),
        markdown_table(["the daemon's processor time, us an operation", *daemons], used),
    ])


def section(measured: dict[str, Any], introduction: str, method: str) -> str:
    return f"""{introduction}

{measured["about"]}
- peers: {"; ".join(filter(None, measured["peers"].values())) or "none"}
- method: {method}.
  Clients are processes that share one directory. Median of {measured["rounds"]} rounds, all targets interleaved in a shuffled order (seed {measured["seed"]}).
  Get = open, read, close; put = temporary file, write, close, rename. "{FULL}" is a store of {FULL_MIB} MiB that evicts one value for each put.

{tables(measured)}
"""


def run_part(args: argparse.Namespace, part: str, devices: Devices, rows: list[Work]) -> dict[str, Any]:
    there = peers.found(args)
    load = f"\n- load of the machine before: {os.getloadavg()[0]:.1f}; nice value of all that is measured: {os.nice(0)}"
    with devices as [device]:
        run(args.binary, "mount", os.path.join(device.mnt, "full"), device.second, "--size", f"{FULL_MIB}MiB")
        for peer in there.values():
            device.add_peer(peer, lambda _: None)
        elapsed, processor = measure(device, rows, args.rounds, args.seed)
        measured = {
            "about": about(args, passthrough_of(device)) + load, "rounds": args.rounds, "seed": args.seed,
            "peers": {name: there[name].version if name in there else None for name in peers.NAMES},
            "rows": summed_up(elapsed), "processor": summed_up(processor),
        }
    record(args, part, measured)
    return measured


def run_cold(args: argparse.Namespace) -> str:
    return section(
        run_part(args, "cold", Devices(["ext4"], args, device=SlowDevice), targets.COLD),
        "The load of a cache that is larger than memory: every value is read from the disk, every key is new, and many clients work at once.",
        f"ext4 on a disk whose reads take {READ_US / 1000:g} ms and whose syncs take {SYNC_US / 1000:g} ms, any number at once; "
        f"{targets.USUAL_SIZE} a value; caches dropped before each figure")


def run_puts(args: argparse.Namespace) -> str:
    devices = Devices(["ext4"], args, 6 << 30, ["-J", f"size={DISK_JOURNAL_MIB}"])
    return section(run_part(args, "puts", devices, targets.PUTS), "Puts that never wait for the disk.", "ext4 on a loop image on tmpfs")
