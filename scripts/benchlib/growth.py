"""Whether an operation costs more with ten times the tenants, keys, open files or removal requests."""

import argparse
import os
import resource
import shutil
import statistics
from collections.abc import Callable
from contextlib import ExitStack

from benchlib.devices import Device, Devices, daemon_of, helper, passthrough_of, run
from benchlib.operations import get_one, put_one
from benchlib.page import about, markdown_table
from benchlib.processes import processor_seconds
from benchlib.removal import remove_all
from benchlib.shapes import key_name

OPERATIONS = 300
VALUE = bytes(4096)
USUAL = {"tenants": 500, "keys": 20_000, "files open for reading": 500, "files open for writing": 100, "removal requests": 100}


def populate(what: str, number: int, mountpoint: str, undo: ExitStack) -> None:
    """Open files are in the directory that is measured."""
    for n in range(number):
        path = os.path.join(mountpoint, "default", key_name(f"open{n}"))
        if what == "tenants":
            os.mkdir(f"{mountpoint}/t{n}")
        elif what == "removal requests":
            remove_all(mountpoint, "default")
        elif what.startswith("files"):
            fd = os.open(path, os.O_CREAT | os.O_WRONLY)
            os.write(fd, VALUE)
            if what == "files open for reading":
                os.close(fd)
                fd = os.open(path, os.O_RDONLY)
            undo.callback(os.close, fd)


def prepared(device: Device, what: str, number: int, undo: ExitStack) -> Callable[[int], float]:
    """Mounts a store with so many of something; returns a function that measures one round on it."""
    store, mountpoint = os.path.join(device.mnt, f"store{number}"), os.path.join(device.second, str(number))
    os.makedirs(mountpoint, exist_ok=True)
    # The other stores have some too, so that their shard directories exist.
    run(helper("records", device.binary), store, str(number if what == "keys" else 2000), "0")
    undo.callback(shutil.rmtree, store)
    run(device.binary, "mount", store, mountpoint)
    undo.callback(run, device.binary, "umount", mountpoint)
    daemon, top, buffer = daemon_of(store), f"{mountpoint}/default", memoryview(bytearray(VALUE))

    def measure(turn: int) -> float:
        # Not before both stores are mounted: a program that is started closes the open files that it inherits.
        if turn == 0:
            populate(what, number, mountpoint, undo)
        before = processor_seconds(daemon)
        for n in range(OPERATIONS):
            put_one(top, f".{turn}.{n}", f"{turn}.{n}", VALUE)
            get_one(top, f"{turn}.{n}", buffer)
            os.unlink(os.path.join(top, key_name(f"{turn}.{n}")))
        return (processor_seconds(daemon) - before) / OPERATIONS * 1e6

    return measure


def run_growth(args: argparse.Namespace) -> str:
    most_open = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_open, most_open))
    rows = []
    with Devices(["ext4"], args, ext4_options=["-N", str(15 * USUAL["keys"])]) as [device]:
        for what, number in USUAL.items():
            with ExitStack() as undo:
                stores = [prepared(device, what, times * number, undo) for times in (1, 10)]
                rounds = [[measure(turn) for measure in stores] for turn in range(args.rounds + 1)][1:]
            usual, tenfold = map(statistics.median, zip(*rounds))
            rows.append([what, f"{number:,}", f"{usual:.0f}", f"{10 * number:,}", f"{tenfold:.0f}", f"{tenfold / usual:.2f}"])
        machine = about(args, passthrough_of(device))
    return f"""{machine}
- method: the daemon's processor time, background threads included, for a put, a get and an unlink of a new key of 4 KiB. Two stores on one ext4
  take turns; median of {args.rounds} rounds of {OPERATIONS} keys.

{markdown_table(["the store has", "usual number", "us", "ten times as many", "us", "ratio"], rows)}
"""
