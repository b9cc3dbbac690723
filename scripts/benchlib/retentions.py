"""Many retentions that end in the same second: their memory, and the longest that another tenant's get waits."""

import argparse
import fcntl
import os
import struct
import sys
import time

from benchlib.devices import helper, run
from benchlib.large import LONGEST_SECONDS, Store, empty_store, seconds_of
from benchlib.page import about, markdown_table

# `struct fencefs_retain`, and `_IOWR(0xFC, 10, ...)`.
KEYS_AT_ONCE, ARGUMENT = 128, struct.Struct("4I512s15360s")
RETAIN = 0xC000FC0A | ARGUMENT.size << 16
MOST_GET_MILLISECONDS = 50
# The only value that takes space. It is the newest, so its retention is the last to end.
LAST_KEY = "last"


def retain(store: Store, names: list[str], deadline: int | None) -> None:
    """Retains keys of the tenant `default` until the start of the second `deadline`, or releases them."""
    control = os.open(f"{store.mountpoint}/default/.fencefs/control", os.O_WRONLY)
    try:
        for first in range(0, len(names), KEYS_AT_ONCE):
            batch = names[first:first + KEYS_AT_ONCE]
            # A call that reached into the next second would give some of its keys a later deadline.
            if deadline and time.time() % 1 > 0.95:
                time.sleep(1 - time.time() % 1)
            seconds = deadline - int(time.time()) - 1 if deadline else 0
            if deadline and seconds < 1:
                sys.exit("bench: retaining the keys took too long")
            argument = bytearray(ARGUMENT.pack(1, len(batch), seconds, 0, b"", "\0".join(batch).encode()))
            fcntl.ioctl(control, RETAIN, argument)
            if any(ARGUMENT.unpack(argument)[4]):
                sys.exit("bench: a key was not retained")
    finally:
        os.close(control)


def measure(store: Store, names: list[str]) -> dict[str, float]:
    # Releasing takes about as long as retaining, and warms the caches.
    deadline = int(3 * seconds_of(lambda: retain(store, names, None)) + time.time()) + 5
    before = store.mebibytes("VmRSS")
    figures = {"Retaining a key, us": 1e6 * seconds_of(lambda: retain(store, names, deadline)) / len(names),
               "Memory for a retention, bytes": (store.mebibytes("VmRSS") - before) * (1 << 20) / len(names)}

    def wait_for_end() -> None:
        while store.status()["pinned_bytes"]:
            time.sleep(0.05)
        figures["Ending all of them, s"] = time.time() - deadline

    time.sleep(max(0, deadline - 1 - time.time()))
    figures["Longest get meanwhile, ms"] = longest = 1000 * store.longest_get(wait_for_end)
    figures["Longest get in as long a time afterwards, ms"] = 1000 * store.longest_get(lambda: time.sleep(1 + time.time() - deadline))
    if longest > MOST_GET_MILLISECONDS:
        print(f"bench: a get waited {longest:.0f} ms, and the target is {MOST_GET_MILLISECONDS}", file=sys.stderr)
    return figures


def run_retentions(args: argparse.Namespace) -> str:
    keys, columns = min(args.large_keys), {}
    # A tenant may retain less than half of the keys that the disk has inodes for.
    with empty_store(args, 2 * keys) as store:
        run(helper("records", args.binary), "--aged", store.store, str(keys), capture_output=True, timeout=LONGEST_SECONDS)
        store.mount()
        store.add_other_tenant()
        store.put(f"default/{LAST_KEY}")
        names = [*(f"{number:064x}" for number in range(keys)), LAST_KEY]
        for label, ttl in {"Without a time to live": "none", "With one": "30d"}.items():
            store.command("quota", "--tenant=default", f"--ttl={ttl}")
            columns[label] = measure(store, names)
        passthrough = store.status()["passthrough"]
        store.command("umount")
    # The second run uses the memory of the first again.
    lines = [[row, *("-" if "Memory" in row and place else f"{figures[row]:,.1f}" for place, figures in enumerate(columns.values()))]
             for row in columns["With one"]]
    return f"""{about(args, passthrough, "")}
- method: a store as for millions of keys. All {keys:,} keys are retained until the same second, {KEYS_AT_ONCE} in a call.
  Another tenant gets one value every 2 ms. One run. With a time to live, the daemon reads each key's record when its retention ends.

{markdown_table([f"{keys:,} retentions", *columns], lines)}
"""
