"""A mount with the README's options and its client, each in a cgroup of its own, for the part `age`."""

import contextlib
import multiprocessing
import os
import signal
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

from benchlib import age_work, recipe
from benchlib.cgroups import Cgroup
from benchlib.devices import Device, daemon_of, run
from benchlib.removal import remove_all
from benchlib.user import give_directory

PATIENCE_SECONDS = 600
# A mount is at rest once it uses less than this share of a processor for this long.
REST_SHARE = 0.03
REST_SECONDS = 0.25
# The kernel frees names and inodes only after a grace period.
GRACE_SECONDS = 1.0


class Memory(NamedTuple):
    """In bytes. The supervisor counts with the daemon."""

    daemon: int
    client: int
    kernel_for_daemon: int
    kernel_for_client: int


class AgedMount:
    def __init__(self, device: Device, name: str, keys: int, undo: contextlib.ExitStack) -> None:
        self.keys = keys
        self.mountpoint = os.path.join(device.second, name)
        self._store = os.path.join(device.mnt, name)
        self._daemons = undo.enter_context(Cgroup(f"{name}-daemons"))
        self._clients = undo.enter_context(Cgroup(f"{name}-clients"))
        self._client = undo.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), self._clients.join))
        size = f"--size={keys * len(age_work.VALUE)}"
        self._command = recipe.command(device.binary, self._store, self.mountpoint, "--no-keep-awake", size)
        os.mkdir(self.mountpoint)
        run(*self._command, preexec_fn=self._daemons.join, stdout=subprocess.DEVNULL)
        undo.callback(run, device.binary, "umount", self.mountpoint)
        self._wait_until(self._is_ready)
        give_directory(os.path.join(self.mountpoint, age_work.TENANT))

    def in_client(self, call: Callable[..., None], *arguments: object) -> None:
        self._client.submit(call, *arguments).result()

    def work(self, work: age_work.Work, count: int) -> None:
        self.in_client(age_work.as_engine, work, self.mountpoint, count)

    def reload(self) -> None:
        run(*self._command, "--reload", stdout=subprocess.DEVNULL, timeout=PATIENCE_SECONDS)
        self._wait_until(self._is_ready)
        self.work(age_work.miss, 1)

    def crash(self) -> None:
        dead = daemon_of(self._store)
        os.kill(dead, signal.SIGKILL)
        self._wait_until(lambda: daemon_of(self._store) != dead and self._is_ready())
        self.work(age_work.miss, 1)

    def clear(self) -> None:
        remove_all(self.mountpoint, age_work.TENANT)
        self.work(age_work.miss, 1)

    def seconds_of(self, action: Callable[[], None]) -> float:
        """The processor time of the supervisor, its daemons and the client, until the mount is at rest after an action."""
        self._wait_until(self._is_at_rest)
        before = self._processor_seconds()
        action()
        self._wait_until(self._is_at_rest)
        return self._processor_seconds() - before

    def memory(self) -> Memory:
        run("sync", "-f", self._store)
        time.sleep(GRACE_SECONDS)
        return Memory(self._daemons.own_bytes(), self._clients.own_bytes(), self._daemons.kernel_bytes(), self._clients.kernel_bytes())

    def _processor_seconds(self) -> float:
        return self._daemons.processor_seconds() + self._clients.processor_seconds()

    def _is_at_rest(self) -> bool:
        before = self._processor_seconds()
        time.sleep(REST_SECONDS)
        return self._processor_seconds() - before < REST_SHARE * REST_SECONDS

    def _is_ready(self) -> bool:
        return recipe.state_of(self.mountpoint) == "ready"

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            # The lock is empty, and calls fail, while a daemon dies.
            with contextlib.suppress(OSError, ValueError):
                if condition():
                    return
            time.sleep(0.05)
        raise TimeoutError(f"{self.mountpoint} is not ready and at rest after {PATIENCE_SECONDS} s")
