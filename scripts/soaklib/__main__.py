"""A day in production: engines use a full cache that was mounted with the README's commands, while one event follows another.

Run it as root in scripts/, as `python3 -m soaklib PROGRAM`. It exits with 1 if it has found a fault. docs/dev/testing.md has the rules.
"""

import argparse
import contextlib
import itertools
import json
import os
import re
import signal
import sys
import tempfile
from pathlib import Path

from benchlib.devices import run

from soaklib.day import Day
from soaklib.host import Host, Stopped, enter_own_namespace
from soaklib.load import Load
from soaklib.verdict import Tally, event_at, tallies

# The log of a day with faults shows so many lines of each event.
SHOWN_LOG_LINES = 20


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="soaklib", description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the fencefs to test")
    parser.add_argument("--seed", type=int, default=1, help="chooses the keys, the sizes and the pauses (1)")
    parser.add_argument("--reloads", type=int, default=1, help="reload so often during a large eviction, and as often without (1)")
    parser.add_argument("--json", action="store_true", help="also print the results as JSON, on the standard output")
    return parser.parse_args()


def live(args: argparse.Namespace) -> tuple[Day, dict[str, Tally]]:
    with contextlib.ExitStack() as undo:
        top = undo.enter_context(tempfile.TemporaryDirectory(prefix="fencefs-day-"))
        enter_own_namespace(top, args.program)
        run("mount", "-t", "tmpfs", "-o", "mode=755", "day", top)
        undo.callback(run, "umount", "--lazy", top)
        host = Host(args.program, Path(top))
        undo.callback(host.close)
        load = undo.enter_context(contextlib.closing(Load(host.root, args.seed)))
        day = Day(host, load)
        try:
            day.run(args.reloads)
        except (Stopped, OSError) as e:
            day.faults.append(f"the day ended at {day.events[-1].name}: {e}")
        return day, tallies(day.events, load.finish())


def log_excerpt(day: Day) -> list[str]:
    """Shows only one of the messages that differ in nothing but names and numbers, so that they hide no rare one."""
    lines = []
    for event, entries in itertools.groupby(day.host.log, lambda entry: event_at(day.events, entry[0])):
        distinct = {re.sub(r"\S*\d\S*", "", message): message for _, message in entries}
        lines += [f"log of {event.name}: {message}" for message in itertools.islice(distinct.values(), SHOWN_LOG_LINES)]
    return lines


def show(day: Day, by_event: dict[str, Tally]) -> None:
    lines = []
    for name, tally in by_event.items():
        failed = ", ".join(f"{count} x {what}" for what, count in tally.allowed.most_common()) or "none"
        lines.append(f"{name}: {tally.puts} puts; longest call: {tally.longest_call}, {tally.longest_seconds:.2f} s; allowed: {failed}")
    lines += [f"{name}: {seconds:.2f} s" for name, seconds in day.figures.items()]
    if day.faults:
        lines += log_excerpt(day)
    print(*lines, *(f"FAULT: {fault}" for fault in day.faults), sep="\n", file=sys.stderr)


def main() -> int:
    args = arguments()
    # An exception undoes the mounts.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the day was terminated"))
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    day, by_event = live(args)
    for name, tally in by_event.items():
        day.faults += [f"{name}: {count} x {what}" for what, count in tally.forbidden.items()]
    show(day, by_event)
    if args.json:
        events = {name: vars(tally) for name, tally in by_event.items()}
        print(json.dumps({"events": events, "figures": day.figures, "is_complete": day.is_complete, "passthrough": day.has_passthrough}))
    return 1 if day.faults else 0


if __name__ == "__main__":
    sys.exit(main())
