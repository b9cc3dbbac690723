"""stress-ng: its stressors of the class `filesystem`, one after the other, each checking what it does."""

import re
import shutil
import subprocess
import sys

from suiteslib.expected import Outcome
from suiteslib.mount import bounded

RUN_SECONDS = 2
SECONDS = 180
WORKERS = 2
# Exit codes of stress-ng: what they say of the filesystem.
NOT_RUN = {3: "no resources", 4: "not implemented here"}
# They do nothing below --temp-path, and change what is the machine's own; `io` syncs every mount there is, and fails for the worst.
ELSEWHERE = {"bind-mount", "binderfs", "procfs", "eventfd", "ioprio", "io"}


def prepare(_):
    if not shutil.which("stress-ng"):
        sys.exit("suites: no stress-ng (as root: apt-get install stress-ng)")


def version(_):
    said = subprocess.run(["stress-ng", "--version"], check=True, capture_output=True, text=True, timeout=20).stdout
    return " ".join(said.replace(",", "").split()[:3])


def stressors():
    said = subprocess.run(["stress-ng", "--class", "filesystem?"], check=False, capture_output=True, text=True, timeout=20)
    names = [name for name in said.stdout.partition(":")[2].split() if name not in ELSEWHERE]
    if not names:
        raise SystemExit(f"suites: stress-ng lists no stressor of its class filesystem: {said.stderr}")
    return names


def run(mount, args):
    for name in args.test or stressors():
        command = ["stress-ng", "--temp-path", mount.keys, f"--{name}", str(WORKERS), "--timeout", str(RUN_SECONDS), "--verify"]
        code, said = bounded(command, SECONDS, cwd=mount.keys)
        if code in NOT_RUN:
            yield Outcome("stress-ng", name, "SKIP", NOT_RUN[code])
            continue
        wrong = [line for line in said.splitlines() if re.search("fail|error|not done", line)]
        why = re.sub(r"^stress-ng: \w+: +\[\d+\] ", "", wrong[0]).replace("|", "/") if wrong else f"exit {code}"
        yield Outcome("stress-ng", name, "PASS" if code == 0 else "FAIL", "" if code == 0 else why)
