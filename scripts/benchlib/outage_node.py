"""A supervised mount of a large store in vLLM's layout, on a disk of its own, which can be crashed and booted."""

import contextlib
import ctypes
import functools
import glob
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from benchlib.devices import daemon_of, mount_help, run

MODEL = "Qwen_Qwen3-32B_0123456789ab_r0"
# So many keys have a value, and the others are empty.
SAMPLED_KEYS = 4000
LONGEST_SECONDS = 1800


class Digest(ctypes.Structure):
    _fields_ = [("low", ctypes.c_uint64), ("high", ctypes.c_uint64)]


@functools.cache
def xxh3() -> Callable[[bytes, int], Digest]:
    try:
        function = ctypes.CDLL("libxxhash.so.0").XXH3_128bits
    except OSError:
        sys.exit("bench: outages needs libxxhash.so.0 (Debian has it in libxxhash0)")
    function.restype = Digest
    function.argtypes = [ctypes.c_char_p, ctypes.c_size_t]
    return function


def digits(data: bytes) -> str:
    digest = xxh3()(data, len(data))
    return f"{digest.high:016x}{digest.low:016x}"


def key(number: int) -> str:
    name = digits(b"%d" % number) + digits(b"%d" % ~number)
    return f"{MODEL}/{name[:3]}/{name[3:5]}_g0/{name}.bin"


def value(number: int) -> bytes:
    """Larger than what a stand-in keeps."""
    return struct.pack("<Q", number) * 2560


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + LONGEST_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"bench: gave up waiting for {what}")
        time.sleep(0.02)


def succeeds(*command: str | Path) -> bool:
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


def family(pid: int) -> list[int]:
    members = [pid]
    for path in glob.glob(f"/proc/{pid}/task/*/children"):
        with contextlib.suppress(OSError):
            for child in Path(path).read_text().split():
                members += family(int(child))
    return members


@functools.cache
def options_of(program: str) -> list[str]:
    has_max_wait = "--max-wait" in mount_help(program)
    return ["--preset=engines", "--no-keep-awake", *(["--max-wait=1s"] if has_max_wait else [])]


class Node:
    """The node also plays systemd, to learn when the mount is ready. `program` may change while nothing is mounted."""

    def __init__(self, program: str, base: Path, keys: int) -> None:
        self.program = program
        self.base = base
        self.keys = keys
        self.image = base / "image"
        self.disk = base / "disk"
        self.store = self.disk / "store"
        self.root = base / "mount"
        self.sample = range(0, keys, max(1, keys // SAMPLED_KEYS))
        self.supervisor: subprocess.Popen[bytes] | None = None
        self.ready_at = 0.0
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.manager.bind(str(base / "notify"))
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self) -> None:
        while True:
            if b"READY=1" in self.manager.recv(4096):
                self.ready_at = self.ready_at or time.monotonic()

    def fill(self) -> None:
        self.disk.mkdir()
        run("truncate", "-s", str((4 << 30) + self.keys * 8192), self.image)
        run("mkfs.ext4", "-q", "-b", "4096", "-I", "512", "-N", str(self.keys * 3 // 2 + 200_000), self.image)
        self.attach_disk()
        self.start()
        wait_for("the new store", lambda: self.status().get("state") == "ready")
        (self.root / "default" / MODEL).mkdir()
        self.stop()
        self.write_records()
        (self.store / "checkpoint").unlink()
        # The put and the stop move the durability horizon past the new records.
        self.start()
        wait_for("the scan", self.is_whole)
        self.put(self.keys)
        self.stop()

    def write_records(self) -> None:
        """Writes as docs/dev/format.md says, by way of the staging directory, so that the inodes lie as after real puts."""
        epoch = f"{self.store}/data/t/default/0"
        staged = f"{self.store}/data/.staging/new"
        for shard in range(256):
            os.makedirs(f"{epoch}/{shard // 16:x}/{shard % 16:x}", 0o700, exist_ok=True)
        for number in range(self.keys):
            path = key(number).encode()
            name = b"default\0" + path
            with open(staged, "wb", buffering=0) as file:
                length = file.write(value(number)) if number in self.sample else 0
                os.setxattr(file.fileno(), "user.fencefs", struct.pack("<BBBBQQH", 1, 0, 0, len("default"), 0, length, len(path)) + name)
            digest = digits(name)
            os.rename(staged, f"{epoch}/{digest[0]}/{digest[1]}/{digest}")

    def attach_disk(self) -> None:
        run("mount", "-o", "loop,noatime,noinit_itable", self.image, self.disk)

    def detach_disk(self) -> None:
        wait_for("the disk to be unused", lambda: not self.disk.is_mount() or succeeds("umount", self.disk))
        # The disk's caches last while anything holds its filesystem, such as another mount namespace.
        wait_for("the loop device to go", lambda: not run("losetup", "-j", self.image, capture_output=True).stdout)

    def mount_command(self, option: str) -> list[str]:
        return [self.program, "mount", str(self.store), str(self.root), option, *options_of(self.program)]

    def start(self) -> None:
        self.ready_at = 0.0
        environment = os.environ | {"NOTIFY_SOCKET": str(self.base / "notify")}
        with open(self.base / "log", "wb") as log:
            self.supervisor = subprocess.Popen(self.mount_command("--foreground"), stderr=log, env=environment)
        wait_for("the mount", lambda: self.ready_at or not self.processes())
        if not self.ready_at:
            sys.exit(f"bench: the mount failed: {(self.base / 'log').read_text()}")

    def stop(self) -> None:
        if self.supervisor:
            self.supervisor.terminate()
            self.supervisor.wait(LONGEST_SECONDS)

    def reload(self) -> None:
        run(*self.mount_command("--reload"), capture_output=True, timeout=LONGEST_SECONDS)

    def kill_daemon(self) -> None:
        daemon = daemon_of(self.store)
        os.kill(daemon, signal.SIGKILL)
        wait_for("the daemon's end", lambda: not os.path.exists(f"/proc/{daemon}"))

    def processes(self) -> list[int]:
        return family(self.supervisor.pid) if self.supervisor and self.supervisor.poll() is None else []

    def power_off(self) -> None:
        """Kills every process and unmounts the disk, which fencefs takes for a power loss."""
        processes = self.processes()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.stop()
        succeeds("umount", "-l", self.root)
        self.detach_disk()

    def close(self) -> None:
        self.power_off()
        succeeds("chattr", "-i", self.root)

    def status(self) -> dict:
        """Empty unless the store itself answers."""
        try:
            status = json.loads((self.root / ".fencefs/status").read_text())
        except (OSError, ValueError):
            return {}
        return {} if status.get("stand_in") else status

    def is_whole(self) -> bool:
        status = self.status()
        # The sampled keys may have missed in a stand-in.
        return status.get("state") == "ready" and status["keys"] >= self.keys - len(self.sample)

    def processor_seconds(self) -> float:
        """Includes the daemons that have ended."""
        ticks = 0
        for pid in self.processes():
            with contextlib.suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def path(self, number: int) -> Path:
        return self.root / "default" / key(number)

    def put(self, number: int) -> None:
        path = self.path(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(f"{path}_1.tmp", "xb", buffering=0) as file:
            file.write(value(number))
        os.rename(f"{path}_1.tmp", path)
