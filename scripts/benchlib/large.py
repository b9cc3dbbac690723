"""Stores of millions of keys: memory, starts, stops, removals, and the longest that another tenant's get waits."""

import argparse
import contextlib
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import NamedTuple

from benchlib import recipe
from benchlib.devices import daemon_of, helper, memory_bytes, run
from benchlib.page import about, markdown_table
from benchlib.user import as_user, give_directory

LONGEST_SECONDS = 7200
GET_INTERVAL = 0.002
# The keys that are put through the mount, one for this many in the store.
KEYS_A_PUT = 50
# The daemon scans with at most this many threads.
SCAN_THREADS = 8


class Row(NamedTuple):
    label: str
    unit: str


MEMORY, PEAK = Row("Memory after a start", "MiB"), Row("Peak memory of a start after a crash", "MiB")
CLEAN_PEAK = Row("Peak memory of a start after a stop", "MiB")
STOP, AGED_STOP = Row("Stop", "s"), Row("Stop after every key was used, in shuffled order", "s")
START, SCAN = Row("Start after a stop", "s"), Row("Start after a crash", "s")
BARE = Row("A bare loop over each record's status and attribute", "s")
RELOAD = Row("Longest wait for a hit during an upgrade", "s")
REMOVAL_RELOAD = Row("Longest wait for a hit during an upgrade while the trash is emptied", "s")
LOGICAL, DELETION = Row("`remove-all --logical`", "s"), Row("Deleting the removed keys' files", "s")
WAITS = {work: Row(f"Longest get during {work}", "ms") for work in ("puts", "a listing", "`status --check`", "another tenant's removal")}
ROWS = [MEMORY, CLEAN_PEAK, PEAK, STOP, AGED_STOP, START, SCAN, BARE, RELOAD, REMOVAL_RELOAD, LOGICAL, DELETION, *WAITS.values()]
# The rows of the manual, which estimates other sizes in proportion.
MANUAL = [MEMORY, PEAK, AGED_STOP, START, SCAN, RELOAD, LOGICAL, DELETION]


def seconds_of(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def get_until_told(path: str, parent: Connection) -> None:
    def get() -> None:
        """A stand-in answers with misses, so the get is repeated until it hits."""
        deadline = time.monotonic() + LONGEST_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as value:
                value.read()
                return
            time.sleep(GET_INTERVAL)
        sys.exit(f"bench: {path} is gone")

    longest = 0.0
    parent.send(None)
    with as_user():
        while not parent.poll(GET_INTERVAL):
            longest = max(longest, seconds_of(get))
    parent.send(longest)


class Store:
    """A mount with the README's options, whose tenant `default` is large, and whose tenant `other` has one key."""

    def __init__(self, binary: str, store: str, mountpoint: str) -> None:
        self.binary, self.store, self.mountpoint = binary, store, mountpoint

    def command(self, name: str, *options: str) -> float:
        return seconds_of(lambda: run(self.binary, name, self.mountpoint, *options, timeout=LONGEST_SECONDS, stdout=subprocess.DEVNULL))

    def mount(self, *options: str) -> float:
        """Returns the seconds until the store serves. The order is saved often, so that the longest gets include that work."""
        command = recipe.command(self.binary, self.store, self.mountpoint, "--order-interval=5s", *options)
        began = time.monotonic()
        run(*command, timeout=LONGEST_SECONDS, stdout=subprocess.DEVNULL)
        recipe.wait_until_ready(self.mountpoint, LONGEST_SECONDS)
        return time.monotonic() - began

    def status(self) -> dict[str, int]:
        with open(f"{self.mountpoint}/.fencefs/status", encoding="utf-8") as status:
            return dict(json.load(status))

    def mebibytes(self, field: str) -> float:
        return float(memory_bytes(daemon_of(self.store), field)) / (1 << 20)

    def put(self, key: str) -> None:
        with as_user(), open(f"{self.mountpoint}/{key}", "wb") as value:
            value.write(b"value")

    def add_other_tenant(self) -> None:
        give_directory(f"{self.mountpoint}/other")
        self.put("other/key")

    def longest_get(self, work: Callable[[], object]) -> float:
        """Another process gets, so that it does not wait for this interpreter."""
        ours, theirs = multiprocessing.Pipe()
        reader = multiprocessing.Process(target=get_until_told, args=(f"{self.mountpoint}/other/key", theirs))
        reader.start()
        theirs.close()
        try:
            ours.recv()
            work()
            ours.send(None)
            return float(ours.recv())
        finally:
            reader.kill()
            reader.join()

    def crash(self) -> float:
        """Kills the daemon, and returns the seconds until the supervisor's next daemon serves the store."""
        daemon = daemon_of(self.store)
        began = time.monotonic()
        os.kill(daemon, signal.SIGKILL)
        while os.path.exists(f"/proc/{daemon}"):
            time.sleep(0.01)
        recipe.wait_until_ready(self.mountpoint, LONGEST_SECONDS)
        return time.monotonic() - began

    def wait_for_empty_trash(self) -> None:
        deadline = time.monotonic() + LONGEST_SECONDS
        while os.listdir(f"{self.store}/data/.trash"):
            if time.monotonic() > deadline:
                sys.exit("bench: the trash is not emptied")
            time.sleep(0.1)


@contextlib.contextmanager
def empty_store(args: argparse.Namespace, keys: int) -> Iterator[Store]:
    with contextlib.ExitStack() as undo:
        base = undo.enter_context(tempfile.TemporaryDirectory(prefix="fencefs-bench-", dir=args.disk))
        image, disk, mountpoint = (f"{base}/{name}" for name in ("image", "disk", "mount"))
        os.chmod(base, 0o755)
        os.mkdir(disk)
        os.mkdir(mountpoint)
        run("truncate", "-s", str((4 << 30) + keys * 2048), image)
        run("mkfs.ext4", "-q", "-b", "4096", "-I", "512", "-N", str(keys * 5 // 4 + 200_000), image)
        # Without direct I/O, every block would be cached twice.
        device = run("losetup", "--find", "--show", "--direct-io=on", image, capture_output=True).stdout.strip()
        undo.callback(run, "losetup", "--detach", device)
        run("mount", "-o", "noatime,noinit_itable", device, disk)
        for mounted in (disk, mountpoint):
            undo.callback(subprocess.run, ["umount", "-l", mounted], check=False, capture_output=True)
        yield Store(args.binary, f"{disk}/store", mountpoint)


def measure_starts(store: Store, keys: int) -> dict[Row, float]:
    """Leaves the store mounted."""
    figures = {}
    bare = f"{os.path.dirname(store.mountpoint)}/bare_scan"
    run("cc", "-O2", "-o", bare, os.path.join(os.path.dirname(__file__), "bare_scan.c"))

    def scan_barely() -> None:
        processes = str(min(os.cpu_count() or 1, SCAN_THREADS))
        counts = run(bare, f"{store.store}/data/t/default/0", processes, capture_output=True, timeout=LONGEST_SECONDS).stdout
        if sum(map(int, counts.split())) != keys:
            sys.exit(f"bench: the bare loop found {counts.split()} of {keys} records")

    def note_start(row: Row, peak: Row, seconds: float) -> None:
        figures[row] = seconds
        figures[peak] = store.mebibytes("VmHWM")
        if store.status()["keys"] != keys:
            sys.exit(f"bench: {store.status()['keys']} of {keys} keys after a start")

    note_start(START, CLEAN_PEAK, store.mount())
    figures[MEMORY] = store.mebibytes("VmRSS")
    # A scan would put the listing into the order of eviction, which is the cheapest case of what follows. So a copy of this
    # stop's checkpoint and its mark is put back after the scan, when the store is the same again.
    figures[STOP] = store.command("umount")
    mark = os.getxattr(f"{store.store}/data", "user.fencefs.stopped")
    os.link(f"{store.store}/checkpoint", kept := f"{os.path.dirname(store.store)}/checkpoint")
    store.mount()
    scan_barely()
    figures[BARE] = seconds_of(scan_barely)
    note_start(SCAN, PEAK, store.crash())
    store.command("umount")
    os.rename(kept, f"{store.store}/checkpoint")
    os.setxattr(f"{store.store}/data", "user.fencefs.stopped", mark)
    store.mount()
    return figures


def measure_waits(store: Store, keys: int) -> dict[Row, float]:
    store.add_other_tenant()
    figures = {RELOAD: store.longest_get(lambda: store.mount("--reload"))}

    def put() -> None:
        for number in range(keys, keys + keys // KEYS_A_PUT):
            store.put(f"default/{number:064x}")

    def list_keys() -> int:
        with as_user():
            return sum(1 for _ in os.scandir(f"{store.mountpoint}/default"))

    def remove() -> None:
        figures[LOGICAL] = store.command("remove-all", "--tenant=default", "--logical")

    works: list[Callable[[], object]] = [
        put,
        list_keys,
        lambda: store.command("status", "--check"),
        remove,
    ]
    figures |= {row: 1000 * store.longest_get(work) for row, work in zip(WAITS.values(), works, strict=True)}
    began = time.monotonic()
    figures[REMOVAL_RELOAD] = store.longest_get(lambda: store.mount("--reload"))
    store.wait_for_empty_trash()
    figures[DELETION] = time.monotonic() - began
    store.command("umount")
    return figures


def run_large(args: argparse.Namespace) -> str:
    by_size = {}
    for keys in args.large_keys:
        with empty_store(args, keys) as store:
            filled = run(helper("records", args.binary), "--aged", store.store, str(keys), capture_output=True, timeout=LONGEST_SECONDS)
            by_size[keys] = {AGED_STOP: float(filled.stdout)} | measure_starts(store, keys)
            passthrough = store.status()["passthrough"]
            by_size[keys] |= measure_waits(store, keys)
        print(f"large: {keys:,} keys done: { ({row.label: round(figure, 2) for row, figure in by_size[keys].items()}) }", file=sys.stderr)
    by_size = dict(sorted(by_size.items()))
    lines = [[f"{row.label}, {row.unit}", *(f"{figures[row]:,.2f}" for figures in by_size.values())] for row in ROWS]
    return f"""{about(args, passthrough, "")}
- method: empty values with names of 64 digits in one directory, each used once in shuffled order. ext4 with inodes of 512 bytes, on a loop
  device on the drive. One run, with caches as warm as the memory allows. Another tenant gets one value every 2 ms, and the eviction order
  is saved every 5 s. The puts add a key for every {KEYS_A_PUT}. An upgrade is `mount --reload`.
  The mount has the README's options, and the clients are an ordinary user. A start lasts until the store serves in place of the stand-in.
  The bare loop is `bare_scan.c`, on as many processors as the scan.

{markdown_table(["Keys", *(f"{keys:,}" for keys in by_size)], lines)}
"""
