"""The targets and tables of the part `large-host`."""

import math
from typing import NamedTuple

from benchlib.engine_rows import COPYING, FENCEFS, PLAIN
from benchlib.large_host_cases import CASES, LONGEST_GET, BesideVictims, ColdShards, ColdVictims, Figures, LargeGets
from benchlib.page import markdown_table

# The cases that time one writer on a disk in memory, and their sizes in KiB.
LONE_PUTS = {"Buffered put of 2.5 MiB": 2560, "Buffered put of 8 MiB": 8192}
UNITS = {case.name: case.unit for case in CASES} | dict.fromkeys(LONE_PUTS, "milliseconds")


def threads_name(threads: int) -> str:
    return f"{threads} thread{'s' if threads > 1 else ''}"


def place_name(column: str) -> str:
    return "ext4" if column == PLAIN else column


class Cell(NamedTuple):
    case: str
    column: str
    threads: int

    @property
    def row(self) -> str:
        return f"{self.case}, {place_name(self.column)}"

    @property
    def runs(self) -> int:
        return VARYING_RUNS if self.case == ColdShards.name and self.threads == VARYING_THREADS else 1

    def __str__(self) -> str:
        return f"{self.row}, {threads_name(self.threads)}"


Measured = dict[Cell, Figures]
# With this many threads, the reads in flight at cold shards vary widely, so the worst of several runs counts.
VARYING_THREADS = 32
VARYING_RUNS = 5
# The least that must be in flight.
DEPTH_TARGETS = {
    Cell(ColdVictims.name, FENCEFS, 64): 24,
    Cell(ColdShards.name, FENCEFS, VARYING_THREADS): 12,
    Cell(LargeGets.name, COPYING, 8): 48,
}
# The longest times, as multiples of ext4's.
TIME_TARGETS = {
    **{Cell(BesideVictims.name, column, 128): 1.5 for column in (FENCEFS, COPYING)},
    **{Cell(name, COPYING, 1): most for name, most in zip(LONE_PUTS, (2.2, 2.0), strict=True)},
}


def number(figure: float) -> str:
    if math.isinf(figure):
        return f"over {LONGEST_GET}"
    return f"{figure:.{2 if figure < 1 else 1 if figure < 10 else 0}f}"


def text_of(figures: Figures | None) -> str:
    if not figures:
        return "" if figures is None else "refused"
    return " ".join(f"({number(figure)})" if index else number(figure) for index, figure in enumerate(figures))


def target_line(measured: Measured, cell: Cell) -> list[str]:
    own = measured[cell]
    plain = measured.get(cell._replace(column=PLAIN))
    if cell in DEPTH_TARGETS:
        target = f"at least {DEPTH_TARGETS[cell]}"
        verdict = "met" if own[0] >= DEPTH_TARGETS[cell] else "NOT MET"
    else:
        target = f"at most {TIME_TARGETS[cell]} times ext4's"
        verdict = "not compared"
        if plain and math.isfinite(plain[0]):
            ratio = own[0] / plain[0]
            verdict = ("met" if ratio <= TIME_TARGETS[cell] else "NOT MET") + (f" ({ratio:.2f})" if math.isfinite(ratio) else "")
    runs = f", the worst of {cell.runs} runs" if cell.runs > 1 else ""
    return [f"{cell}{runs}: {UNITS[cell.case]}", text_of(own), text_of(plain), target, verdict]


def table_of(measured: Measured, case: str) -> str:
    cells = [cell for cell in measured if cell.case == case]
    counts = sorted({cell.threads for cell in cells})
    lines = [[place_name(column), *(text_of(measured.get(Cell(case, column, threads))) for threads in counts)]
             for column in dict.fromkeys(cell.column for cell in cells)]
    return markdown_table([f"{case}: {UNITS[case]}", *map(threads_name, counts)], lines)


def tables(measured: Measured) -> str:
    lines = [target_line(measured, cell) for cell in (*DEPTH_TARGETS, *TIME_TARGETS) if cell in measured]
    targets = [markdown_table(["Case", "fencefs", "ext4", "Target", "Result"], lines, text_columns=2)] if lines else []
    return "\n\n".join([*targets, *(table_of(measured, case) for case in dict.fromkeys(cell.case for cell in measured))])
