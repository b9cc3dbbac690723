"""What the figures should be, and whether they are; and whether they got worse."""

import collections
from typing import Any, NamedTuple

from benchlib import peers
from benchlib.engine_rows import COPYING, DEFAULTS
from benchlib.operations import CLIENTS, SIZES, clients_row

# How much a ratio to the native filesystem may grow from one run to the next.
TOLERANCE = 1.25
USUAL_SIZE = "64 KiB"
KEYS = 400
SYNCED_KEYS = 100
ROUND_BYTES = 96 << 20
FULL = "fencefs, full"
BETTER_PEER = "the better peer"
CLEAR = "remove-all"

Target = collections.namedtuple("Target", "text peer holds")
# `holds` is asked with fencefs's figure, and the other's: the native one, the peer's, or that of one client.


def at_most(factor, text=None):
    return Target(text or f"at most {factor:g} x native", "native", lambda fence, other: fence <= factor * other)


def at_most_more(microseconds):
    return Target(f"at most native + {microseconds} us", "native", lambda fence, other: fence <= other + microseconds)


def ahead(factor=None):
    text = f"at most {factor:g} x passthrough_hp" if factor else "ahead of passthrough_hp"
    return Target(text, "passthrough_hp", lambda fence, other: fence <= factor * other if factor else fence < other)


def at_least(factor):
    return Target(f"at least {factor:g} x native", "native", lambda fence, other: factor * fence <= other)


def at_most_of_peers(factor: float, text: str) -> Target:
    return Target(text, BETTER_PEER, lambda fence, other: fence <= factor * other)


class Work(NamedTuple):
    """A row of the parts `cold` and `puts`."""

    operation: str
    clients: int
    synced: bool = False
    cold: bool = True
    size: str = USUAL_SIZE

    @property
    def keys(self) -> int:
        """How many a round takes."""
        return SYNCED_KEYS if self.synced else min(KEYS, ROUND_BYTES // SIZES[self.size])

    @property
    def evicts(self) -> bool:
        """Whether it runs on the full store too, whose values have the usual size."""
        return self.operation == "put" and not self.synced and self.size == USUAL_SIZE

    def __str__(self) -> str:
        what = "put with fsync" if self.synced else f"cold {self.operation}" if self.cold else f"new key of {self.size}"
        return f"{what}, {self.clients} client{'s' if self.clients > 1 else ''}"


COLD = [Work(what, clients, synced) for what, synced in (("get", False), ("put", False), ("put", True)) for clients in (1, 8, 32)]
SMALL_PUTS = [Work("put", clients, cold=False, size=size) for size in ("4 KiB", "64 KiB") for clients in CLIENTS]
# With the most time that each may take, in multiples of native.
LARGE_PUTS = {Work("put", 1, cold=False, size="1 MiB"): 1.6, Work("put", 1, cold=False, size="4 MiB"): 1.25}
PUTS = [*SMALL_PUTS, *LARGE_PUTS]
PROCESSOR = {str(row): [at_most_of_peers(1, "processor time at most the leaner peer's")] for row in PUTS if row.size == "4 KiB"}
AHEAD_OF_BOTH = Target("ahead of both peers", BETTER_PEER, lambda fence, other: fence < other)


def throughput_targets() -> dict[str, list[Target]]:
    wanted = {Work("get", 1): [at_least(0.9)], Work("put", 8): [AHEAD_OF_BOTH]}
    for clients in (8, 32):
        wanted[Work("get", clients)] = [at_least(0.7), ahead()]
        wanted[Work("put", clients, synced=True)] = [at_least(0.8)]
    wanted |= {row: [at_most_of_peers(0.8, "at most 0.8 x the faster peer's time")] for row in SMALL_PUTS}
    wanted |= {row: [at_most(factor, f"at most {factor:g} x native's time")] for row, factor in LARGE_PUTS.items()}
    for row in COLD + PUTS:
        if row.evicts:
            wanted.setdefault(row, []).append(Target("full: at most 1.2 x the time", FULL, lambda fence, full: full <= 1.2 * fence))
    return {str(row): of for row, of in wanted.items()}


def targets():
    """{row: what it should be}, of the values part."""
    wanted = {
        "put 64 KiB": [ahead()],
        "put 1 MiB": [ahead()],
        "mmap read 1 MiB": [at_most(1.5)],
        "readdir, first": [at_most(1, "at most native")],
        "create and unlink, empty": [ahead()],
    }
    for size in ("4 KiB", "64 KiB"):
        wanted[f"get {size}"] = [at_most_more(25), ahead(0.6), AHEAD_OF_BOTH]
    for size in ("1 MiB", "4 MiB"):
        wanted[f"get {size}"] = [at_most_more(35), ahead(0.9), AHEAD_OF_BOTH]
    for operation in ("get", "put"):
        wanted[clients_row(operation, CLIENTS[-1])] = [
            Target("throughput not below that of 1 client", clients_row(operation, 1), lambda fence, other: fence <= other)]
    return wanted


def verdict(rows, row, by_row=None):
    """The target of a row in words, and whether the medians meet it; each part of it by itself where they differ."""
    by_row = by_row or targets() | throughput_targets() | {CLEAR: [at_most(1, "not slower than rm -rf")]}
    wanted, figures = by_row.get(row, []), dict(rows[row])
    if all(name in figures for name in peers.NAMES):
        figures[BETTER_PEER] = min(figures[name] for name in peers.NAMES)
    said = []
    for target in wanted:
        fence = figures.get("fencefs")
        other = rows.get(target.peer, {}).get("fencefs") if target.peer in rows else figures.get(target.peer)
        if fence is None or other is None:
            said.append("not compared")
        else:
            said.append("met" if target.holds(fence[0], other[0]) else "NOT MET")
    text = "; ".join(target.text for target in wanted)
    return text, said[0] if len(set(said)) == 1 else "; ".join(said)


def verdicts(by_kind: dict[str, Any]) -> list[str]:
    """A line for each row of one part that has a target."""
    lines = []
    for kind, measured in by_kind.items():
        for table, by_row in (("rows", None), ("processor", PROCESSOR)):
            for row in measured.get(table, {}):
                wanted, outcome = verdict(measured[table], row, by_row)
                if wanted:
                    lines.append(f"{outcome}: {row} on {kind}: {wanted}")
    return lines


def worse(before, now):
    """What got worse by more than the tolerance, one line each. Both the ratio of the medians and that of the minima must
    have: a machine that was busy for a moment moves but one of them."""
    lines, compared = [], 0
    for kind, measured in now.items():
        old_rows = before.get(kind, {}).get("rows", {})
        for row, figures in measured["rows"].items():
            old = old_rows.get(row, {})
            for name in ("fencefs", COPYING, DEFAULTS, FULL):
                if any(figure.get(target) is None for figure in (old, figures) for target in ("native", name)):
                    continue
                compared += 1
                ratios = [(old[name][n] / old["native"][n], figures[name][n] / figures["native"][n]) for n in (0, 1)]
                if all(new > TOLERANCE * was for was, new in ratios):
                    was, new = ratios[0]
                    lines.append(f"{row} on {kind} ({name}): {new:.2f} x native, was {was:.2f}")
    return lines, compared
