"""The library's soak: bits flip in the records of a full cache, beside puts, removals and crashes, and no get returns one.

FENCEFS_TEST_ROT_SECONDS=N goes on for N seconds, instead of one round.
"""

import concurrent.futures
import contextlib
import os
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable

import fencefs
import pytest
from mounts import SIZE, add, load, names, put, wait_for
from records import flip_bit, record_of

# Twice as many as fit.
KEYS = names("k", 256)
PROMPT_KEYS = 8
DETECTIONS_FOR_EACH_EVENT = 10


@pytest.mark.parametrize("options", [[], ["--no-lending"]], ids=["lent", "by path"])
def test_no_get_returns_a_flipped_bit(mounts, options):
    mount, stop, counts = mounts("--size=8MiB", *options), threading.Event(), Counter[str]()
    deadline = time.monotonic() + float(os.environ.get("FENCEFS_TEST_ROT_SECONDS", 0))

    def write() -> None:
        random.choice([put, add])(cache, random.sample(KEYS, PROMPT_KEYS))

    def read() -> None:
        counts["hits"] += sum(load(cache, random.sample(KEYS, PROMPT_KEYS)))

    def rot() -> None:
        # The key may be gone, or the daemon dead.
        with contextlib.suppress(OSError):
            flip_bit(record_of(mount, random.choice(KEYS)), random.randrange(8 * SIZE))

    def repeat(step: Callable[[], None]) -> None:
        while not stop.wait(0.002):
            step()

    def progress() -> tuple[int, int]:
        return cache.stats()["drives"][0]["damaged"], counts["hits"]

    def wait_for_hits_and_detections() -> None:
        wanted = [count + DETECTIONS_FOR_EACH_EVENT for count in progress()]
        wait_for(lambda: any(each.done() for each in running) or all(map(int.__ge__, progress(), wanted)))

    def crash() -> None:
        os.kill(daemon := mount.pid(), signal.SIGKILL)
        wait_for(lambda: mount.has_ended(daemon))

    with fencefs.Cache(mount.tenant) as cache, concurrent.futures.ThreadPoolExecutor(4) as pool:
        running = [pool.submit(repeat, step) for step in (write, read, read, rot)]
        try:
            wait_for_hits_and_detections()
            while True:
                for event in (mount.remove_all, crash):
                    event()
                    wait_for_hits_and_detections()
                if time.monotonic() > deadline or any(each.done() for each in running):
                    break
        finally:
            stop.set()
        for each in running:
            each.result()
