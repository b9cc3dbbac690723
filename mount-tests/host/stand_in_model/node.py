"""A mount whose store can be kept from serving: by a barrier at the end of its scan, or by taking its drive away."""

import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

SHUTDOWN = 0x8004587D
WITHOUT_COMMIT = bytes([2, 0, 0, 0])


def run(*words: object) -> None:
    subprocess.run([str(word) for word in words], check=True, stdout=subprocess.DEVNULL)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.02)
    raise TimeoutError


@contextlib.contextmanager
def barrier(step: str) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{os.environ['FAILPOINT_BARRIERS']}/{step}")
        listener.listen()
        listener.settimeout(90)
        yield listener


class Node:
    """The drive is a bind mount of a directory on the filesystem at `top/disk`."""

    def __init__(self, program: str, top: Path) -> None:
        self.program = program
        self.top = top
        self.root = top / "mnt"
        self.drive = top / "drive"
        self.drives = 0
        self.drive.mkdir()

    def start(self, *more: str) -> None:
        options = ["--preset=engines", "--no-keep-awake", "--max-wait=0s", "--serve-without-drive", f"--log-file={self.top}/log"]
        run(self.program, "mount", self.drive / "store", self.root, f"--require-drive={self.drive}", *options, *more)

    def stop(self) -> None:
        run(self.program, "umount", self.root)

    def attach(self, is_blank: bool) -> None:
        self.drives += is_blank
        self.attach_earlier(self.drives)

    def attach_earlier(self, number: int) -> None:
        source = self.top / "disk" / str(number)
        source.mkdir(exist_ok=True, mode=0o755)
        run("mount", "--bind", source, self.drive)

    def detach(self) -> None:
        run("umount", "--lazy", self.drive)

    def daemon(self) -> int:
        return int((self.drive / "store/lock").read_text())

    def lose_drive(self) -> None:
        daemon = self.daemon()
        self.detach()
        os.kill(daemon, signal.SIGUSR1)
        self.becomes("disk_failed")

    def lose_journal(self) -> None:
        """The drive fails, and returns without its last changes. The daemon is stopped meanwhile, since its probe commits."""
        daemon = self.daemon()
        os.kill(daemon, signal.SIGSTOP)
        disk = os.open(self.top / "disk", os.O_RDONLY)
        fcntl.ioctl(disk, SHUTDOWN, WITHOUT_COMMIT)
        os.close(disk)
        self.detach()
        os.kill(daemon, signal.SIGKILL)
        self.becomes("disk_failed")
        wait_until(lambda: subprocess.run(["umount", self.top / "disk"], check=False, capture_output=True).returncode == 0)
        run("mount", "-o", "loop", self.top / "img", self.top / "disk")
        self.attach(is_blank=False)

    def status(self) -> Any:
        return json.loads((self.root / ".fencefs/status").read_text())

    def state(self) -> str:
        return str(self.status()["state"])

    def becomes(self, state: str) -> None:
        wait_until(lambda: self.state() == state)

    def ask(self, line: str) -> Any:
        with (self.root / ".fencefs/control").open("r+b", buffering=0) as control:
            control.write(f"{line}\n".encode())
            return json.loads(control.read(1 << 17).splitlines()[0])
