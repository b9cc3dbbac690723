"""The waits and failures of the soak's day in production (the part `day`)."""

import argparse
import json
import math
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from soaklib import day, probes
from soaklib.calls import ENGINES, SIZES

from benchlib.devices import ROOT
from benchlib.page import about, first_line, markdown_table

# What `python3 -m soaklib --json` prints.
Results = dict[str, Any]
# The day makes two kinds of reload this often, and two others once.
REPEATED_RELOADS = 24
RELOADS = (day.RELOAD, day.EVICTING_RELOAD, day.SLOW_WRITERS_RELOAD, day.OVERLOADED_RELOAD)
# The most that each figure may be.
TARGETS = {
    f"Calls that fail in {2 * REPEATED_RELOADS + 2} reloads": 0,
    "Longest call at a reload, a removal or a crash, s": 2,
    "A put that needs eight victims, beside small puts, against its time alone": 2,
    "Lateness of expiry under overload, s": 2,
    "Lateness of a retention's end under overload, s": 2,
}


def live(program: str, seed: int) -> Results:
    """The day needs a process of its own, for its mount namespace."""
    options = [f"--seed={seed}", f"--reloads={REPEATED_RELOADS}", "--json"]
    command = [sys.executable, "-B", "-m", "soaklib", str(Path(shutil.which(program) or program).absolute()), *options]
    done = subprocess.run(command, cwd=Path(ROOT, "scripts"), stdout=subprocess.PIPE, check=False)
    if not done.stdout:
        sys.exit(f"bench: the day with {program} gave no results")
    return dict(json.loads(done.stdout))


def failed_calls(event: Results) -> int:
    return int(sum(event["allowed"].values()) + sum(event["forbidden"].values()))


def target_figures(results: Results) -> list[float]:
    """The figures of `TARGETS`. A day that has ended early meets none."""
    if not results["is_complete"]:
        return [math.nan] * len(TARGETS)
    by_kind = [(name.removesuffix(day.WITH_STAND_IN), event) for name, event in results["events"].items()]
    figures = results["figures"]
    return [
        sum(failed_calls(event) for kind, event in by_kind if kind in RELOADS),
        max(event["longest_seconds"] for kind, event in by_kind if kind in (*RELOADS, day.REMOVAL, day.CRASH)),
        figures["large put beside small ones"] / figures["large put alone"],
        figures["lateness of expiry under overload"],
        figures["lateness of retention under overload"],
    ]


def text_of(figure: float) -> str:
    if math.isnan(figure):
        return "not measured"
    if math.isinf(figure):
        return "no end"
    return str(figure) if isinstance(figure, int) else f"{figure:.2f}"


def target_table(days: dict[str, Results]) -> str:
    """The first program is the one that is judged."""
    rows = zip(TARGETS.items(), *map(target_figures, days.values()), strict=True)
    lines = [[name, *map(text_of, figures), f"at most {most}", "met" if figures[0] <= most else "NOT MET"]
             for (name, most), *figures in rows]
    return str(markdown_table(["On a full cache", *days, "Target", "Result"], lines, text_columns=2))


def hit_percent(event: Results) -> str:
    return f"{100 * event['hits'] / event['gets']:.1f}" if event["gets"] else ""


def event_table(program: str, results: Results) -> str:
    lines = [[name, str(event["times"]), str(event["puts"]), hit_percent(event), str(failed_calls(event)),
              str(sum(event["forbidden"].values())), f"{event['longest_seconds']:.2f}", event["longest_call"]]
             for name, event in results["events"].items()]
    head = [program, "Times", "Puts", "Hits, %", "Failed calls", "Not allowed by the manual", "Longest call, s", "That call"]
    return str(markdown_table(head, lines, text_columns=1))


def run_day(args: argparse.Namespace) -> str:
    days = {"This program": live(args.binary, args.seed)}
    if args.against:
        days[first_line(args.against, "--version")] = live(args.against, args.seed)
    tables = "\n\n".join([target_table(days), *(event_table(program, results) for program, results in days.items())])
    return f"""{tables}

{about(args, days["This program"]["passthrough"], "")}
- mount: the README's commands, on ext4 on a simulated drive, with a quota of {day.QUOTA >> 20} MiB.
- disk: a request takes {day.LATENCY:g} s. Under overload a read takes {day.SLOW_READ:g} s, and each eviction needs one.
- clients: {sum(engine.threads for engine in ENGINES)} threads of an ordinary user put and get values of {min(SIZES) >> 10} to
  {max(SIZES) >> 10} KiB. [Testing](../../docs/dev/testing.md#the-soak) describes the day.
- method: "no end" means that the large put still waited after {day.STARVED_SECONDS} s, or that a key was {probes.MOST_LATENESS} s late.
"""
