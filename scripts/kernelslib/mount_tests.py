"""The mount tests that run in a guest."""

import re
import shlex

from .guest import Failure, Guest
from .programs import TESTS

# Parts of test names. Emulation is too slow for all tests, so these are the ones that depend most on the kernel.
KERNEL_TESTS = [
    "daemon::succession::",
    "daemon::supervise::",
    "daemon::takeover::",
    "files::overwrite::",
    "files::publish::",
    "removal::fence::",
]
ENGINE_TESTS = ["engines::"]


def run(guest: Guest, filters: list[str]) -> str:
    """Runs the tests that match. Every filter must match some test, so that a renamed test is not silently lost."""
    names = guest.run(f"{TESTS} --list {shlex.join(filters)}")
    if unmatched := [text for text in filters if text not in names]:
        raise Failure(f"no test matches {', '.join(unmatched)}")
    status, text = guest.attempt(f"{TESTS} --test-threads 3 --show-output {shlex.join(filters)}")
    counts = re.findall(r"^test result: \w+\. (\d+ passed; \d+ failed)", text, re.MULTILINE)
    summary = counts[-1] if counts else f"the tests ended with {status}: {text[-500:]}"
    if status != 0:
        raise Failure("\n    ".join([summary, *re.findall(r"^test (\S+) \.\.\. FAILED", text, re.MULTILINE)]))
    return summary
