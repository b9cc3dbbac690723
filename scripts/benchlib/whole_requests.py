"""Whole requests of real models, on a mount with and without passthrough and on the same ext4 (the part `requests`)."""

import argparse
import contextlib
import functools
import importlib
import mmap
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchlib.devices import Devices, ResidentDevice, drop_caches, run
from benchlib.engine_clients import build_library
from benchlib.engine_mounts import options_of
from benchlib.page import about, markdown_table

KIB = 1 << 10
# A value's size, and how many a request has: SGLang with Qwen3-Next and with Llama 70B, then vLLM and LMCache with Llama 8B.
SHAPES = {"512 x 768 KiB": (768 * KIB, 512), "160 x 2.5 MiB": (2560 * KIB, 160), "48 x 8 MiB": (8192 * KIB, 48),
          "12 x 32 MiB": (32768 * KIB, 12)}
PLAIN, PLACES = "ext4", ("on", "off")
LOOKED_UP, WARM_VALUES, WARM_BYTES = 4096, 1024, 128 * KIB
HEAD = "**With passthrough** / without (ext4)"


class OneThread:
    """The calls of vLLM's `fs` tier, which moves a request on one thread with O_DIRECT. All keys are in one directory."""

    def __init__(self, directory: str, flags: int = os.O_DIRECT) -> None:
        self.directory, self.flags = directory, flags

    def put(self, keys: Sequence[str], buffers: Sequence[mmap.mmap]) -> list[bool]:
        def put_one(path: str, buffer: mmap.mmap) -> bool:
            is_new = not os.path.exists(path)
            fd = os.open(f"{path}.tmp", os.O_WRONLY | os.O_CREAT | os.O_EXCL | self.flags, 0o644)
            written = os.write(fd, buffer)
            os.close(fd)
            os.rename(f"{path}.tmp", path)
            return is_new and written == len(buffer)

        return [put_one(f"{self.directory}/{key}", buffer) for key, buffer in zip(keys, buffers, strict=True)]

    def get(self, keys: Sequence[str], buffers: Sequence[mmap.mmap]) -> list[bool]:
        def get_one(path: str, buffer: mmap.mmap) -> bool:
            fd = os.open(path, os.O_RDONLY | self.flags)
            length = os.readv(fd, [buffer])
            os.close(fd)
            return length == len(buffer)

        return [get_one(f"{self.directory}/{key}", buffer) for key, buffer in zip(keys, buffers, strict=True)]


class Timings:
    """The seconds of each round, by row and place."""

    def __init__(self, rounds: int, disk: str, caches: dict[str, Any]) -> None:
        self.rounds, self.disk, self.caches = rounds, disk, caches
        self.seconds: dict[str, dict[str, list[float]]] = {}

    def turns(self) -> Iterable[tuple[str, Any]]:
        """Each place with its cache, once a round. Every round begins with another place."""
        places = list(self.caches.items())
        return (places[(first + n) % len(places)] for first in range(self.rounds) for n in range(len(places)))

    def take(self, row: str, place: str, call: Callable[[], Iterable[bool]], expected: bool = True, is_cold: bool = False) -> None:
        if is_cold:
            run("sync", "--file-system", self.disk)
            drop_caches()
        begun = time.perf_counter()
        results = call()
        self.seconds.setdefault(row, {}).setdefault(place, []).append(time.perf_counter() - begun)
        if set(results) != {expected}:
            raise RuntimeError(f"{row} has a wrong result in {place}")

    def cell(self, row: str, plain_row: str | None = None) -> str:
        plain = statistics.median(self.seconds[plain_row or row][PLAIN])
        on, off = (statistics.median(self.seconds[row][place]) / plain for place in PLACES)
        return f"**{on:.2f}** / {off:.2f} ({plain * 1000:.0f} ms)"


def new_keys(count: int) -> list[str]:
    return [os.urandom(32).hex() for _ in range(count)]


def new_buffers(size: int, count: int) -> list[mmap.mmap]:
    buffers = [mmap.mmap(-1, size, mmap.MAP_PRIVATE) for _ in range(count)]
    for buffer in buffers:
        buffer[:] = os.urandom(8) * (size // 8)
    return buffers


def time_requests(timings: Timings, directories: dict[str, str]) -> str:
    for shape, (size, count) in SHAPES.items():
        buffers = new_buffers(size, count)
        for place, cache in timings.turns():
            for name, client in (("the library", cache), ("vLLM's calls", OneThread(directories[place]))):
                keys = new_keys(count)
                timings.take(f"Put with {name} {shape}", place, functools.partial(client.put, keys, buffers))
                timings.take(f"Load with {name} {shape}", place, functools.partial(client.get, keys, buffers), is_cold=True)
                cache.delete(keys)
    rows = [f"{work} with {name}" for work in ("Load", "Put") for name in ("the library", "vLLM's calls")]
    return markdown_table([HEAD, *SHAPES], [[row, *(timings.cell(f"{row} {shape}") for shape in SHAPES)] for row in rows])


def time_small_work(timings: Timings, directories: dict[str, str]) -> str:
    rows = [f"Lookup of {LOOKED_UP:,} missing keys", f"Lookup of {LOOKED_UP:,} stored keys, cold", f"Warm get of {WARM_VALUES:,} x 128 KiB"]
    buffers, plain = new_buffers(WARM_BYTES, WARM_VALUES), OneThread(directories[PLAIN], 0)
    # Memory that is not aligned keeps the library from using O_DIRECT.
    unaligned = [bytearray(WARM_BYTES) for _ in buffers]

    def get_on_two_threads(keys: list[str]) -> list[bool]:
        halves = pool.map(lambda half: plain.get(keys[half::2], buffers[half::2]), (0, 1))
        return [hit for half in halves for hit in half]

    with ThreadPoolExecutor(2) as pool:
        for place, cache in timings.turns():
            keys = new_keys(LOOKED_UP)
            timings.take(rows[0], place, functools.partial(cache.contains, keys), expected=False)
            cache.put(keys, [b"x"] * len(keys))
            timings.take(rows[1], place, functools.partial(cache.contains, keys), is_cold=True)
            cache.delete(keys)
            keys = new_keys(WARM_VALUES)
            cache.put(keys, unaligned)
            cache.get(keys, unaligned)
            timings.take(rows[2], place, functools.partial(cache.get, keys, unaligned))
            if place == PLAIN:
                timings.take("two threads", place, functools.partial(get_on_two_threads, keys))
            cache.delete(keys)
    lines = [[row, timings.cell(row)] for row in rows] + [["Warm get, against two threads on ext4", timings.cell(rows[2], "two threads")]]
    return markdown_table(["The library", HEAD], lines)


def run_requests(args: argparse.Namespace) -> str:
    args.library = args.library or build_library()
    sys.path.insert(0, args.library)
    library = importlib.import_module("fencefs")
    with Devices(["ext4"], args, ext4_options=("-I", "512"), device=ResidentDevice) as (device,), contextlib.ExitStack() as stack:
        options, directories = [*options_of(args.binary), "--size=1GiB"], {PLAIN: device.native}
        directories |= {mode: device.add_store(mode, *options, f"--passthrough={mode}")[0] for mode in PLACES}
        caches = {place: stack.enter_context(library.Cache(path)) for place, path in directories.items()}
        timings = Timings(args.rounds, device.mnt, caches)
        tables = [time_requests(timings, directories), time_small_work(timings, directories)]
    return f"""{tables[0]}

{tables[1]}

{about(args, True, " and off")}
- method: each figure is a client's time on a mount, divided by the same client's time on plain ext4. The time on ext4 is in brackets.
  Each time is the median of {args.rounds} rounds, in which plain ext4 and the mounts take turns.
  The disk is a loop device whose image file is in memory, so the figures show the cost in processor time.
  The stores have free space, so fencefs evicts nothing. The kernel's caches are dropped before each load and each cold lookup.
  The rows "with vLLM's calls" imitate vLLM's `fs` tier, which reads or writes all values of a request on one thread, with O_DIRECT.
  The last row compares the library's warm get on a mount with two threads that read the files from plain ext4 without the library.
"""
