"""The mount tests that run in a guest."""

import re
import shlex

from .guest import Failure, Guest
from .programs import TESTS

# Parts of test names. A test takes 15 s or more of the host's processor, so these are few. Tests that poll for seconds or move
# many megabytes take minutes each.
KERNEL_TESTS = [
    "daemon::old_kernel::a_key_that_was_missed_is_found_once_it_is_stored",
    "daemon::old_kernel::no_call_fails_in_a_hand_over",
    "daemon::supervise::nothing_that_the_kernel_remembered_is_believed",
    "daemon::takeover::a_removed_directory_is_not_listed_after_a_crash",
    "engines::direct_io::native_writes_do_not_pass_the_daemon",
    "engines::lending::a_holder_gets_no_new_power_on_ext4",
    "engines::read_ahead::a_change_in_place_outdates_what_was_read_ahead",
    "files::overwrite::a_rename_before_the_close_gives_the_key_the_new_value",
    "files::posix::direct_writes_that_nobody_waits_for",
    "files::publish::duplicate_closed_first",
    "host::max_wait::a_container_starts_during_the_first_scan_and_goes_on_afterwards",
    "removal::fence::a_removed_key_is_gone_at_once_whoever_holds_what",
]


def run(guest: Guest, filters: list[str]) -> str:
    """Runs the tests that match. Every filter must match some test, so that a renamed test is not silently lost."""
    names = guest.run(f"{TESTS} --list {shlex.join(filters)}")
    if unmatched := [text for text in filters if text not in names]:
        raise Failure(f"no test matches {', '.join(unmatched)}")
    status, text = guest.attempt(f"{TESTS} --test-threads 3 --nocapture {shlex.join(filters)}")
    counts = re.findall(r"^test result: \w+\. (\d+ passed; \d+ failed)", text, re.MULTILINE)
    summary = counts[-1] if counts else f"the tests ended with {status}: {text[-500:]}"
    if status != 0:
        panics = re.findall(r"thread '(\S+)'.* panicked at (.*)\n(.*)", text)
        raise Failure("\n    ".join([summary, *(f"{name} at {place} {said[:300]}" for name, place, said in panics)]))
    skips = sorted(set(re.findall(r"skipped: .*", text)))
    if any(re.search("needs (root|CAP_SYS_ADMIN|/dev/fuse)", skip) for skip in skips):
        raise Failure(f"the tests could not mount: {skips}")
    return "; ".join([summary, *skips])
