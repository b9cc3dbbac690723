"""`scripts/replay --engine`: plays prompts through an engine's storage class on a full mount, and judges the run."""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from clientslib.engine_checks import MODEL, Driver
from clientslib.install import CLIENT, ENVIRONMENT, Environment, Unavailable
from clientslib.mount import Mount
from clientslib.tiers import TIERS, files_per_block, needs_client

Prompts = list[list[int]]
# The prefix hits, in percent, that the policy code gets on these prompts with so many keys.
PolicyHits = Callable[[Prompts, int], float]

TENANT = "cache"
DEFAULT_SIZE_PERCENT = 3
SAMPLE_EVERY = 8
LEAST_VALUE_PERCENT = 90
MOST_POINTS_LOST = 0.5


class ReplayError(Exception):
    """Ends a run before it has figures."""


@dataclass
class Played:
    prompts: int = 0
    blocks: int = 0
    hits: int = 0
    turnovers: float = 0
    seconds: float = 0
    # The number of blocks in the store, sampled from the first eviction on.
    held: list[float] = field(default_factory=list)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("through an engine")
    group.add_argument("--engine", choices=TIERS, help="the storage class that plays the requests")
    group.add_argument("--turnovers", type=float, default=20, metavar="N", help="stop when N times the quota was evicted (20)")
    group.add_argument("--value-kib", type=int, default=128, metavar="N", help="the size of a block, a multiple of 8 (128)")
    group.add_argument("--environment", metavar="DIR", default=ENVIRONMENT, help="the virtual environment of scripts/clients")
    group.add_argument("--client", metavar="WHEEL", default=CLIENT, help="this build of the package fencefs instead of one of client/")


def play(mount: Mount, driver: Driver, prompts: Prompts, capacity: int, files: int, turnovers: float) -> Played:
    played, start = Played(), time.monotonic()
    for blocks in prompts:
        answer = driver.ask(prompt=[str(block) for block in blocks])
        played.prompts += 1
        if "error" in answer or answer["wrong"] or not answer["stored"]:
            raise ReplayError(f"prompt {played.prompts} failed after {played.turnovers:.1f} turnovers: {answer}")
        played.blocks += len(blocks)
        played.hits += answer["hits"]
        if played.prompts % SAMPLE_EVERY == 0 and (status := mount.status())["evicted_keys"]:
            if status["last_error"]:
                raise ReplayError(f"the mount reports: {status['last_error']}")
            played.held.append(status["keys"] / files)
            played.turnovers = status["evicted_keys"] / files / capacity
            if played.turnovers >= turnovers:
                played.seconds = time.monotonic() - start
                return played
    raise ReplayError(f"the trace ended after {played.turnovers:.1f} turnovers: give a smaller --size or fewer --turnovers")


def play_in_engine(args: argparse.Namespace, environment: Environment, mount: Mount, prompts: Prompts, capacity: int) -> Played:
    variables = environment.client(args.client) if needs_client(args.engine) else {}
    log = os.path.join(mount.base, "engine.log")
    driver = Driver(environment.python, args.engine, os.path.join(mount.mountpoint, TENANT), log, MODEL, variables,
                    args.value_kib << 10, max(map(len, prompts)))
    try:
        driver.finish()
        return play(mount, driver, prompts, capacity, files_per_block(args.engine), args.turnovers)
    except (ReplayError, AssertionError) as error:
        with open(log, encoding="utf-8", errors="replace") as lines:
            raise ReplayError(f"{error}\nthe engine's log ends with:\n{''.join(list(lines)[-5:])}") from error
    finally:
        driver.kill()


def measure(args: argparse.Namespace, binary: str, options: Sequence[str], prompts: Prompts, policy_hits: PolicyHits) -> dict[str, float]:
    capacity = int(len({block for blocks in prompts for block in blocks}) * (args.size or DEFAULT_SIZE_PERCENT) / 100)
    if args.value_kib <= 0 or args.value_kib % 8 or not capacity:
        raise ReplayError("--value-kib must be a positive multiple of 8, and --size must hold at least one block")
    environment = Environment(args.environment)
    environment.engines()
    with Mount(binary, args.mount, f"{capacity * args.value_kib}KiB", *options) as mount:
        played = play_in_engine(args, environment, mount, prompts, capacity)
        status = mount.status()
    held, files = statistics.mean(played.held), files_per_block(args.engine)
    return {
        "quota_blocks": capacity, "value_kib": args.value_kib, "prompts": played.prompts, "turnovers": played.turnovers,
        "seconds": played.seconds, "blocks": played.blocks, "prefix_hits": played.hits,
        "mount_hits": status["hits"] // files, "mount_misses": status["misses"] // files,
        "mean_blocks_held": round(held), "mean_value_percent": 100 * held / capacity,
        "least_value_percent": 100 * min(played.held) / capacity,
        "prefix_hit_percent": 100 * played.hits / played.blocks,
        "policy_hit_percent": policy_hits(prompts[:played.prompts], max(1, round(held))),
        "policy_hit_percent_at_quota": policy_hits(prompts[:played.prompts], capacity),
    }


def missed_targets(figures: dict[str, float]) -> list[str]:
    missed = []
    if figures["least_value_percent"] < LEAST_VALUE_PERCENT:
        missed.append(f"values fell below {LEAST_VALUE_PERCENT} % of the quota")
    if figures["prefix_hit_percent"] < figures["policy_hit_percent"] - MOST_POINTS_LOST:
        missed.append(f"prefix hits are more than {MOST_POINTS_LOST} points below the policy's")
    return missed


REPORT = """\
quota         {quota_blocks} blocks of {value_kib} KiB
played        {prompts} prompts, {blocks} blocks, {turnovers:.1f} turnovers in {seconds:.0f} s; no put failed, no byte was wrong
values        {mean_value_percent:.1f} % of the quota on average ({mean_blocks_held} blocks), at least {least_value_percent:.1f} %
prefix hits   {prefix_hits} ({prefix_hit_percent:.2f} %); the mount counted {mount_hits} hits and {mount_misses} misses
policy alone  {policy_hit_percent:.2f} % with as many blocks, {policy_hit_percent_at_quota:.2f} % with the whole quota"""


def run(args: argparse.Namespace, binary: str, options: Sequence[str], prompts: Prompts, policy_hits: PolicyHits) -> int:
    """Prints the figures, and returns the exit status."""
    try:
        figures = measure(args, binary, options, prompts, policy_hits)
    except (ReplayError, Unavailable, AssertionError, OSError) as error:
        failures = [str(error)]
    else:
        print(json.dumps({"engine": args.engine, **figures}) if args.json else REPORT.format(**figures))
        failures = missed_targets(figures)
    for failure in failures:
        print(f"replay: {failure}", file=sys.stderr)
    return 1 if failures else 0
