"""A node played by a temporary directory, with the daemon and the driver as plain processes."""

import functools
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

TOP = Path(__file__).resolve().parents[2]
TOOLS = Path(os.environ["FENCEFS_TEST_TOOLS"])
MIB = 1 << 20
STORE_BYTES = 256 * MIB
NODE_NAME = "node-1"
# The README's option beside --require-drive.
PRESET = "--options=preset=engines,x-fencefs.no-max-wait"
# Only a failing test waits this long.
TIMEOUT = 120


def run(*command: object, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, timeout=TIMEOUT, env=env, check=False
    )
    if done.returncode != 0:
        raise ChildProcessError(f"{done.args}: exit {done.returncode}: {done.stderr}")
    return done.stdout.strip()


@functools.cache
def lacks(ability: str) -> str:
    return run(TOP / ".ci/lacks", ability)


def require(ability: str) -> None:
    """Skips the test unless this machine has the ability, which is an argument of .ci/lacks."""
    if reason := lacks(ability):
        pytest.skip(reason)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)


def mounts_below(directory: Path) -> list[Path]:
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    paths = (Path(line.split(" ")[4].replace("\\040", " ")) for line in lines)
    return [path for path in paths if path.is_relative_to(directory)]


class Node:
    """The paths are those of the manifests, below `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.store = root / "var/lib/fencefs/store"
        self.mount = root / "var/lib/fencefs/mnt"
        self.pods = root / "var/lib/kubelet/pods"
        self.socket = root / "var/lib/kubelet/plugins/csi.fencefs/csi.sock"
        self.driver_log = root / "driver.log"
        self.processes: list[subprocess.Popen[bytes]] = []
        for directory in (self.store, self.pods, self.socket.parent, root / "sys/fs/cgroup", root / "var/log/containers"):
            directory.mkdir(parents=True)

    def start_daemon(self, *options: str, supervised: bool = True) -> None:
        """`self.daemon` is then the supervisor, if there is one."""
        drive = next(filter(os.path.ismount, self.store.parents))
        shipped = [f"--require-drive={drive}", PRESET, *([] if supervised else ["--no-supervise"])]
        options = ("--foreground", *shipped, "--no-keep-awake", f"--size={STORE_BYTES}", *options)
        self.daemon = subprocess.Popen([TOOLS / "fencefs", "mount", *options, self.store, self.mount])
        self.processes.append(self.daemon)
        wait_until(self.status)

    def start_driver(self, *further: str) -> None:
        options = [f"--endpoint=unix://{self.socket}", f"--mount={self.mount}", f"--node-id={NODE_NAME}", *further]
        with self.driver_log.open("w") as log:
            self.driver = subprocess.Popen(
                [TOOLS / "fencefs-csi", *options, "--max-inline-size=8Mi", "--log-level=debug"], stderr=log
            )
        self.processes.append(self.driver)
        wait_until(lambda: "serving" in self.driver_log.read_text())

    def status(self) -> Any:
        """None without a live mount. Read by a child process, so that a hung mount fails the test."""
        try:
            return json.loads(run("cat", self.mount / ".fencefs/status"))
        except OSError:
            return None

    def tenants(self) -> dict[str, Any]:
        return {tenant["name"]: tenant for tenant in self.status()["tenants"] if tenant["name"] != "default"}

    def disk_holds(self, value: bytes) -> bool:
        return any(value in path.read_bytes() for path in (self.store / "data").rglob("*") if path.is_file())

    def target(self, pod: str) -> Path:
        """kubelet creates a target's parent, and the driver the target."""
        (self.pods / pod).mkdir(exist_ok=True)
        return self.pods / pod / "mount"

    @contextmanager
    def daemon_hung(self) -> Iterator[None]:
        pid = int((self.store / "lock").read_text())
        suspend(pid)
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def threads(pid: int) -> list[Path]:
    return list(Path(f"/proc/{pid}/task").iterdir())


def has_state(pid: int, states: str) -> bool:
    """Whether all threads are in one of these states. A process that is gone has none."""
    try:
        return all((thread / "stat").read_text().rpartition(") ")[2][0] in states for thread in threads(pid))
    except (FileNotFoundError, ProcessLookupError):
        return not Path(f"/proc/{pid}").exists()


def suspend(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: has_state(pid, "TZ"))


def kill(process: subprocess.Popen[Any]) -> None:
    """Kills a process. A supervisor's daemon dies with it."""
    if process.poll() is None and PRESET in process.args and "--no-supervise" not in process.args:
        suspend(process.pid)
        for child in (int(pid) for thread in threads(process.pid) for pid in (thread / "children").read_text().split()):
            os.kill(child, signal.SIGKILL)
            wait_until(lambda: has_state(child, "Z"))
    process.kill()
    process.wait(TIMEOUT)
