"""Sums up a run of scripts/test from its JUnit reports: the slowest tests, what was skipped and why, and what failed.

Writes every test's time to times.txt beside the reports, and exits with 1 if a test or a step failed.
With --strict, so does a skip that allowed-skips.txt does not list.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from xml.etree import ElementTree

DIFFERENCES = Path(__file__).with_name("compat-differences.txt")
KINDS_OF_DIFFERENCE = ("corrected", "reworded", "added", "changed")
ALLOWED_SKIPS = Path(__file__).with_name("allowed-skips.txt")
MISSING_PRIVILEGE = re.compile(r"needs (root|CAP_\w+|/dev/fuse|loop devices|a writable /proc/sys)")
# A test names only the first thing that it lacks, so the advice covers all of them.
PRIVILEGE_ADVICE = """
This machine did not allow all tests. Run them as root on a host, or in a container that was started with:
  docker run --privileged --volume /dev:/dev --user root --init ...
--privileged gives CAP_SYS_ADMIN, the other capabilities and /dev/fuse. The volume makes new loop devices visible."""


@dataclass
class Test:
    report: str
    name: str
    seconds: float
    failure: str | None
    skips: set[str]


def first_words(failure: ElementTree.Element, output: str) -> str:
    """The place and message of a Rust test's first panic, else the runner's own message."""
    panic = re.search(r"panicked at (\S+)\n(.*)", output)
    words = " ".join(panic.groups()) if panic else failure.get("message") or failure.get("type") or "see above"
    return " ".join(words.split())[:600]


def read_report(path: Path) -> Iterator[Test]:
    for case in ElementTree.parse(path).iter("testcase"):
        name, group = case.get("name", ""), case.get("classname", "")
        if not group.startswith("fencefs"):
            # pytest's group is the module, after the directories from the root that it chose.
            name = "::".join(filter(None, [group.rpartition(".")[2], name]))
        output = case.findtext("system-err", "") + case.findtext("system-out", "")
        failures = [first_words(found, output) for found in case if found.tag in ("failure", "error")]
        # pytest's message for a skipped module names no reason, but its text does.
        skips = [re.sub(r"(?s).*Skipped: (.*)['\"]\)$", r"\1", found.text or "") if found.get("message") == "collection skipped"
                 else found.get("message", "") for found in case.iter("skipped")]
        skips += re.findall(r"^skipped: (.*)", output, re.MULTILINE)
        failure = next(iter(failures), None)
        yield Test(path.stem, name, float(case.get("time", 0)), failure, set() if failure else set(skips))


def left_out(results: Path, ran: set[str]) -> Counter[str]:
    """Counts the tests that rust_tests.py left out and that no other step ran, by their reasons."""
    entries = [line.split("\t") for listing in results.glob("*.left-out") for line in lines_of(listing)]
    return Counter(reason for name, reason in entries if name not in ran)


def expected_differences(commit: str) -> dict[str, str]:
    """Maps the tests of `commit` that must fail today to their reasons."""
    expected = {}
    for number, line in enumerate(DIFFERENCES.read_text().splitlines(), 1):
        if line.strip() and not line.startswith("#"):
            fields = re.fullmatch(rf"([0-9a-f]{{7,40}})\s+(.+?)\s+((?:{'|'.join(KINDS_OF_DIFFERENCE)}): \S.*)", line)
            if not fields:
                sys.exit(f"{DIFFERENCES}:{number}: write COMMIT TEST KIND: REASON, with a KIND of {', '.join(KINDS_OF_DIFFERENCE)}")
            if commit.startswith(fields[1]):
                expected[fields[2]] = fields[3]
    return expected


def without_old_failures(tests: list[Test]) -> list[Test]:
    """Counts an earlier commit's test as skipped if it also failed with that commit's programs, in a report `own-*`."""
    old = {test.name for test in tests if test.report.startswith("own-") and test.failure}
    return [
        replace(test, failure=None, skips={f"{test.name} fails here with its own commit's programs too"}) if test.name in old else test
        for test in tests
        if not test.report.startswith("own-")
    ]


def lines_of(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def failed_steps(path: Path, tests: list[Test]) -> list[str]:
    """The steps that failed for another reason than a failed test of their report."""
    explained = {test.report for test in tests if test.failure}
    return [step for report, _, step in (line.partition("\t") for line in lines_of(path)) if report not in explained]


def forbidden_skips(reasons: Iterable[str], tests: list[Test]) -> Iterator[str]:
    """A failure for each reason that --strict does not allow, with one test that gave it."""
    allowed = [line for line in lines_of(ALLOWED_SKIPS) if line.strip() and not line.startswith("#")]
    for reason in reasons:
        if not any(line in reason for line in allowed):
            example = next((f" (for example in {test.name})" for test in tests if reason in test.skips), "")
            yield f"--strict does not allow this skip: {reason}{example}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, help="the directory of the reports")
    parser.add_argument("--compat", metavar="COMMIT", help=f"the tests are that commit's, and {DIFFERENCES.name} applies")
    parser.add_argument("--failed-in", metavar="REPORT", help="only list the tests of this report that failed unexpectedly")
    parser.add_argument("--ended", type=int, default=0, metavar="STATUS", help="the status with which the run ended")
    parser.add_argument("--strict", action="store_true", help=f"fail for a skip that {ALLOWED_SKIPS.name} does not list")
    parser.add_argument("--other-stages", nargs="*", metavar="STAGE", help="the stages of the gate that did not run")
    args = parser.parse_args()
    expected = expected_differences(args.compat) if args.compat else {}
    if args.failed_in:
        for report in args.results.glob(f"{args.failed_in}.xml"):
            sys.stdout.writelines(f"{test.name}\n" for test in read_report(report) if test.failure and test.name not in expected)
        return 0

    tests: list[Test] = []
    failures = []
    for report in sorted(args.results.glob("*.xml")):
        try:
            tests += read_report(report)
        except ElementTree.ParseError as error:
            failures.append(f"{report.name} is no whole report: {error}")
    failures += failed_steps(args.results / "failed-steps", tests)
    excusing = {test.report.removeprefix("own-") for test in tests if test.report.startswith("own-") and test.failure}
    tests = without_old_failures(tests)
    for report_name in excusing - {test.report for test in tests if not test.failure and not test.skips}:
        failures.append(f"no test of {report_name} passes, with either program")
    tests.sort(key=lambda test: -test.seconds)
    times = [f"{test.seconds:.1f} {test.name}" for test in tests]
    (args.results / "times.txt").write_text("".join(f"{line}\n" for line in times))
    if len(tests) > 10:
        print("\nThe slowest tests, in seconds:", *times[:10], sep="\n  ")

    not_run = lines_of(args.results / "skipped-steps")
    skips = Counter(not_run + [reason for test in tests for reason in test.skips])
    if skips:
        print("\nSkipped, wholly or in part:", *(f"{count:4} {why}" for why, count in skips.most_common()), sep="\n")
    if any(map(MISSING_PRIVILEGE.search, skips)):
        print(PRIVILEGE_ADVICE)
    if args.strict:
        failures += forbidden_skips(skips, tests)

    unselected = left_out(args.results, {test.name for test in tests})
    if unselected:
        print("\nRust tests that were left out:", *(f"{count:4} {why}" for why, count in unselected.most_common()), sep="\n")
    if args.other_stages:
        print(f"\nStages that were left out: {', '.join(args.other_stages)}\nTo run everything: scripts/test --all")

    passed = 0
    print()
    for test in tests:
        if test.failure and test.name in expected:
            print(f"Differs as listed: {test.name}: {expected[test.name]}")
        elif test.failure:
            failures.append(f"{test.name}: {test.failure}")
        elif not test.skips and test.name in expected and not expected[test.name].endswith("(at times)"):
            failures.append(f"{test.name}: it passes, so take it out of {DIFFERENCES.name}")
        elif not test.skips:
            passed += 1
    if args.ended:
        failures.append(f"scripts/test ended early, with status {args.ended}")
    for failure in failures:
        print(f"FAILED {failure}")
    skipped = len(not_run) + sum(1 for test in tests if test.skips)
    print(f"{passed} passed, {len(failures)} failed, {skipped} skipped")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
