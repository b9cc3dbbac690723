"""Chooses the tests of the short run, which is `scripts/test` without arguments, and of `scripts/test --quick`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
MATRICES = [ROOT / "mount-tests/removal-matrix.md", ROOT / "mount-tests/recovery-matrix.md"]
# The short run has the tests of these modules that are not slow. The second line has those on real mounts.
MODULES = (
    *("config::", "control::", "format::", "fuse::", "key::", "ledger::tests::", "os::", "store::"),
    *("files::publish::", "quickstart::", "readme::", "space::eviction::"),
)
# The simulation needs optimisation, and the programs that make XFS and btrfs.
SIMULATION = "store::tests::simulation::"
# A test that a matrix names is in the short run although it is slow, if the list gives it less than this.
MATRIX_SECONDS = 15


def slow_tests() -> dict[str, float]:
    """The seconds of each test in .config/slow-tests.txt."""
    text = (ROOT / ".config/slow-tests.txt").read_text(encoding="utf-8-sig")
    return {name: float(seconds) for seconds, name in re.findall(r"(?m)^\s*([\d.]+)\s+(\S+)", text)}


def matrix_rows() -> list[set[str]]:
    """The tests that each row of the matrices names."""
    lines = [line for matrix in MATRICES for line in matrix.read_text(encoding="utf-8").splitlines()]
    return [set(re.findall(r"`([a-z]\w*(?:::\w+)+)`", line)) for line in lines if re.match(r"\| [A-Z]\d+ \|", line)]


def choose(names: Iterable[str]) -> set[str]:
    slow = slow_tests()
    of_modules = {name for name in names if name.startswith(MODULES) and not name.startswith(SIMULATION)}
    of_matrices = {name for row in matrix_rows() for name in row if slow.get(name, 0) < MATRIX_SECONDS}
    return of_modules.difference(slow) | of_matrices
