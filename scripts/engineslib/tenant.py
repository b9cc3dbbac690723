"""The tenant that an engine uses, and a drive that can be made to fail."""

import contextlib
import fcntl
import os
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from clientslib.mount import ENGINE_OPTIONS, Mount

from engineslib.process import until

SIZE = "1GiB"
# Smaller files are not values: the engines and the adapters also store descriptions of their layouts.
LEAST_VALUE_BYTES = 16 << 10
QUIET_SECONDS = 0.5
SECTOR_BYTES = 512
EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH = 0x8004587D, 2


class Tenant:
    def __init__(self, mount: Mount, name: str) -> None:
        self.mount, self.name = mount, name
        self.directory = os.path.join(mount.mountpoint, name)
        os.makedirs(self.directory, exist_ok=True)

    def remove_all(self) -> None:
        self.mount.fencefs("remove-all", self.mount.mountpoint, "--tenant", self.name)

    def set_quota(self, size: int | str) -> None:
        self.mount.fencefs("quota", self.mount.mountpoint, "--tenant", self.name, str(size))

    def values(self) -> dict[str, int]:
        """Their sizes, by path."""
        sizes = {}
        for directory, _, names in os.walk(self.directory):
            for path in (os.path.join(directory, name) for name in names):
                with contextlib.suppress(FileNotFoundError):
                    sizes[path] = os.path.getsize(path)
        return {path: size for path, size in sizes.items() if size >= LEAST_VALUE_BYTES}

    def settled_values(self) -> dict[str, int]:
        """The values, once they have not changed for a moment."""
        before = None
        while (now := self.values()) != before:
            before = now
            time.sleep(QUIET_SECONDS)
        return now

    def new_values(self, before: dict[str, int]) -> dict[str, int]:
        """Waits for the values that an engine stores in the background."""
        assert until(lambda: self.values().keys() - before, 30), "the engine stored nothing"
        return {path: size for path, size in self.settled_values().items() if path not in before}


@contextlib.contextmanager
def on_own_drive(binary: str, parent: str, name: str) -> Iterator[Tenant]:
    """A tenant of a new mount, whose store is on an ext4 image."""
    with tempfile.TemporaryDirectory(dir=parent) as base:
        make_disk = "truncate -s 2G image && mkfs.ext4 -q image && mkdir disk && mount -o loop image disk"
        subprocess.run(make_disk, shell=True, check=True, cwd=base)
        mount = Mount(binary, None, SIZE, *ENGINE_OPTIONS)
        mount.store = f"{base}/disk/store"
        try:
            with mount:
                yield Tenant(mount, name)
        finally:
            subprocess.run(["umount", "--lazy", f"{base}/disk"], check=True)


@contextlib.contextmanager
def without_drive(mount: Mount, *more_options: str) -> Iterator[Callable[[], None]]:
    """Makes the mount anew, for a store whose drive is missing. Gives the function that brings the drive."""
    drive, store, options = f"{mount.base}/drive", mount.store, mount.options

    def bring() -> None:
        make = "rm -f image && truncate -s 2G image && mkfs.ext4 -qF image && mount --mkdir -o loop image drive"
        subprocess.run(make, shell=True, check=True, cwd=mount.base)
        assert until(mount.answers, 60), "the mount does not use the drive"

    mount.stop()
    mount.store, mount.options = f"{drive}/store", [*options, "--require-drive", drive, "--serve-without-drive", *more_options]
    try:
        mount.start()
        yield bring
    finally:
        mount.stop()
        subprocess.run(["umount", "--lazy", "--quiet", drive], check=False)
        mount.store, mount.options = store, options
        mount.start()


def bytes_read_cold(tenant: Tenant, load: Callable[[], object]) -> int:
    """What the drive of a tenant from `on_own_drive` delivers during `load`, if the page cache has none of its values."""
    device = os.stat(tenant.mount.store).st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    for path in (path for path in Path(tenant.mount.store).rglob("*") if path.is_file()):
        with path.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = int(counters.read_text().split()[2])
    load()
    return (int(counters.read_text().split()[2]) - before) * SECTOR_BYTES


def fail_drive(tenant: Tenant) -> None:
    """Shuts the filesystem of a tenant from `on_own_drive` down, as the kernel does when it loses the device."""
    descriptor = os.open(tenant.mount.store, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
    finally:
        os.close(descriptor)
