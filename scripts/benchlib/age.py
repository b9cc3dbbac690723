"""Whether a mount's memory and processor time depend on its history (the part `age`)."""

import argparse
import contextlib
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from benchlib import age_work
from benchlib.aged_mount import AgedMount, Memory
from benchlib.devices import Devices, passthrough_of
from benchlib.engine_clients import build_library
from benchlib.page import about, markdown_table

KEYS = 5000
FEWEST_KEYS = 500
# The old mount has this many times the usual history.
STRETCHES = 10
# The slopes leave out the first stretches, in which the bounded histories fill.
SETTLING_STRETCHES = 4
MOST_BYTES = 10
MOST_RATIO = 1.2


class History(NamedTuple):
    name: str
    usual: int
    # `None` stands for reloads, which the client does not make.
    work: age_work.Work | None

    def count(self, scale: float) -> int:
        return math.ceil(self.usual * scale)

    def add_to(self, mount: AgedMount, count: int) -> None:
        if self.work is not None:
            mount.work(self.work, count)
            return
        for _ in range(count):
            mount.reload()


LIBRARY = History("keys of one cache of the library", 20_000, age_work.Library.use)
# Reloads come first, since each one ends the history that a daemon has in memory.
# Directories come next. They fill the bounded history of deleted entries, which the tenants alone would fill only in their last tenths.
HISTORIES = [
    History("reloads", 30, None),
    History("directories that are made, listed and deleted", 20_000, age_work.list_new_directories),
    History("tenants that are made, cleared and deleted", 2500, age_work.clear_new_tenants),
    History("removals of one tenant", 2500, age_work.clear_one_tenant),
    History("puts that evict, vLLM's layout", 20_000, age_work.put_spread),
    LIBRARY,
    History("puts that evict, SGLang's layout", 20_000, age_work.put_flat),
    History("opens", 100_000, age_work.get),
    History("misses", 100_000, age_work.miss),
]
EVENTS: dict[str, Callable[[AgedMount], None]] = {
    "a removal": AgedMount.clear,
    "a crash's recovery": AgedMount.crash,
    "a reload": AgedMount.reload,
}


class Slope(NamedTuple):
    """The bytes for each operation, by least squares, and twice their standard error."""

    value: float
    error: float

    @staticmethod
    def of(sizes: Sequence[int], step: int) -> "Slope":
        counts = [n * step for n in range(len(sizes))]
        value, start = statistics.linear_regression(counts, sizes)
        squares = sum((size - start - value * count) ** 2 for count, size in zip(counts, sizes, strict=True))
        return Slope(value, 2 * math.sqrt(squares / (len(sizes) - 2) / (statistics.pvariance(counts) * len(sizes))))

    def verdict(self) -> str:
        if self.value < MOST_BYTES:
            return "met"
        return "within the noise" if self.value - self.error < MOST_BYTES else "NOT MET"


def live_through(mount: AgedMount, history: History, stretches: int, args: argparse.Namespace) -> list[tuple[float, Memory]]:
    """Adds the usual history so many times. Returns the processor time of each stretch, and the memory after it."""
    with contextlib.ExitStack() as undo:
        if history is LIBRARY:
            mount.in_client(age_work.Library.open, args.library, mount.mountpoint)
            undo.callback(mount.in_client, age_work.Library.close)
        stretch = partial(history.add_to, mount, history.count(args.age_scale))
        return [(mount.seconds_of(stretch), mount.memory()) for _ in range(stretches)]


def slope_row(history: History, count: int, samples: list[tuple[float, Memory]]) -> list[str]:
    seconds = [took for took, _ in samples]
    memory = [sizes for _, sizes in samples[SETTLING_STRETCHES - 1:]]
    parts = [Slope.of(sizes, count) for sizes in zip(*memory, strict=True)]
    whole = Slope.of([sum(sizes) for sizes in memory], count)
    return [history.name, f"{STRETCHES * count:,}", *(f"{took / count * 1e6:,.0f}" for took in (seconds[0], seconds[-1])),
            f"{seconds[-1] / seconds[0]:.2f}", *(f"{part.value:,.1f}" for part in parts), f"{whole.value:,.1f} +/- {whole.error:,.1f}",
            whole.verdict()]


def event_row(name: str, mounts: Sequence[AgedMount], rounds: int) -> list[str]:
    def measure(mount: AgedMount) -> float:
        took = mount.seconds_of(partial(EVENTS[name], mount))
        if EVENTS[name] is AgedMount.clear:
            mount.work(age_work.put_flat, mount.keys)
        return took

    young, old = zip(*([measure(mount) for mount in mounts] for _ in range(rounds)), strict=True)
    ratio = statistics.median(old) / statistics.median(young)
    return [name, *(f"{statistics.median(took) * 1000:,.0f}" for took in (young, old)), f"{ratio:.2f}", f"{old[0] / young[0]:.2f}",
            "met" if ratio <= MOST_RATIO else "NOT MET"]


def fill(mount: AgedMount) -> Memory:
    """Fills an empty store. Returns the bytes for each key in the middle, when its shards exist and nothing is evicted yet."""
    count = mount.keys * 2 // 5
    mount.work(age_work.put_flat, count)
    before = mount.memory()
    mount.work(age_work.put_flat, count)
    after = mount.memory()
    mount.work(age_work.put_flat, count)
    return Memory(*((late - early) // count for early, late in zip(before, after, strict=True)))


def run_age(args: argparse.Namespace) -> str:
    args.library = args.library or build_library()
    keys = max(FEWEST_KEYS, math.ceil(KEYS * args.age_scale))
    slopes = []
    with Devices(["ext4"], args, ext4_options=["-I", "512"]) as [device], contextlib.ExitStack() as undo:
        young, old = (AgedMount(device, name, keys, undo) for name in ("young", "old"))
        fill(young)
        a_key = fill(old)
        for history in HISTORIES:
            live_through(young, history, 1, args)
            slopes.append(slope_row(history, history.count(args.age_scale), live_through(old, history, STRETCHES, args)))
            print(f"bench: {' | '.join(slopes[-1])}", file=sys.stderr)
        events = [event_row(name, [young, old], args.rounds) for name in EVENTS]
        machine = about(args, passthrough_of(device))
    slope_head = ["history", "operations", "us each, first tenth", "last tenth", "ratio", "bytes each: daemon", "client",
                  "kernel, for the daemon", "kernel, for the client", "all", f"below {MOST_BYTES} bytes"]
    event_head = ["processor time of", "young mount, ms", "old mount, ms", "ratio", "ratio in the first round", f"at most {MOST_RATIO}"]
    return f"""{markdown_table(slope_head, slopes, text_columns=1)}

{markdown_table(event_head, events, text_columns=1)}

For each live key, the kernel holds {a_key.kernel_for_daemon:,} bytes for the daemon and {a_key.kernel_for_client:,} for the client.

{machine}
- mounts: the README's options, on ext4, each full with {keys:,} keys of 4 KiB. The old one has all histories of the first table, in that
  order, and the young one has a tenth of each.
- method: cgroups count the processor time and the memory of the supervisor, its daemons and the client. The bytes are slopes over the last
  {STRETCHES - SETTLING_STRETCHES} tenths, with twice their standard error. The kernel's cached misses rise to their bound and fall
  again, which counts as error. With an --age-scale below 1, the slopes show bounded histories that are still filling.
  An event's time includes the client's next call, and is the median of {args.rounds} rounds in which the mounts take turns.
  The library looks up, puts, gets, touches, retains and releases each key.
"""
