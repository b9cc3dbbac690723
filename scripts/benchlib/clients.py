"""Several processes that begin together."""

import mmap
import os
import time
from collections.abc import Callable
from typing import Any


def together(clients: int, work: Callable[[int, Callable[[], Any]], Any]) -> float:
    """Has so many processes work, each with its number and a call that waits until all are there; how long they took from then on."""
    gate, open_gate = os.pipe()
    # Shared with the children: the time that a Python process takes to exit is no part of its work.
    ends = memoryview(mmap.mmap(-1, 8 * clients)).cast("q")
    children = []
    for number in range(clients):
        child = os.fork()
        if child == 0:
            status = 1
            try:
                os.close(open_gate)
                work(number, lambda: os.read(gate, 1))
                ends[number] = time.monotonic_ns()
                status = 0
            finally:
                os._exit(status)
        children.append(child)
    os.close(gate)
    begun = time.monotonic_ns()
    os.close(open_gate)
    failed = sum(os.waitpid(child, 0)[1] != 0 for child in children)
    if failed:
        raise OSError(f"{failed} of {clients} clients failed")
    return (max(ends) - begun) / 1e9


def seconds_together(clients: int, keys: int, operation: Callable[[int], Any]) -> float:
    """How long so many processes take that share an operation's keys, from the moment that all of them are there."""

    def share(first: int, wait: Callable[[], Any]) -> None:
        wait()
        for key in range(first, keys, clients):
            operation(key)

    return together(clients, share)
