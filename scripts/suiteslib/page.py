"""The result in benches/results/suites.md: what ran, and what is expected to fail, by reason."""

import os
import platform
import re
import subprocess
from collections import Counter, namedtuple

from suiteslib.mount import ROOT

PAGE = os.path.join(ROOT, "benches", "results", "suites.md")
BEGIN, END = "<!-- written by scripts/suites --write -->", "<!-- end -->"

class Row(namedtuple("Row", "suite version mode outcomes seconds")):
    """One suite with one setting of passthrough."""

    def count(self, verdict):
        return sum(outcome.verdict == verdict for outcome in self.outcomes)

def line(row):
    counts = " | ".join(str(row.count(verdict)) for verdict in ("PASS", "FAIL", "EXPECTED", "SKIP"))
    return f"| {row.version} | {row.mode} | {counts} | {row.seconds / 60:.0f} |"

def key(text):
    """The suite and the mode of a line of the table."""
    version, mode = text.split("|")[1:3]
    return version.split()[0], mode.strip()

def text(rows, old, expected, version):
    """Suites that did not run now keep the lines that they have."""
    lines = {key(kept): kept for kept in old.splitlines() if re.match(r"\| \S+ .*\| (on|off) \|", kept)}
    lines.update({key(line(row)): line(row) for row in rows})
    reasons = Counter((suite, entry.reason) for (suite, _), entry in expected.entries.items())
    return "\n".join([
        f"The last run was of {version}, on Linux {re.match(r'[0-9.]+', platform.release())[0].rstrip('.')}.", "",
        "| suite | kernel passthrough | passed | failed | expected to fail | not run here | minutes |",
        "|---|---|---:|---:|---:|---:|---:|", *lines.values(), "",
        "| expected to fail in | tests | because |", "|---|---:|---|",
        *(f"| {suite} | {count} | {reason} |" for (suite, reason), count in reasons.items()),
    ])

def write(rows, expected, binary):
    version = subprocess.check_output([binary, "--version"], text=True).strip()
    with open(PAGE, encoding="utf-8") as file:
        before, _, rest = file.read().partition(BEGIN)
    old, _, after = rest.partition(END)
    with open(PAGE, "w", encoding="utf-8") as file:
        file.write(f"{before}{BEGIN}\n\n{text(rows, old, expected, version)}\n\n{END}{after}")
