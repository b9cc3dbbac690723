"""The library's verified loads and puts, beside those of a release without checksums (the part `checksums`)."""

import argparse
import contextlib
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator

from benchlib import recipe
from benchlib.devices import ROOT, Device, Devices, ResidentDevice, drop_caches, run
from benchlib.engine_clients import Took, build_library
from benchlib.engines import checkpoint_journal
from benchlib.page import about, first_line, markdown_table
from benchlib.slow_disk import LocalDevice, SlowDevice
from benchlib.whole_requests import SHAPES, new_keys
from clientslib.worker import Worker

SHAPE = "48 x 2.5 MiB"
VALUE_BYTES, VALUES = SHAPES[SHAPE]
OLDER, VERIFIED, UNVERIFIED = "older", "Default", "`checksum=False`"
# Each row's simulated drive, or None for the machine's own, and its call.
ROWS: dict[str, tuple[type[Device] | None, str]] = {
    "Load, own drive": (None, "get"), "Load, 0.1 ms drive": (LocalDevice, "get"), "Load, 1 ms drive": (SlowDevice, "get"),
    "Put, own drive": (None, "put"), "Put, drive in memory": (ResidentDevice, "put")}
# Rounds are short, and the differences small.
TURNS_PER_ROUND = 3


@contextlib.contextmanager
def directory_on(disk: type[Device] | None, args: argparse.Namespace) -> Iterator[str]:
    if disk is None:
        with tempfile.TemporaryDirectory(prefix="fencefs-checksums-", dir=args.disk) as directory:
            yield directory
    else:
        with Devices(["ext4"], args, ext4_options=("-I", "512"), device=disk) as (device,):
            yield device.mnt


@contextlib.contextmanager
def workers_on(directory: str, args: argparse.Namespace) -> Iterator[dict[str, Worker]]:
    """A process for each column, on a mount of its own release."""
    columns = {OLDER: (args.against, args.against_library, {}), VERIFIED: (args.binary, args.library, {}),
               UNVERIFIED: (args.binary, args.library, {"checksum": False})}
    workers = {}
    with contextlib.ExitStack() as stack:
        mounts = stack.enter_context(tempfile.TemporaryDirectory(prefix="fencefs-checksums-"))
        os.chmod(mounts, 0o755)
        for number, (column, (binary, library, options)) in enumerate(columns.items()):
            mountpoint = f"{mounts}/{number}"
            recipe.mount(binary, f"{directory}/store{number}", mountpoint, "--make-mountpoint", "--size=1GiB", "--passthrough=on")
            stack.callback(run, binary, "umount", mountpoint)
            command = [sys.executable, "-B", "-m", "benchlib.checksums_worker", os.path.join(mountpoint, "default"), json.dumps(options),
                       str(VALUE_BYTES), str(VALUES)]
            path = os.pathsep.join([os.path.abspath(library), os.path.join(ROOT, "scripts")])
            workers[column] = Worker(command, "/dev/stderr", {"PYTHONPATH": path})
            stack.callback(workers[column].kill)
        yield workers


def measure(disk: type[Device] | None, call: str, args: argparse.Namespace) -> dict[str, list[Took]]:
    with directory_on(disk, args) as directory, workers_on(directory, args) as workers:
        keys, order = new_keys(VALUES), list(workers)
        samples: dict[str, list[Took]] = {column: [] for column in order}
        for worker in workers.values():
            worker.ask(call="put", keys=keys)
        if disk is not None:
            checkpoint_journal(directory)
        for _ in range(args.rounds * TURNS_PER_ROUND):
            for column in order:
                run("sync", "--file-system", directory)
                if call == "get":
                    drop_caches()
                    samples[column].append(Took(*workers[column].ask(call=call, keys=keys)))
                else:
                    fresh = new_keys(VALUES)
                    samples[column].append(Took(*workers[column].ask(call=call, keys=fresh)))
                    workers[column].ask(call="delete", keys=fresh)
            order = order[1:] + order[:1]
    return samples


def run_checksums(args: argparse.Namespace) -> str:
    """Without an older release it measures nothing, and the page keeps its section."""
    if not (args.against and args.against_library):
        print("bench: the part checksums needs --against and --against-library", file=sys.stderr)
        return ""
    args.library = args.library or build_library()
    times, processor = [], []
    for row, (disk, call) in ROWS.items():
        medians = {column: Took(*map(statistics.median, zip(*taken, strict=True))) for column, taken in measure(disk, call, args).items()}
        older = medians[OLDER].seconds
        times.append([row, *(f"{medians[column].seconds / older:.2f}" for column in (VERIFIED, UNVERIFIED)), f"{older * 1000:.0f} ms"])
        processor.append([row, *(f"{medians[column].processor_seconds * 1000:.1f}" for column in (VERIFIED, UNVERIFIED, OLDER))])
    columns = [VERIFIED, UNVERIFIED, first_line(args.against, "--version")]
    return f"""{markdown_table([SHAPE, *columns], times)}

{markdown_table(["The client's processor time, ms", *columns], processor)}

{about(args, True, "")}
- method: each ratio is the time of this library on this daemon, divided by that of the older library on the older daemon.
  Each time is the median of {args.rounds * TURNS_PER_ROUND} rounds, in which the three columns take turns on one filesystem.
  The simulated drives, the mounts and the clients' user are those of [Whole requests](#whole-requests).
"""
