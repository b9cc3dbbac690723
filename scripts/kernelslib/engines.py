"""The engines' system calls on a mount with the shipped options."""

import json

from .guest import Guest, expect
from .programs import EXAMPLE, WRITER
from .writer import KEYS


def once(guest: Guest, mode: str, directory: str) -> dict[str, int]:
    """Puts or gets each of the writer's keys. Returns the counts of outcomes."""
    return json.loads(guest.run(f"python3 {WRITER} {mode} {directory}"))


def expect_all(guest: Guest, mode: str, directory: str, outcome: str = "ok") -> None:
    expect(f"{mode}s in {directory}", once(guest, mode, directory), {f"{mode} {outcome}": len(KEYS)})


def run(guest: Guest) -> str:
    """Puts and gets through a bind mount, as in a container, before and after the daemon is killed."""
    guest.run(f"mkdir /mnt/cache /mnt/volume; fencefs mount --supervise /srv/store /mnt/cache $(sed -n s/^OPTIONS=//p {EXAMPLE})")
    guest.run("mount --bind /mnt/cache/default /mnt/volume")
    expect_all(guest, "put", "/mnt/volume")
    expect_all(guest, "get", "/mnt/volume")
    guest.run("pid=$(pgrep --full -- '^[^ ]*fencefs .*--handed='); kill -KILL $pid; timeout 60 tail -s 0.1 --pid=$pid -f /dev/null")
    expect_all(guest, "get", "/mnt/volume")
    status = json.loads(guest.run("cat /mnt/cache/.fencefs/status"))
    guest.run("fencefs status --check /mnt/cache; umount /mnt/volume; fencefs umount /mnt/cache")
    page_kib = int(guest.run("python3 -c 'import mmap; print(mmap.PAGESIZE)'")) >> 10
    passthrough = "on" if status["passthrough"] else "off"
    return f"pages of {page_kib} KiB; passthrough is {passthrough}; the kernel lacks {', '.join(status['kernel_lacks'])}"
