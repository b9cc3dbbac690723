"""The figures of the part `engines`, which are saved beside the page so that --resume can go on from them."""

import json
import os
import re
import statistics
from typing import Any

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


def write_json(path: str, measured: dict[str, Any]) -> None:
    with open(path, "w", encoding="ascii") as figures:
        # A median and its minimum share a line.
        figures.write(re.sub(r"\[\s+([\d.]+),\s+([\d.]+)\s+\]", r"[\1, \2]", json.dumps(measured, indent=1)) + "\n")
