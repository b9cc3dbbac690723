"""`scripts/replay --layouts`: usable tokens with the engines' layouts, on a mount and with each backend's own LRU."""

import argparse
import json
import os
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace

from clientslib.mount import Mount

from replaylib import model
from replaylib.model import Engine, Request

# The bytes of a block in each layout, as benches/replay/directory.rs writes it. State files come on top.
BLOCK_BYTES = dict.fromkeys(("vllm", "sglang", "lmcache", "k-and-v", "index", "state", "ranks", "mla"), 16 << 10) | {"index": 20 << 10}
MEMORY_PERCENTS = (0, 10, 50)
MOST_POINTS_APART = 0.5


@dataclass(frozen=True)
class Cell:
    """Usable tokens in percent, for one layout, memory tier and quota."""

    layout: str
    memory_percent: int
    size_percent: float
    own_lru: float
    mount: float
    adapter: float


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with the engines' layouts")
    group.add_argument("--layouts", nargs="*", choices=list(BLOCK_BYTES), metavar="NAME", help=f"{', '.join(BLOCK_BYTES)} (all)")
    group.add_argument("--in-flight", type=int, default=4, metavar="N", help="requests whose chunks take turns (4)")
    group.add_argument("--pause-ms", type=int, default=2000, metavar="N", help="the pause before each chunk of a prefill (2000)")
    group.add_argument("--on-mount", action="store_true", help="check the simulation against a real mount")


@dataclass(frozen=True)
class Comparison:
    args: argparse.Namespace
    tool: str
    requests: Sequence[Request]
    distinct_blocks: int
    policy: str

    def quota_blocks(self, size_percent: float) -> int:
        return max(1, int(self.distinct_blocks * size_percent / 100))

    def usable(self, *runs: tuple[Engine, model.Tier]) -> list[float]:
        return [model.usable_percent(counts) for counts in model.play(self.tool, self.requests, runs)]

    def cell(self, layout: str, memory_percent: int, size_percent: float) -> Cell:
        quota = self.quota_blocks(size_percent)
        engine = Engine(layout, quota * memory_percent // 100, in_flight=self.args.in_flight, pause_ms=self.args.pause_ms)
        runs = [(engine, model.own_lru(quota)), (engine, model.policy(self.policy, quota))]
        if memory_percent:
            runs.append((replace(engine, touches=True), model.policy(self.policy, quota)))
        figures = self.usable(*runs)
        return Cell(layout, memory_percent, size_percent, own_lru=figures[0], mount=figures[1], adapter=figures[-1])

    def rows(self, sizes: Sequence[float]) -> Iterator[list[Cell]]:
        for layout in self.args.layouts or BLOCK_BYTES:
            for memory_percent in MEMORY_PERCENTS:
                yield [self.cell(layout, memory_percent, size) for size in sizes]

    def show(self, sizes: Sequence[float]) -> None:
        if self.args.json:
            print(json.dumps([asdict(cell) for row in self.rows(sizes) for cell in row]))
            return
        print("usable tokens in percent: the backend's own LRU, the backend on a mount, the adapter on a mount")
        print("layout   memory" + "".join(f"{size:>19g} %" for size in sizes))
        leads: list[float] = []
        for row in self.rows(sizes):
            figures = "".join(f"  {cell.own_lru:7.2f}{cell.mount:6.2f}{cell.adapter:6.2f}" for cell in row)
            print(f"{row[0].layout:9}{row[0].memory_percent:4} %{figures}", flush=True)
            leads += [cell.mount - cell.own_lru for cell in row]
        print(f"a mount against the backend's own LRU: {statistics.mean(leads):+.2f} points on average, {min(leads):+.2f} at worst")

    def check_on_mount(self, binary: str, size_percent: float) -> bool:
        """Plays each layout through a mount and through the simulation, with touches behind the smaller memory tier."""
        quota, agrees = self.quota_blocks(size_percent), True
        # The simulation has no watermarks.
        options = ["--evict", self.policy, "--high-watermark=100", "--low-watermark=100", *self.args.mount_arg]
        for layout in self.args.layouts or BLOCK_BYTES:
            engine = Engine(layout, quota * MEMORY_PERCENTS[1] // 100, touches=True, in_flight=self.args.in_flight)
            with Mount(binary, self.args.mount, f"{quota * BLOCK_BYTES[layout]}B", *options) as mount:
                on_mount = model.directory(os.path.join(mount.mountpoint, "default"))
                real, simulated = self.usable((engine, on_mount), (engine, model.policy(self.policy, quota)))
            text = f"{layout:9}usable tokens: {real:.2f} % on a mount, {simulated:.2f} % simulated"
            print(json.dumps({"layout": layout, "mount": real, "simulated": simulated}) if self.args.json else text, flush=True)
            agrees &= abs(real - simulated) <= MOST_POINTS_APART
        return agrees
