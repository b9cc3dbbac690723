"""The figures of earlier runs, each part's by itself: what --check compares with."""

import argparse
import json
import os
import re
import statistics
from typing import Any

from benchlib.engine_rows import COPYING, DEFAULTS, FENCEFS, PLAIN

# How much a ratio to the native filesystem may grow from one run to the next.
TOLERANCE = 1.25

# {row: {column: [one time a round]}}
Rounds = dict[str, dict[str, list[float]]]


def summed_up(figures: Rounds) -> Rounds:
    """The median and the least of each."""
    return {row: {name: [round(statistics.median(of), 3), round(min(of), 3)] for name, of in sorted(by_name.items())}
            for row, by_name in figures.items()}


def read_json(path: str) -> dict[str, Any]:
    if not os.path.exists(path):
        return {}
    with open(path, encoding="utf-8") as figures:
        read: dict[str, Any] = json.load(figures)
        return read


def write_json(path: str, part: str, by_kind: dict[str, Any]) -> None:
    """Replaces one part's."""
    every = read_json(path) | {part: by_kind}
    with open(path, "w", encoding="ascii") as figures:
        # A median and its minimum share a line.
        figures.write(re.sub(r"\[\s+([\d.]+),\s+([\d.]+)\s+\]", r"[\1, \2]", json.dumps(every, indent=1)) + "\n")


def record(args: argparse.Namespace, part: str, measured: dict[str, Any], kind: str = "ext4") -> None:
    """Keeps a part's figures on one filesystem: for --check, or else in the baseline."""
    args.measured.setdefault(part, {})[kind] = measured
    if args.output != "-" and not args.check:
        write_json(args.baseline, part, args.measured[part])


def worse(before: dict[str, Any], now: dict[str, Any]) -> tuple[list[str], int]:
    """A line for each figure that got worse by more than the tolerance, and how many figures had a baseline.

    The ratio of the medians and that of the minima must both have grown: a machine that was busy for a moment moves only one.
    """
    lines, compared = [], 0
    for kind, measured in now.items():
        old_rows = before.get(kind, {}).get("rows", {})
        for row, figures in measured["rows"].items():
            old = old_rows.get(row, {})
            for name in (FENCEFS, COPYING, DEFAULTS):
                if any(figure.get(column) is None for figure in (old, figures) for column in (PLAIN, name)):
                    continue
                compared += 1
                ratios = [(old[name][n] / old[PLAIN][n], figures[name][n] / figures[PLAIN][n]) for n in (0, 1)]
                if all(new > TOLERANCE * was for was, new in ratios):
                    was, new = ratios[0]
                    lines.append(f"{row} on {kind} ({name}): {new:.2f} x native, was {was:.2f}")
    return lines, compared
