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
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any

from benchlib import recipe
from benchlib.devices import Device, Devices, ResidentDevice, drop_caches, run
from benchlib.engine_clients import build_library
from benchlib.engines import checkpoint_journal
from benchlib.page import about, markdown_table
from benchlib.prompts import LMCACHE_READERS, Prompts
from benchlib.shapes import FS_NATIVE, SGLANG, VLLM, Backend
from benchlib.slow_disk import LocalDevice, SlowDevice
from benchlib.user import as_user

KIB = 1 << 10
# A value's size, and how many a request has: SGLang with Qwen3-Next and with Llama 70B, then vLLM and LMCache with Llama 8B.
SHAPES = {"160 x 768 KiB": (768 * KIB, 160), "48 x 2.5 MiB": (2560 * KIB, 48), "16 x 8 MiB": (8192 * KIB, 16),
          "4 x 32 MiB": (32768 * KIB, 4)}
PLAIN, PLACES = "ext4", ("on", "off")
LOOKED_UP, WARM_VALUES, WARM_BYTES = 4096, 1024, 128 * KIB
HEAD = "**With passthrough** / without (ext4)"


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


def lines_of(timings: Timings, rows: Iterable[str]) -> list[list[str]]:
    return [[row, *(timings.cell(f"{row} {shape}") for shape in SHAPES)] for row in rows]


def clients_of(backend: Backend, directories: dict[str, str], readers: Executor | None = None) -> dict[str, Any]:
    return {place: Prompts(backend, directory, readers) for place, directory in directories.items()}


def time_loads(timings: Timings, directories: dict[str, str]) -> list[list[str]]:
    with ThreadPoolExecutor(LMCACHE_READERS) as readers:
        rows = {
            "Load with vLLM's calls": clients_of(VLLM, directories),
            "Load with SGLang's calls": clients_of(SGLANG, directories),
            "Load with LMCache's calls": clients_of(FS_NATIVE, directories, readers),
            "Load with the library": timings.caches,
        }
        for shape, (size, count) in SHAPES.items():
            buffers = new_buffers(size, count)
            for row, clients in rows.items():
                keys = new_keys(count)
                for client in clients.values():
                    client.put(keys, buffers)
                checkpoint_journal(timings.disk)
                for place, _ in timings.turns():
                    timings.take(f"{row} {shape}", place, functools.partial(clients[place].get, keys, buffers), is_cold=True)
                for client in clients.values():
                    client.delete(keys)
    return lines_of(timings, rows)


def time_puts(timings: Timings, directories: dict[str, str]) -> list[list[str]]:
    rows = {"Put with vLLM's calls": clients_of(VLLM, directories), "Put with the library": timings.caches}
    for shape, (size, count) in SHAPES.items():
        buffers = new_buffers(size, count)
        for place, _ in timings.turns():
            for row, clients in rows.items():
                keys = new_keys(count)
                timings.take(f"{row} {shape}", place, functools.partial(clients[place].put, keys, buffers))
                clients[place].delete(keys)
    return lines_of(timings, rows)


def time_small_work(timings: Timings, directories: dict[str, str]) -> str:
    rows = [f"Lookup of {LOOKED_UP:,} missing keys", f"Lookup of {LOOKED_UP:,} stored keys, cold", f"Warm get of {WARM_VALUES:,} x 128 KiB"]
    buffers = new_buffers(WARM_BYTES, WARM_VALUES)
    # Memory that is not aligned keeps the library from using O_DIRECT.
    unaligned = [bytearray(WARM_BYTES) for _ in buffers]

    def get_half(keys: list[str], half: int) -> None:
        for key, buffer in zip(keys[half::2], buffers[half::2], strict=True):
            FS_NATIVE.get(f"{directories[PLAIN]}/{key}", buffer)

    def get_on_two_threads(keys: list[str]) -> list[bool]:
        list(pool.map(functools.partial(get_half, keys), (0, 1)))
        return [True]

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


@contextlib.contextmanager
def places_on(disk: type[Device], args: argparse.Namespace) -> Iterator[tuple[Timings, dict[str, str]]]:
    """Plain ext4 and both mounts on a new disk, with their directories. The block runs as the clients' user."""
    library = importlib.import_module("fencefs")
    with Devices(["ext4"], args, ext4_options=("-I", "512"), device=disk) as (device,), contextlib.ExitStack() as stack:
        directories = {PLAIN: device.native}
        for mode in PLACES:
            store, mountpoint = device.add_store(mode)
            recipe.mount(args.binary, store, mountpoint, "--size=1GiB", f"--passthrough={mode}")
            directories[mode] = os.path.join(mountpoint, "default")
        stack.enter_context(as_user())
        caches = {place: stack.enter_context(library.Cache(path)) for place, path in directories.items()}
        yield Timings(args.rounds, device.mnt, caches), directories


def run_requests(args: argparse.Namespace) -> str:
    args.library = args.library or build_library()
    sys.path.insert(0, args.library)
    with places_on(LocalDevice, args) as places:
        local_loads = time_loads(*places)
    with places_on(SlowDevice, args) as places:
        slow_loads = time_loads(*places)
    with places_on(ResidentDevice, args) as places:
        puts = time_puts(*places)
        small_work = time_small_work(*places)
    return f"""{markdown_table([HEAD, *SHAPES], local_loads + puts)}

{markdown_table([f"From a drive with {SlowDevice.read_us / 1000:g} ms reads", *SHAPES], slow_loads)}

{small_work}

{about(args, True, " and off")}
- method: each figure is a client's time on a mount, divided by the same client's time on plain ext4. The time on ext4 is in brackets.
  Each time is the median of {args.rounds} rounds, in which plain ext4 and the mounts take turns.
  The first table's loads read a simulated drive on which a read takes {LocalDevice.read_us / 1000:g} ms.
  That drive also needs processor time.
  The puts and the last table use a loop device whose image file is in memory.
  The clients run as an ordinary user, on mounts with the README's options.
  The stores have free space, so fencefs evicts nothing. The kernel's caches are dropped before each load and each cold lookup.
  An engine's load looks up all values of the prompt, and then reads each with one call, with that engine's names and directories.
  vLLM's `fs` tier does so on one thread with O_DIRECT, SGLang's `file` on one thread through the page cache,
  and LMCache's `fs_native` on up to {LMCACHE_READERS} threads through the page cache.
  The last row compares the library's warm get on a mount with two threads that read the files from plain ext4 without the library.
"""
