"""A daemon that a test can kill, suspend and restart, and values that can be checked."""

import contextlib
import functools
import hashlib
import json
import mmap
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

PROGRAM = os.environ.get("FENCEFS_TEST_PROGRAM", "fencefs")
PATIENCE = 120
SIZE = 64 << 10
# The README's option beside --require-drive.
# A stand-in would answer whenever a busy machine starts slowly, and the default quota would depend on the other tests.
PRESET = "--options=preset=engines,x-fencefs.no-max-wait,size=90%"
KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
HAS_TMPFILE = KERNEL >= (6, 1)


def wait_for(condition):
    deadline = time.monotonic() + PATIENCE
    while not (found := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)
    return found


def collect(take, count):
    """Calls `take` until it has returned `count` items."""
    taken = []
    wait_for(lambda: taken.extend(take()) or len(taken) >= count)
    return taken


def names(prefix, count):
    return [f"{prefix}-{number}" for number in range(count)]


def value(key, size=SIZE):
    return (hashlib.shake_128(key.encode()).digest(4099) * (size // 4099 + 1))[:size]


def aligned(content):
    buffer = mmap.mmap(-1, len(content))
    buffer[:] = content
    return buffer


def put(cache, keys, size=SIZE):
    return cache.put(keys, [aligned(value(key, size)) for key in keys])


def add(cache, keys, size=SIZE):
    return cache.add(keys, [aligned(value(key, size)) for key in keys])


def load(cache, keys, size=SIZE):
    """Which keys were hits. A hit must have the right bytes."""
    buffers = [mmap.mmap(-1, size) for _ in keys]
    hits = cache.get(keys, buffers)
    assert all(buffer[:] == value(key, size) for key, buffer, hit in zip(keys, buffers, hits, strict=True) if hit)
    return hits


@contextlib.contextmanager
def python(code, *arguments):
    """Another process, with this module's names and `fencefs` imported."""
    head = f"import sys; sys.path.insert(0, {os.path.dirname(__file__)!r}); import fencefs; from mounts import *\n"
    with subprocess.Popen([sys.executable, "-c", head + code, *map(str, arguments)], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def suspend(pid):
    os.kill(pid, signal.SIGSTOP)
    wait_until_suspended(pid)


def wait_until_suspended(pid):
    def is_stopped(task):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            return (task / "stat").read_text().rpartition(") ")[2][0] == "T"
        return True

    wait_for(lambda: all(map(is_stopped, Path(f"/proc/{pid}/task").iterdir())))


def states(cache):
    return [drive["state"] for drive in cache.stats()["drives"]]


def run(*command):
    return subprocess.run(list(map(str, command)), check=True, timeout=PATIENCE, stdout=subprocess.PIPE, text=True).stdout


@functools.cache
def lacks(ability):
    return run(Path(__file__).resolve().parents[2] / ".ci/lacks", ability).strip()


def require(ability):
    """Skips the test unless this machine has the ability, which is an argument of .ci/lacks."""
    # The tests' child processes import this module, and pytest would slow their start.
    import pytest

    if reason := lacks(ability):
        pytest.skip(reason)


@contextlib.contextmanager
def loop_disk(image, directory):
    """An ext4 in the file `image`, mounted on `directory`."""
    require("loop")
    directory.mkdir()
    run("truncate", "-s", "64M", image)
    run("mkfs.ext4", "-q", "-b", "4096", "-I", "512", "-E", "nodiscard", image)
    device = run("losetup", "--find", "--show", "--direct-io=on", image).strip()
    try:
        run("mount", device, directory)
        try:
            yield directory
        finally:
            run("umount", "--lazy", directory)
    finally:
        run("losetup", "--detach", device)


@contextlib.contextmanager
def etcd(directory):
    """The address of an etcd of one member."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        client, peer = (f"http://127.0.0.1:{each.getsockname()[1]}" for each in (first, second))
    command = ["etcd", "--data-dir", directory, "--listen-client-urls", client, "--advertise-client-urls", client,
               "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("ready to serve client requests" in line for line in process.stderr)
            threading.Thread(target=process.stderr.read, daemon=True).start()
            yield client.removeprefix("http://")
        finally:
            process.kill()


class Mount:
    def __init__(self, base, options):
        self.store, self.root, self.options = base / "store", base / "mnt", options
        self.tenant = self.root / "default"
        self.root.mkdir(parents=True)

    def start(self):
        drive = next(filter(os.path.ismount, self.store.parents))
        self.run("mount", self.store, self.root, f"--require-drive={drive}", PRESET, "--no-keep-awake", *self.options)

    def run(self, *arguments):
        subprocess.run([PROGRAM, *map(str, arguments)], check=True, timeout=PATIENCE, stdout=subprocess.DEVNULL)

    def pid(self):
        return int((self.store / "lock").read_text())

    def status(self):
        return json.loads((self.root / ".fencefs/status").read_text())

    def remove_all(self):
        self.run("remove-all", self.root, "--tenant", "default", "--timeout", f"{PATIENCE}s")

    def evict_all(self):
        """Repeats the command, since a key is not evicted before the daemon has handled its writer's close."""
        wait_for(lambda: (self.root / ".fencefs/control").write_text("evict to=0\n") and self.status()["keys"] == 0)

    def kill(self):
        """Kills the daemon and its supervisor, which leaves a dead mount."""
        pid = self.pid()
        supervisor = int(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[1])
        assert b"--supervise" in Path(f"/proc/{supervisor}/cmdline").read_bytes()
        suspend(supervisor)
        os.kill(pid, signal.SIGKILL)
        os.kill(supervisor, signal.SIGKILL)
        wait_for(lambda: self.has_ended(pid) and self.has_ended(supervisor))

    @staticmethod
    def has_ended(pid):
        try:
            return len(os.listdir(f"/proc/{pid}/task")) == 1 and Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "Z"
        except (FileNotFoundError, ProcessLookupError):
            return True

    @contextlib.contextmanager
    def suspended(self):
        pid = self.pid()
        suspend(pid)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def unseal(self):
        subprocess.run(["chattr", "-i", self.root], check=False)

    def stop(self):
        while subprocess.run(["umount", "--lazy", self.root], check=False, capture_output=True).returncode == 0:
            pass
        self.unseal()
        shutil.rmtree(self.store, ignore_errors=True)
