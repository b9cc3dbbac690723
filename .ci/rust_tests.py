"""Runs each Rust test in a process of its own, several at a time, and writes a JUnit report for summary.py.

Fail points are global to a process, so tests that set them cannot share one. cargo-nextest would do this job, but Debian has no
package of it, and it takes longer to compile than fencefs. The exit status is 1 if a test failed, and 4 if none was selected.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import short_run
import summary

# The longest tests start first, so that none of them runs alone at the end.
LONGEST = re.compile(r"store::tests::calls::|simulation::[a-z_]+$|a_storm_|any_number_of_reloads")
# The simulation reports how often it skipped each check.
ALWAYS_SHOWN = re.compile(r"simulation::[a-z_]+$")
NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")


@dataclass(frozen=True)
class Test:
    program: str
    package: Path
    name: str
    is_ignored: bool


@dataclass(frozen=True)
class Outcome:
    name: str
    seconds: float
    output: str
    failure: str | None


class Running:
    """A test's process. Its output goes to a file, since a daemon that the test leaves behind would keep a pipe open."""

    def __init__(self, test: Test, timeout: str) -> None:
        self.name = test.name
        self.began = time.monotonic()
        self.output = tempfile.TemporaryFile()
        # timeout(1) makes a process group, and passes its signals on to all of that group.
        command = ["timeout", "--kill-after=10", timeout, test.program, "--exact", test.name, "--nocapture", "--include-ignored", "--quiet"]
        self.process = subprocess.Popen(command, cwd=test.package, stdin=subprocess.DEVNULL, stdout=self.output, stderr=self.output)

    def outcome(self) -> Outcome:
        status = self.process.wait()
        with self.output:
            self.output.seek(0)
            output = self.output.read().decode(errors="replace")
        failure = None
        if status == 124:
            failure = "the test ran out of time"
        elif status != 0:
            failure = f"the test ended with status {status}"
        elif "test result: ok. 1 passed" not in output:
            failure = "the test's process ended without a result"
        return Outcome(self.name, time.monotonic() - self.began, output, failure)


def names_in(program: str, *options: str) -> list[str]:
    listed = subprocess.check_output([program, "--list", "--format=terse", *options], text=True)
    return re.findall(r"(?m)^(.*): test$", listed)


def built_tests(messages: Path) -> Iterator[Test]:
    for message in map(json.loads, messages.read_text().splitlines()):
        program = message.get("executable")
        if program and message["profile"]["test"]:
            ignored = set(names_in(program, "--ignored"))
            for name in names_in(program):
                yield Test(program, Path(message["manifest_path"]).parent, name, name in ignored)


def left_out(tests: list[Test], args: argparse.Namespace) -> dict[str, str]:
    """The reason for each test that is not to run."""
    names = {test.name for test in tests}
    reasons: dict[str, str] = {}
    if args.short:
        reasons |= dict.fromkeys(names - short_run.choose(names), "not in the short run")
    if args.quick:
        reasons |= dict.fromkeys(names.intersection(short_run.slow_tests()), "slow, so not in --quick")
    if args.after:
        passed = {test.name for test in summary.read_report(args.after) if not test.failure and not test.skips}
        reasons |= dict.fromkeys(names & passed, "passed in the short run before this one")
    if not args.ignored:
        reasons |= {test.name: "marked #[ignore], and run by a script of their own" for test in tests if test.is_ignored}
    return reasons


def run(tests: list[Test], slots: int, timeout: str) -> Iterator[Outcome]:
    waiting = sorted(tests, key=lambda test: not LONGEST.search(test.name))
    running: dict[int, Running] = {}
    try:
        while waiting or running:
            if waiting and len(running) < slots:
                started = Running(waiting.pop(0), timeout)
                running[started.process.pid] = started
            elif ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT):
                yield running.pop(ended.si_pid).outcome()
    finally:
        for interrupted in running.values():
            interrupted.process.terminate()
        for interrupted in running.values():
            interrupted.process.wait()


def show(outcome: Outcome, progress: str) -> None:
    verdict = "skip" if re.search(r"(?m)^skipped: ", outcome.output) else "ok"
    print(f"{progress:>9} {'FAIL' if outcome.failure else verdict:4} {outcome.seconds:5.1f} s  {outcome.name}", flush=True)
    if outcome.failure or ALWAYS_SHOWN.search(outcome.name):
        print(outcome.output, flush=True)


def junit_case(outcome: Outcome) -> ElementTree.Element:
    case = ElementTree.Element("testcase", classname="fencefs", name=outcome.name, time=f"{outcome.seconds:.3f}")
    if outcome.failure:
        ElementTree.SubElement(case, "failure", message=outcome.failure)
    ElementTree.SubElement(case, "system-err").text = NOT_IN_XML.sub("\ufffd", outcome.output)
    return case


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="the output of cargo test --no-run --message-format=json")
    parser.add_argument("report", type=Path, help="the report to write; a file *.left-out beside it lists the tests that did not run")
    parser.add_argument("filters", nargs="*", help="run only the tests whose names contain one of these")
    parser.add_argument("--module", help="run only the tests of this module")
    parser.add_argument("--exact", action="store_true", help="a filter must be a whole name")
    parser.add_argument("--ignored", action="store_true", help="also run the tests that are marked #[ignore]")
    parser.add_argument("--short", action="store_true", help="run only the tests of the short run")
    parser.add_argument("--quick", action="store_true", help="leave out the slow tests")
    parser.add_argument("--after", type=Path, metavar="REPORT", help="leave out the tests that passed in this report")
    parser.add_argument("--timeout", default="20m", help="end a test after this time (%(default)s)")
    # Many tests wait for a disk, a deadline or another process.
    slots = os.environ.get("NEXTEST_TEST_THREADS") or os.environ.get("RUST_TEST_THREADS") or 3 * len(os.sched_getaffinity(0))
    parser.add_argument("--slots", type=int, default=slots, help="run this many tests at a time (RUST_TEST_THREADS)")
    return parser.parse_intermixed_args()


def main() -> int:
    args = arguments()
    for ending in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    tests = list(built_tests(args.build))
    if args.module:
        tests = [test for test in tests if test.name.startswith(f"{args.module}::")]
    if args.filters:
        tests = [test for test in tests if any(part == test.name if args.exact else part in test.name for part in args.filters)]
    reasons = left_out(tests, args)
    args.report.parent.mkdir(parents=True, exist_ok=True)
    args.report.with_suffix(".left-out").write_text("".join(f"{name}\t{reason}\n" for name, reason in reasons.items()))
    selected = [test for test in tests if test.name not in reasons]
    if not selected:
        return 4
    suite = ElementTree.Element("testsuite")
    try:
        for outcome in run(selected, max(args.slots, 1), args.timeout):
            suite.append(junit_case(outcome))
            show(outcome, f"{len(suite)}/{len(selected)}")
    finally:
        ElementTree.ElementTree(suite).write(args.report, encoding="utf-8")
    return 1 if suite.findall("testcase/failure") else 0


if __name__ == "__main__":
    sys.exit(main())
