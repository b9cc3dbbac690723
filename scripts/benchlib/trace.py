"""Kernel trace events of a daemon and its clients. strace would not do: a daemon that it stops takes that for a slow disk."""

import os
import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

from benchlib.devices import run
from benchlib.processes import threads_of

BUFFER_KIB = 32 << 10
LINE = re.compile(r"\s*(.*)-(\d+)\s+\(\s*([\d-]+)\)\s+\[\d+\]\s+\S+\s+([\d.]+): (.*)")


class Event(NamedTuple):
    thread_name: str
    thread: int
    of_daemon: bool
    microseconds: float
    text: str


def parse(trace: str, daemon: int) -> list[Event]:
    lines = filter(None, map(LINE.match, trace.splitlines()))
    return [Event(line[1], int(line[2]), line[3] == str(daemon), float(line[4]) * 1e6, line[5]) for line in lines]


def traced(daemon: int, events: list[str], work: Callable[[], Any]) -> list[Event]:
    """Traces the daemon, this process and its new children during `work`, in a trace buffer of its own."""
    with ExitStack() as undo:
        top = tempfile.mkdtemp(prefix="fencefs-trace-")
        undo.callback(os.rmdir, top)
        run("mount", "-t", "tracefs", "tracefs", top)
        undo.callback(run, "umount", top)
        instance = os.path.join(top, "instances", os.path.basename(top))
        os.mkdir(instance)
        undo.callback(os.rmdir, instance)

        def configure(name: str, value: object) -> None:
            if not os.path.exists(os.path.join(instance, name)):
                raise SystemExit(f"bench: this kernel's tracefs has no {name}; leave the part `counts` out with --parts, and give --no-counts")
            with open(os.path.join(instance, name), "w", encoding="ascii") as setting:
                setting.write(str(value))

        configure("tracing_on", 0)
        configure("buffer_size_kb", BUFFER_KIB)
        configure("set_event_pid", " ".join(map(str, [*threads_of(os.getpid()), *threads_of(daemon)])))
        for name in ["options/event-fork", "options/record-tgid", *(f"events/{event}/enable" for event in events), "tracing_on"]:
            configure(name, 1)
        work()
        configure("tracing_on", 0)
        with open(os.path.join(instance, "trace"), encoding="utf-8", errors="replace") as file:
            trace = file.read()
    if not re.search(r"entries-written: (\d+)/\1\s", trace):
        raise SystemExit("bench: the trace buffer has overflowed, so its counts would be too low")
    return parse(trace, daemon)


def spans(events: list[Event], begin: str, end: str) -> Iterator[tuple[Event, str, float]]:
    """Pairs each thread's events by two patterns: the first event, the group that its pattern captured, and the duration."""
    begins, ends = re.compile(begin), re.compile(end)
    begun: dict[int, tuple[Event, str]] = {}
    for event in events:
        if found := begins.match(event.text):
            begun.setdefault(event.thread, (event, found[1]))
        elif ends.match(event.text) and event.thread in begun:
            first, name = begun.pop(event.thread)
            yield first, name, event.microseconds - first.microseconds
