"""Where a client works: a mount of fencefs, with what is done to it under the client's feet, and a plain directory beside it."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from types import TracebackType
from typing import Any, Self

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# The mount options of the engines' recipes. A sealed mountpoint could not be deleted, and some checks freeze the daemon.
# A stand-in would answer whenever a busy machine starts slowly.
ENGINE_OPTIONS = ("--preset", "engines", "--no-seal-mountpoint", "--watchdog", "never", "--no-max-wait")


def target_directory() -> str:
    return os.path.abspath(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")))


def build() -> str:
    """Builds the program, and returns its path."""
    subprocess.run(["cargo", "build", "--release", "--locked", "--manifest-path", os.path.join(ROOT, "Cargo.toml")], check=True)
    return os.path.join(target_directory(), "release", "fencefs")


class OnlyOnMount(Exception):
    """A check asks for what a plain directory does not do: it evicts nothing, and has no removals."""


class Place:
    """A plain directory. It has nothing to restart, and no daemon that dies: those steps do nothing."""

    def __init__(self, directory: str | None) -> None:
        self.base = tempfile.mkdtemp(prefix="fencefs-clients-", dir=directory)
        self.mountpoint, self.local = (os.path.join(self.base, name) for name in ("mnt", "local"))
        os.mkdir(self.mountpoint)
        os.mkdir(self.local)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        shutil.rmtree(self.base, ignore_errors=True)

    def restart(self) -> None:
        """Stops it, and starts it again."""

    def kill_daemon(self) -> None:
        """As a crash ends it. Returns when the next one answers."""

    def needs_mount(self) -> None:
        """For a check of what only a mount does, before it begins."""
        raise OnlyOnMount

    def evict_all(self) -> None:
        raise OnlyOnMount

    def remove_all(self, tenant: str) -> subprocess.Popen[bytes]:
        """Begins to remove everything of a tenant."""
        raise OnlyOnMount

    def losses(self, tenant: str) -> Iterator[str]:
        """Evicts all that may be evicted, and then clears the tenant. Yields the name of each event after it."""
        self.evict_all()
        yield "eviction"
        assert self.remove_all(tenant).wait(120) == 0, "the removal has failed"
        yield "removal"

    def keep_directories(self, tenant: str) -> None:
        """Makes removals leave the tenant's directories in place."""

    def status(self) -> dict[str, Any]:
        raise OnlyOnMount

    def metric(self, name: str) -> int:
        """`name` includes the labels."""
        raise OnlyOnMount

    def unevicted_tenant(self, name: str, quota: str) -> str:
        """Makes a tenant that fencefs never evicts, and returns its directory."""
        directory = os.path.join(self.mountpoint, name)
        os.mkdir(directory)
        return directory

    def path(self, *names: str) -> str:
        return os.path.join(self.mountpoint, "default", *names)


class Mount(Place):
    """Supervised, so that a daemon that dies is replaced; small, so that it has to evict."""

    def __init__(self, binary: str, directory: str | None, size: str, *options: str) -> None:
        super().__init__(directory)
        self.binary = binary
        self.store = os.path.join(self.base, "store")
        self.options = ["--size", size, "--supervise", "--log-file", os.path.join(self.base, "log"), *options]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            self.stop()
        except AssertionError:
            self.stop("--lazy")
        super().__exit__(kind, error, trace)

    def fencefs(self, *arguments: str, timeout: float = 120) -> str:
        done = subprocess.run([self.binary, *arguments], capture_output=True, text=True, check=False, timeout=timeout)
        assert done.returncode == 0, f"fencefs {arguments[0]}: {done.stderr.strip()}"
        return done.stdout

    def start(self) -> None:
        self.fencefs("mount", self.store, self.mountpoint, *self.options)

    def stop(self, *options: str) -> None:
        if os.path.ismount(self.mountpoint):
            self.fencefs("umount", *options, self.mountpoint)

    def restart(self) -> None:
        """Waits for a daemon that is still closing its store: it syncs the disk, which others may keep busy."""
        self.stop()
        for attempt in range(20):
            try:
                return self.start()
            except AssertionError as error:
                if "held by pid" not in str(error) or attempt == 19:
                    raise

    def needs_mount(self) -> None:
        """It is one."""

    def evict_all(self) -> None:
        with open(os.path.join(self.mountpoint, ".fencefs", "control"), "w", encoding="ascii") as control:
            control.write("evict to=0\n")

    def remove_all(self, tenant: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen([self.binary, "remove-all", self.mountpoint, "--tenant", tenant], stdout=subprocess.DEVNULL)

    def keep_directories(self, tenant: str) -> None:
        os.setxattr(os.path.join(self.mountpoint, tenant), "user.fencefs.keep_directories", b"1")

    def status(self) -> dict[str, Any]:
        with open(os.path.join(self.mountpoint, ".fencefs", "status"), encoding="utf-8") as status:
            return dict(json.load(status))

    def metric(self, name: str) -> int:
        with open(os.path.join(self.mountpoint, ".fencefs", "metrics"), encoding="utf-8") as metrics:
            return int(dict(line.rsplit(" ", 1) for line in metrics if not line.startswith("#"))[f"fencefs_{name}"])

    def unevicted_tenant(self, name: str, quota: str) -> str:
        directory = super().unevicted_tenant(name, quota)
        self.fencefs("quota", self.mountpoint, "--tenant", name, "--evict", "never", quota)
        return directory

    def daemon(self) -> int:
        """Its process id."""
        with open(os.path.join(self.store, "lock"), encoding="utf-8") as lock:
            return int(lock.read())

    def kill_daemon(self) -> None:
        daemon = self.daemon()
        os.kill(daemon, signal.SIGKILL)
        for _ in range(600):
            with open(os.path.join(self.store, "lock"), encoding="utf-8") as lock:
                # Where the kernel cannot hand a mount over, the dead one stays until the new one is ready.
                if lock.read().strip() not in ("", str(daemon)) and self.answers():
                    break
            time.sleep(0.05)
        self.fencefs("status", self.mountpoint)

    def answers(self) -> bool:
        return subprocess.run([self.binary, "status", self.mountpoint], capture_output=True, check=False, timeout=120).returncode == 0
