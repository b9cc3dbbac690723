"""What an ordinary user gets on a kernel without passthrough, or with one that asks for the root's ACL (the part `stock`)."""

import argparse
import ctypes
import functools
import mmap
import os
import platform
import statistics
import struct
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

from benchlib import engine_mounts
from benchlib.crowds import slowed
from benchlib.devices import Devices, ResidentDevice, drop_caches, run
from benchlib.engine_rows import COPYING, FENCEFS, OTHER_COPYING, PLAIN
from benchlib.page import about, markdown_table
from benchlib.shapes import SGLANG, aligned, key_name
from benchlib.slow_disk import GaugedDevice, LocalDevice
from benchlib.user import LIBC, as_root, as_user

BATCH = 32
PAGE_BYTES = 256 << 10
READ_SECONDS = 0.05
HITS = 5000
VALUES = 24
VALUE_BYTES = 2560 << 10
SHORT_READ_BYTES = 128 << 10
IO_SETUP, IO_DESTROY, IO_SUBMIT, IO_GETEVENTS = (206, 207, 209, 208) if platform.machine() == "x86_64" else (0, 1, 2, 4)
# The daemon reads ahead only in a value whose last change is some ticks of the clock ago.
SETTLING_SECONDS = 0.1

# Does some work once, and returns its seconds.
Turn = Callable[[], float]


def medians(turns: Mapping[str, Turn], rounds: int) -> dict[str, float]:
    """Each round begins with another turn. The first round only warms the caches."""
    names = list(turns)
    seconds: dict[str, list[float]] = {name: [] for name in names}
    for first in range(1 + rounds):
        for step in range(len(names)):
            name = names[(first + step) % len(names)]
            seconds[name].append(turns[name]())
    return {name: statistics.median(taken[1:]) for name, taken in seconds.items()}


def lines_of(work: str, seconds: Mapping[str, float]) -> list[list[str]]:
    """Each time is compared with the first."""
    first = next(iter(seconds.values()))
    return [[f"{work}, {name}", f"{1000 * taken:.3g}", f"{taken / first:.2f}"] for name, taken in seconds.items()]


def stored(directory: str, count: int, value_bytes: int) -> list[str]:
    paths = [os.path.join(directory, key_name(str(number))) for number in range(count)]
    value = aligned(os.urandom(value_bytes))
    with as_user():
        for path in paths:
            SGLANG.put(path, value)
    time.sleep(SETTLING_SECONDS)
    return paths


def address_of(buffer: bytearray | mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def read_with_aio(files: list[int], buffers: list[mmap.mmap]) -> float:
    """One io_submit(2) reads all files. Returns the seconds until the last read has ended."""
    context = ctypes.c_ulong()
    count = ctypes.c_long(len(files))
    if LIBC.syscall(IO_SETUP, count, ctypes.byref(context)) != 0:
        raise OSError(ctypes.get_errno(), "cannot set AIO up")
    pairs = zip(files, buffers, strict=True)
    blocks = [bytearray(struct.pack("<20xIQQ24x", file, address_of(buffer), len(buffer))) for file, buffer in pairs]
    pointers = (ctypes.c_void_p * len(files))(*map(address_of, blocks))
    events = ctypes.create_string_buffer(32 * len(files))
    begun = time.perf_counter()
    LIBC.syscall(IO_SUBMIT, context, count, pointers)
    LIBC.syscall(IO_GETEVENTS, context, count, count, events, (ctypes.c_long * 2)(60, 0))
    seconds = time.perf_counter() - begun
    LIBC.syscall(IO_DESTROY, context)
    if {length for (length,) in struct.iter_unpack("<16xq8x", events.raw)} != {PAGE_BYTES}:
        raise OSError("an asynchronous read has failed")
    return seconds


def load_batch(device: GaugedDevice, paths: list[str], buffers: list[mmap.mmap]) -> float:
    with as_user(), ExitStack() as undo:
        files = [os.open(path, os.O_RDWR | os.O_DIRECT) for path in paths]
        for file in files:
            undo.callback(os.close, file)
        with slowed(device.reads, READ_SECONDS):
            return read_with_aio(files, buffers)


def time_batches(args: argparse.Namespace) -> list[list[str]]:
    buffers = [aligned(bytes(PAGE_BYTES)) for _ in range(BATCH)]
    with Devices(["ext4"], args, device=GaugedDevice) as [device], ExitStack() as undo:
        turns: dict[str, Turn] = {}
        for column in (PLAIN, FENCEFS, COPYING, *([OTHER_COPYING] if args.against else [])):
            paths = stored(engine_mounts.mount(column, device.mnt, None, args, undo).directory, BATCH, PAGE_BYTES)
            turns[column] = functools.partial(load_batch, device, paths, buffers)
        run("sync", "-f", device.mnt)
        return lines_of(f"{BATCH} AIO reads", medians(turns, args.rounds))


def time_hit(path: str, is_root: bool) -> float:
    with as_root() if is_root else as_user():
        begun = time.perf_counter()
        for _ in range(HITS):
            os.stat(path)
        return (time.perf_counter() - begun) / HITS


def time_hits(args: argparse.Namespace) -> list[list[str]]:
    with Devices(["ext4"], args, device=ResidentDevice) as [device], ExitStack() as undo:
        usual = engine_mounts.mount(FENCEFS, device.mnt, None, args, undo)
        [key] = stored(usual.directory, 1, PAGE_BYTES)
        run("mount", "--bind", usual.directory, device.second)
        undo.callback(run, "umount", device.second)
        turns: dict[str, Turn] = {
            "root": functools.partial(time_hit, key, True),
            "a user": functools.partial(time_hit, key, False),
            "a user, through a bind mount": functools.partial(time_hit, os.path.join(device.second, os.path.basename(key)), False),
        }
        return lines_of("A cached hit", medians(turns, args.rounds))


def load_in_pieces(window: Path, kib: int, paths: list[str]) -> float:
    window.write_text(str(kib), encoding="ascii")
    drop_caches()
    piece = bytearray(SHORT_READ_BYTES)
    with as_user():
        begun = time.perf_counter()
        for path in paths:
            with open(path, "rb", buffering=0) as file:
                while file.readinto(piece):
                    pass
        return (time.perf_counter() - begun) / len(paths)


def time_windows(args: argparse.Namespace) -> list[list[str]]:
    with Devices(["ext4"], args, device=LocalDevice) as [device], ExitStack() as undo:
        place = engine_mounts.mount(COPYING, device.mnt, None, args, undo)
        paths = stored(place.directory, VALUES, VALUE_BYTES)
        run("sync", "-f", device.mnt)
        window = Path(f"/sys/class/bdi/0:{os.minor(os.stat(place.mountpoint).st_dev)}/read_ahead_kb")
        turns: dict[str, Turn] = {f"`read_ahead_kb` {kib}": functools.partial(load_in_pieces, window, kib, paths) for kib in (128, 1024)}
        return lines_of("A buffered load", medians(turns, args.rounds))


def run_stock(args: argparse.Namespace) -> str:
    lines = time_batches(args) + time_hits(args) + time_windows(args)
    return f"""{markdown_table(["Work", "ms", "Against its first row"], lines)}

{about(args, True, " and off")}
- method: each time is the median of {args.rounds} rounds, in which the rows of one kind take turns.
  - The AIO reads load {BATCH} files of {PAGE_BYTES >> 10} KiB with O_RDWR and O_DIRECT, as SGLang's `nixl` does.
    A read of the drive takes {READ_SECONDS * 1000:g} ms.
  - A cached hit is a stat(2) of a key, through the mountpoint unless the row says otherwise.
  - A buffered load reads {VALUE_BYTES / (1 << 20):g} MiB without passthrough.
    A read of the drive takes {LocalDevice.read_us / 1000:g} ms.
    The load reads {SHORT_READ_BYTES >> 10} KiB at a time, which gives the requests of a kernel before Linux 7.3.
"""
