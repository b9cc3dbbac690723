"""stand_in_storm.py STORE MOUNTPOINT: clients check every byte while the store and its stand-in take turns.

Each client has a tenant, and knows which values each of its keys may have.
A call that fails may or may not have taken effect.
"""

import collections
import contextlib
import errno
import json
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

STORE = Path(sys.argv[1])
ROOT = Path(sys.argv[2])
ROUNDS = 50
KEYS = [f"{directory}key{number}" for directory in ("", "a/", "a/b/") for number in range(4)]
EXPECTED = {errno.ENOENT, errno.ENOSPC, errno.ESTALE, errno.ECONNABORTED, errno.ENOTCONN, errno.EBUSY, errno.EEXIST}
is_over = threading.Event()


class Client:
    def __init__(self, name: str, actions: list[str]) -> None:
        self.top = ROOT / name
        self.actions = actions
        self.random = random.Random(name)
        self.possible: dict[str, set[bytes]] = {key: set() for key in KEYS}
        self.done: collections.Counter[str] = collections.Counter()
        self.calls = 0
        self.top.mkdir()

    def get(self, key: str) -> None:
        value = (self.top / key).read_bytes()
        assert value in self.possible[key], f"{self.top}/{key} has {len(value)} outdated bytes: {value[:8]!r}"

    def put(self, key: str) -> None:
        value = b"%08d" % self.calls * self.random.choice([9, 9, 4096])
        path = self.top / key
        written = self.random.choice([path, path.with_suffix(".tmp")])
        path.parent.mkdir(parents=True, exist_ok=True)
        self.possible[key].add(value)
        written.write_bytes(value)
        if written != path:
            written.rename(path)
        self.possible[key] = {value}

    def unlink(self, key: str) -> None:
        (self.top / key).unlink(missing_ok=True)
        self.possible[key].clear()

    def clear(self, _: str) -> None:
        (self.top / ".fencefs/control").write_text(f"remove-all tenant={self.top.name}\n")
        for values in self.possible.values():
            values.clear()

    def run(self) -> None:
        while not is_over.wait(0.002):
            action = self.random.choice(self.actions)
            try:
                getattr(self, action)(self.random.choice(KEYS))
                self.done[action] += 1
            except OSError as error:
                assert error.errno in EXPECTED, error
            self.calls += 1


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        for run in runs:
            if run.done():
                run.result()
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.005)
    raise TimeoutError


def serve_a_while(is_stand_in: bool) -> None:
    wait_until(lambda: bool(json.loads((ROOT / ".fencefs/status").read_text())["stand_in"]) == is_stand_in)
    calls = engine.calls
    wait_until(lambda: engine.calls >= calls + 12)


engine = Client("engine", ["get", "put"])
clients = [engine, Client("unlinks", ["get", "put"] * 2 + ["unlink"]), Client("clears", ["get", "put"] * 9 + ["clear"])]
witness = ROOT / "default/witness"
witness.write_bytes(bytes(1 << 20))
with ThreadPoolExecutor(len(clients)) as pool:
    runs = [pool.submit(client.run) for client in clients]
    try:
        for turn in range(ROUNDS):
            with socket.socket(socket.AF_UNIX) as barrier:
                barrier.bind(f"\0{os.environ['FAILPOINT_BARRIERS']}/start.opened")
                barrier.listen()
                os.kill(int((STORE / "lock").read_text()), signal.SIGKILL if turn % 2 else signal.SIGUSR1)
                serve_a_while(is_stand_in=True)
            serve_a_while(is_stand_in=False)
            assert witness.read_bytes() == bytes(1 << 20)
    finally:
        is_over.set()
for client, run in zip(clients, runs, strict=True):
    run.result()
    print(client.top.name, dict(client.done))
    assert set(client.done) == set(client.actions)
