"""A filesystem on a disk whose reads and syncs take their time, as those of network block storage and of busy SSDs do."""

import os
import subprocess
import time

from benchlib.devices import Device, helper, run

READ_US = 1000
SYNC_US = 2000
LONGEST_START = 10


class SlowDevice(Device):
    """The image is mounted over by a program that makes whoever reads it wait."""

    read_us = READ_US

    def mount_image(self) -> None:
        program = helper("slow_disk", self.binary)
        self.disk = subprocess.Popen([program, self.image, str(self.read_us), str(SYNC_US)])
        until = time.monotonic() + LONGEST_START
        while not self.is_slow():
            if self.disk.poll() is not None or time.monotonic() > until:
                raise OSError(f"{program} does not serve {self.image}")
            time.sleep(0.01)
        # Otherwise the loop device would read one block after another, and out of a cache of its own.
        loop = run("losetup", "--direct-io=on", "--show", "-f", self.image, capture_output=True).stdout.strip()
        try:
            run("mount", loop, self.mnt)
        finally:
            # It goes with its last user.
            run("losetup", "-d", loop)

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
