"""A periodic cleaner by access time, as people run it beside a plain directory."""

import contextlib
import os
import subprocess
from collections import OrderedDict

# The number of prompts between two runs. In the Mooncake trace, that is about ten seconds.
PERIOD = 32
TARGETS = range(70, 100, 2)


def modelled_hits(prompts: list[list[int]], capacity: int, target: int) -> int:
    """The hits on a disk of `capacity` blocks that each run of the cleaner leaves `target` percent full."""
    held: OrderedDict[int, None] = OrderedDict()
    hits = 0
    for number, blocks in enumerate(prompts, 1):
        is_prefix = True
        for block in blocks:
            is_prefix = is_prefix and block in held
            if is_prefix:
                hits += 1
                held.move_to_end(block)
            elif len(held) < capacity:
                held.setdefault(block)
        while number % PERIOD == 0 and 100 * len(held) > capacity * target:
            held.popitem(last=False)
    return hits


def best_target(prompts: list[list[int]], capacity: int) -> int:
    """Tunes the cleaner with hindsight."""
    return max(TARGETS, key=lambda target: modelled_hits(prompts, capacity, target))


def used_percent(directory: str) -> float:
    disk = os.statvfs(directory)
    used = disk.f_blocks - disk.f_bfree
    return 100 * used / (used + disk.f_bavail)


def clean(directory: str, target: int) -> None:
    """Deletes empty directories, and then the least recently used blocks until the disk is at most `target` percent full."""
    if used_percent(directory) <= target:
        return
    find = ["find", directory, "-mindepth", "2", "-name", "*.bin", "-printf", r"%A@ %p\n", "-o", "-empty", "-delete"]
    for line in sorted(subprocess.run(find, check=True, capture_output=True, text=True).stdout.splitlines()):
        if used_percent(directory) <= target:
            return
        path = line.partition(" ")[2]
        os.unlink(path)
        with contextlib.suppress(OSError):
            os.rmdir(os.path.dirname(path))
