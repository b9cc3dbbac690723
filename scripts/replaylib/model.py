"""Runs the model of an engine and its disk tier that benches/replay/ has."""

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass

# A request's blocks, and the tokens in the last of them.
Request = tuple[list[int], int]
Counts = dict[str, int]
# The members of `Tier` in benches/replay/main.rs.
Tier = dict[str, str | int]


@dataclass(frozen=True)
class Engine:
    """The members of `Engine` in benches/replay/engine.rs."""

    layout: str
    memory_blocks: int = 0
    touches: bool = False
    in_flight: int = 1
    pause_ms: int = 0


def own_lru(quota_blocks: int) -> Tier:
    return {"tier": "own-lru", "quota_blocks": quota_blocks}


def policy(name: str, quota_blocks: int) -> Tier:
    return {"tier": "policy", "policy": name, "quota_blocks": quota_blocks}


def directory(path: str) -> Tier:
    return {"tier": "directory", "path": path}


def play(tool: str, requests: Sequence[Request], runs: Sequence[tuple[Engine, Tier]]) -> list[Counts]:
    """The counts of each run."""
    lines = "".join(f"{last} {' '.join(map(str, blocks))}\n" for blocks, last in requests)
    arguments = [json.dumps(asdict(engine) | tier) for engine, tier in runs]
    done = subprocess.run([tool, *arguments], input=lines, text=True, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(f"replay: {tool}: exit {done.returncode}")
    return [json.loads(line) for line in done.stdout.splitlines()]


def usable_percent(counts: Counts) -> float:
    return 100 * counts["usable_tokens"] / max(1, counts["tokens"])
