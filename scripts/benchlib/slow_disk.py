"""A filesystem on a disk whose reads and syncs take their time, as those of network block storage and of busy SSDs do."""

import os
import subprocess
import sys
import time

from benchlib import gauged_disk
from benchlib.devices import Device, helper, run

READ_US = 1000
SYNC_US = 2000
LONGEST_START = 10
# The kernel's usual read-ahead. That of a loop device depends on the kernel's version.
READ_AHEAD_KIB = 128


class SlowDevice(Device):
    """The image is mounted over by a program that makes whoever reads it wait."""

    read_us = READ_US

    def server(self) -> list[str]:
        return [helper("slow_disk", self.binary), self.image, str(self.read_us), str(SYNC_US)]

    def mount_image(self) -> None:
        command = self.server()
        self.disk = subprocess.Popen(command)
        until = time.monotonic() + LONGEST_START
        while not self.is_slow():
            if self.disk.poll() is not None or time.monotonic() > until:
                raise OSError(f"{command[0]} does not serve {self.image}")
            time.sleep(0.01)
        # Otherwise the loop device would read one block after another, and out of a cache of its own.
        self.loop = run("losetup", "--direct-io=on", "--show", "-f", self.image, capture_output=True).stdout.strip()
        try:
            run("mount", self.loop, self.mnt)
        finally:
            # It goes with its last user.
            run("losetup", "-d", self.loop)

    def is_slow(self) -> bool:
        return os.stat(self.image).st_dev != os.stat(os.path.dirname(self.image)).st_dev

    def stop(self) -> None:
        super().stop()
        if self.is_slow():
            run("umount", "-l", self.image)
            self.disk.wait(LONGEST_START)


class LocalDevice(SlowDevice):
    """Has the latency of a local NVMe drive."""

    read_us = 100


class GaugedDevice(SlowDevice):
    """Has no latency until one is set in its gauge `reads` or `writes`."""

    former_read_ahead = None

    def server(self) -> list[str]:
        return [sys.executable, "-I", gauged_disk.__file__, self.image, f"{self.image}.gauges"]

    def mount_image(self) -> None:
        self.reads, self.writes = gauged_disk.shared_gauges(f"{self.image}.gauges")
        super().mount_image()
        run("mount", "-o", "remount,noatime,inode_readahead_blks=0", self.mnt)
        self.former_read_ahead = run("blockdev", "--getra", self.loop, capture_output=True).stdout.strip()
        run("blockdev", "--setra", str(2 * READ_AHEAD_KIB), self.loop)

    def stop(self) -> None:
        # A loop device keeps the setting for its next user.
        if self.former_read_ahead:
            run("blockdev", "--setra", self.former_read_ahead, self.loop)
        super().stop()
