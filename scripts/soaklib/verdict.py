"""The failures that the manual names for each event, and the count of a day's calls against them."""

import bisect
import dataclasses
import errno
import math
from collections import Counter
from collections.abc import Sequence

from soaklib.calls import ENGINES, Call
from soaklib.load import Record

# Pairs of a call's name and an errno's name.
Failures = frozenset[tuple[str, str]]
PUT_CALLS = "mkdir, create, write, close, rename"
ALL_CALLS = f"{PUT_CALLS}, stat, unlink, open, fstat, read, close after reading"


def failures(**calls_by_errno: str) -> Failures:
    return frozenset((call, error) for error, calls in calls_by_errno.items() for call in calls.split(", "))


NONE = failures()
# docs/operators.md, "When the daemon dies", and docs/semantics.md, "Temporary files".
DEATH = failures(ECONNABORTED=ALL_CALLS, ESTALE="write, close, fstat, read, close after reading", ENOENT="rename")
# docs/operators.md, "When the daemon dies": the engines that make directories on demand also lose the empty ones.
# Only mkdir shows ESTALE. The kernel retries a create whose last lookup got that error, but not a mkdir.
LOST_DIRECTORY = failures(ENOENT="mkdir, create", ESTALE="mkdir")
DIRECTORY_MAKERS = {engine.tenant for engine in ENGINES if engine.backend.makes_directories}
# docs/operators.md and docs/reference/operations.md, "The stand-in". These apply only if the log says that a stand-in has served.
STAND_IN = failures(ENOSPC=PUT_CALLS, ENOENT=PUT_CALLS, ESTALE=PUT_CALLS)
# docs/removals.md, "During a removal", and docs/reference/removals.md, "Descriptors from before a removal".
REMOVAL = failures(ESTALE="write, close, rename", ENOENT="mkdir, create, rename", EBUSY="mkdir, create, close, rename, unlink")
# docs/operators.md and docs/reference/operations.md, "Disk failures". The supervisor then kills the daemon.
LOST_DRIVE = failures(EIO=f"{PUT_CALLS}, stat, unlink, open, read", EROFS=f"{PUT_CALLS}, stat, unlink, open") | DEATH


@dataclasses.dataclass
class Event:
    """A stretch of the day, which lasts until the next one begins."""

    name: str
    began: float
    allowed: Failures = NONE
    # The only tenant whose calls may fail, if there is one.
    tenant: str | None = None
    # From this time on the store serves again, so no put or get that begins later may fail.
    settled: float = math.inf

    def allows(self, call: Call) -> bool:
        is_affected = self.tenant in (None, call.tenant) and call.operation_began < self.settled
        loses_directories = self.allowed >= DEATH and call.tenant in DIRECTORY_MAKERS
        allowed = self.allowed | LOST_DIRECTORY if loses_directories else self.allowed
        return is_affected and (call.name, errno.errorcode[call.error]) in allowed


@dataclasses.dataclass
class Tally:
    """What the engines saw in all events of one name."""

    times: int = 0
    puts: int = 0
    gets: int = 0
    hits: int = 0
    longest_seconds: float = 0
    longest_call: str = ""
    allowed: Counter[str] = dataclasses.field(default_factory=Counter)
    forbidden: Counter[str] = dataclasses.field(default_factory=Counter)

    def add(self, call: Call, event: Event) -> None:
        if call.ended - call.began > self.longest_seconds:
            self.longest_seconds = call.ended - call.began
            self.longest_call = call.name
        if call.error:
            failure = f"{call.name} {errno.errorcode[call.error]}"
            if event.allows(call):
                self.allowed[failure] += 1
            else:
                self.forbidden[f"{call.tenant} got {failure}"] += 1
        elif call.name == "rename":
            self.puts += 1


def event_at(events: Sequence[Event], time: float) -> Event:
    return events[bisect.bisect(events, time, key=lambda event: event.began) - 1]


def tallies(events: Sequence[Event], record: Record) -> dict[str, Tally]:
    """A call counts for the event in which it ended, and a get for the one in which it began."""
    by_name = {event.name: Tally() for event in events}
    for event in events:
        by_name[event.name].times += 1
    for call in record.calls:
        event = event_at(events, call.ended)
        by_name[event.name].add(call, event)
        at_start = by_name[event_at(events, call.operation_began).name]
        at_start.gets += call.name == "open"
        at_start.hits += call.name == "read" and not call.error
    for wrong in record.wrong:
        by_name[event_at(events, wrong.at).name].forbidden[f"{wrong.tenant} got {wrong.what}"] += 1
    return by_name
