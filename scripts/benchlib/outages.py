"""What clients lose at a boot, a crash and a reload of a large store."""

import argparse
import contextlib
import itertools
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchlib.outage_node import Node, options_of, value, wait_for
from benchlib.page import about, first_line, markdown_table

PAUSE_SECONDS = 0.02
# An event's processor time includes so long a time after it, in which the daemon works in the background.
SETTLING_SECONDS = 2
BOOT = "a cold start after a crash"
CRASH = "a crash under a supervisor"
RELOAD = "a reload"
USED_RELOAD = "a reload after use"


class Call(NamedTuple):
    began: float
    ended: float
    has_succeeded: bool


class Outage(NamedTuple):
    """In seconds."""

    ready: float
    longest_call: float
    first_hit: float
    processor: float


def clients_of(node: Node) -> list[Callable[[], None]]:
    stored = itertools.cycle(node.sample)
    new = itertools.count(time.time_ns())

    def get() -> None:
        number = next(stored)
        # The store drops a key that its stand-in has missed, and an engine stores that key again.
        if not node.path(number).exists():
            node.put(number)
        if node.path(number).read_bytes() != value(number):
            sys.exit(f"bench: {node.path(number)} has wrong bytes")

    def miss() -> None:
        if node.path(next(new)).exists():
            sys.exit("bench: a key exists that was never stored")

    return [get, miss, lambda: node.put(next(new))]


def repeat(client: Callable[[], None], calls: list[Call], over: threading.Event) -> None:
    while not over.wait(PAUSE_SECONDS):
        began = time.monotonic()
        has_succeeded = False
        with contextlib.suppress(OSError):
            client()
            has_succeeded = True
        calls.append(Call(began, time.monotonic(), has_succeeded))


def measure(node: Node, event: Callable[[], None]) -> Outage:
    over = threading.Event()
    clients = clients_of(node)
    calls: list[list[Call]] = [[] for _ in clients]

    def all_work_again() -> bool:
        for client in running:
            if client.done():
                client.result()
        return all(made and made[-1].has_succeeded and made[-1].began > settled for made in calls)

    with ThreadPoolExecutor(len(clients)) as pool:
        try:
            running = [pool.submit(repeat, client, made, over) for client, made in zip(clients, calls, strict=True)]
            before = node.processor_seconds()
            began = time.monotonic()
            event()
            wait_for("the whole store", node.is_whole)
            settled = time.monotonic() + SETTLING_SECONDS
            wait_for("gets and puts to succeed", all_work_again)
        finally:
            over.set()
    hits = [began, *(call.ended for call in calls[0] if call.has_succeeded)]
    return Outage(
        ready=node.ready_at - began,
        longest_call=max(call.ended - call.began for made in calls for call in made),
        first_hit=max(later - earlier for earlier, later in itertools.pairwise(hits)),
        processor=node.processor_seconds() - before,
    )


def measure_round(node: Node) -> dict[str, float]:
    """Begins with a store that was stopped cleanly, and leaves it mounted."""
    outages = {}
    for name in ("a cold start after a stop", BOOT):
        node.power_off()
        node.attach_disk()
        outages[name] = measure(node, node.start)
    outages[RELOAD] = measure(node, node.reload)
    outages[CRASH] = measure(node, node.kill_daemon)
    # An engine leaves its directories in the kernel's cache, and the next daemon inherits them.
    for number in range(node.keys // 3):
        node.path(number).parent.stat()
    outages[USED_RELOAD] = measure(node, node.reload)
    return {
        f"Ready, at {BOOT}, s": outages[BOOT].ready,
        f"Longest call, at {CRASH}, s": outages[CRASH].longest_call,
        f"Longest call, at {USED_RELOAD}, s": outages[USED_RELOAD].longest_call,
        f"Processor time of {USED_RELOAD}, against one before": outages[USED_RELOAD].processor / outages[RELOAD].processor,
        **{f"Time to the first hit, at {name}, s": outage.first_hit for name, outage in outages.items()},
    }


def run_outages(args: argparse.Namespace) -> str:
    keys = min(args.large_keys)
    programs = {"This program": args.binary}
    if args.against:
        programs[first_line(args.against, "--version")] = args.against
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in programs}
    with contextlib.ExitStack() as undo:
        base = undo.enter_context(tempfile.TemporaryDirectory(prefix="fencefs-bench-", dir=args.disk))
        node = undo.enter_context(contextlib.closing(Node(args.against or args.binary, Path(base), keys)))
        node.fill()
        for number in range(args.recovery_rounds):
            for name in sorted(programs, reverse=number % 2 == 1):
                node.program = programs[name]
                rounds[name].append(measure_round(node))
                passthrough = node.status()["passthrough"]
                node.stop()
    lines = []
    for row in rounds["This program"][0]:
        lines.append([row, *(f"{statistics.median(figures[row] for figures in own):.2f}" for own in rounds.values())])
    options = "; ".join(f"{name}: `{' '.join(options_of(program))}`" for name, program in programs.items())
    return f"""{about(args, passthrough, "")}
- options: {options}
- method: mostly empty values in vLLM's layout, on ext4 with inodes of 512 bytes, on a loop device on the disk.
  Three threads get, look for missing keys and put throughout. Before a cold start the disk is unmounted.
  "After use" means that the directories of a third of the keys were looked up.
  Processor time includes the {SETTLING_SECONDS} s after the event. Medians of {args.recovery_rounds} rounds, in which programs take turns.

{markdown_table([f"{keys:,} keys", *programs], lines)}
"""
