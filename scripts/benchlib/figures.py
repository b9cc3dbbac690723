"""The figures of earlier runs, each part's by itself: what --check compares with."""

import argparse
import json
import os
import statistics
from typing import Any

# {row: {target: [microseconds an operation, one figure a round]}}
Rounds = dict[str, dict[str, list[float]]]


def summed_up(figures: Rounds) -> Rounds:
    """The median and the least of each."""
    return {row: {name: [round(statistics.median(of), 1), round(min(of), 1)] for name, of in sorted(by_name.items())}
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
        json.dump(every, figures, indent=1)
        figures.write("\n")


def record(args: argparse.Namespace, part: str, measured: dict[str, Any]) -> None:
    """Keeps the figures of a part that runs on ext4 alone: for --check, or else in the baseline."""
    args.measured[part] = {"ext4": measured}
    if args.output != "-" and not args.check:
        write_json(args.baseline, part, args.measured[part])
