"""Compares the library with the engines' own backends and fio on one cold request. Needs root, fio and a quiet machine.

`scripts/bench --parts library` runs it, with the Python of the environment that scripts/clients makes.
"""

# ruff: noqa: E402 (the path must be set before the imports)

import argparse
import contextlib
import functools
import os
import platform
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / "scripts"), str(ROOT / "scripts/clientslib")]

import tiers
from benchlib import recipe
from benchlib.devices import Devices, daemon_of, drop_caches
from benchlib.slow_disk import SlowDevice
from benchlib.user import as_user, give_directory
from columns import COLUMNS, ONLY_LOADS, ONLY_PUTS, Column, Place, Sample, fio

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
VALUES = 128
# KiB of a value, and values: a whole prompt of a model with small values, which is loaded only from the slow disk.
PROMPT = (768, 512)
# The size of inodes with which docs/getting-started.md formats a drive.
GUIDE_INODES = ("-I", "512")
HEADINGS = [*COLUMNS, "fio"]
Row = tuple[str, int, dict[str, list[Sample]]]

@contextlib.contextmanager
def slow_disk(args: argparse.Namespace) -> Iterator[Place]:
    request_bytes = max(min(args.request_mib * MIB, VALUES * max(args.kib) * KIB), PROMPT[0] * PROMPT[1] * KIB)
    with Devices(["ext4"], args, 2 * GIB + 8 * request_bytes, GUIDE_INODES, device=SlowDevice) as (device,):
        store, mountpoint = device.add_store("library")
        recipe.mount(args.binary, store, mountpoint)
        yield Place(device.native, os.path.join(mountpoint, "default"), daemon_of(store))

@contextlib.contextmanager
def own_disk(args: argparse.Namespace) -> Iterator[Place]:
    base = tempfile.mkdtemp(prefix="fencefs-library-", dir=args.directory)
    try:
        os.chmod(base, 0o755)
        give_directory(f"{base}/plain")
        recipe.mount(args.binary, f"{base}/store", f"{base}/mount", "--make-mountpoint", "--passthrough=on")
        try:
            yield Place(f"{base}/plain", f"{base}/mount/default", daemon_of(f"{base}/store"))
        finally:
            subprocess.run([args.binary, "umount", f"{base}/mount"], check=True)
    finally:
        shutil.rmtree(base)

def settle(place: Place) -> None:
    """Writes out what the last column left in the page cache."""
    subprocess.run(["sync", "--file-system", place.plain], check=True)

def measure(place: Place, value_bytes: int, count: int, is_load: bool, rounds: int) -> dict[str, list[Sample]]:
    columns: dict[str, Column] = {}
    with contextlib.ExitStack() as cleanup:
        for number, (heading, (is_mounted, make)) in enumerate(COLUMNS.items()):
            if heading not in (ONLY_PUTS if is_load else ONLY_LOADS):
                directory = os.path.join(place.tenant if is_mounted else place.plain, str(number))
                os.makedirs(directory)
                cleanup.callback(shutil.rmtree, directory)
                columns[heading] = make(tiers.Setup(directory, "model", value_bytes, count), place.daemon)
                cleanup.callback(columns[heading].close)
                columns[heading].fill()
                if not is_load:
                    columns[heading].empty()

        def take(column: Column) -> Sample:
            sample = column.measure(is_load)
            if not is_load:
                column.empty()
                settle(place)
            return sample

        turns: dict[str, Callable[[], Sample]] = {heading: functools.partial(take, column) for heading, column in columns.items()}
        if is_load:
            turns["fio"] = functools.partial(fio, columns["library, plain"].setup.directory, value_bytes, count)
        settle(place)
        order = list(turns)
        samples: dict[str, list[Sample]] = {heading: [] for heading in order}
        for _ in range(rounds):
            for heading in order:
                if is_load:
                    drop_caches()
                samples[heading].append(turns[heading]())
            order = order[1:] + order[:1]
    return samples

def table(rows: list[Row], cell: Callable[[int, list[Sample]], str]) -> str:
    lines = [["Request", *HEADINGS], ["---", *["---:"] * len(HEADINGS)]]
    for name, request_bytes, samples in rows:
        lines.append([name, *(cell(request_bytes, samples[heading]) if heading in samples else "" for heading in HEADINGS)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)

def page(rows: list[Row], args: argparse.Namespace) -> str:
    def milliseconds(_: int, samples: list[Sample]) -> str:
        return f"{statistics.median(sample.seconds for sample in samples) * 1000:,.0f}"

    def cpu(request_bytes: int, samples: list[Sample]) -> str:
        return f"{statistics.median(sample.cpu_seconds for sample in samples) * GIB / request_bytes:.2f}"

    filesystem = subprocess.run(["findmnt", "-no", "FSTYPE", "-T", args.directory], check=True, capture_output=True, text=True).stdout
    return (f"Milliseconds for one request, median of {args.rounds} interleaved rounds, on {os.cpu_count()} CPUs with Linux "
            f"{'.'.join(platform.release().split('.')[:2])}. The machine's own drive has {filesystem.strip()}.\n\n"
            f"{table(rows, milliseconds)}\n\nProcessor seconds for each GiB, of the client and the daemon:\n\n{table(rows, cpu)}\n")

def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/fencefs"), help="the daemon (%(default)s)")
    parser.add_argument("--directory", default="/var/tmp", help="a directory on the machine's own disk (%(default)s)")
    parser.add_argument("--images", default="/dev/shm", help="a tmpfs for the slow disk's image (%(default)s)")
    parser.add_argument("--kib", type=int, nargs="+", default=[128, 512, 2048, 8192], help="the sizes of a value, multiples of 8")
    parser.add_argument("--request-mib", type=int, default=1024, help="use fewer than 128 values where they would exceed this")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    if os.geteuid() != 0 or not shutil.which("fio") or not os.path.exists(args.binary):
        parser.error(f"this needs root, fio (package fio) and {args.binary} (cargo build --release)")

    rows: list[Row] = []
    start = time.monotonic()
    parts = [(slow_disk, "load, 1 ms drive", True), (own_disk, "load, own drive", True), (own_disk, "put, own drive", False)]
    for disk, name, is_load in parts:
        with disk(args) as place:
            # The clients' user may not be able to read the environment, so root has the engines import what they need.
            measure(place, min(args.kib) * KIB, 2, is_load, 1)
            shapes = [(kib, min(VALUES, args.request_mib * KIB // kib)) for kib in args.kib if is_load or kib >= 2048]
            for kib, count in sorted([*shapes, PROMPT] if disk is slow_disk else shapes):
                label = f"{name}, {count} x {f'{kib // KIB} MiB' if kib % KIB == 0 else f'{kib} KiB'}"
                with as_user():
                    rows.append((label, count * kib * KIB, measure(place, kib * KIB, count, is_load, args.rounds)))
                print(f"{time.monotonic() - start:.0f} s: {label}", file=sys.stderr)
    print(page(rows, args))


if __name__ == "__main__":
    main()
