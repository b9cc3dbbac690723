"""The client library's calls on a mount with the shipped options."""

import json
from pathlib import Path

from benchlib.engine_clients import build_library

from .borrower import COUNT, SIZE, USER
from .debian import KEEPS_MISSES
from .guest import Guest, expect
from .programs import EXAMPLE, WRITER

BORROWER = WRITER.with_name("borrower.py")


def files(installed: Path | None) -> dict[Path, Path]:
    """What the guest needs for this check. Builds the package unless a directory with it is given."""
    package = (installed or Path(build_library())) / "fencefs"
    return {BORROWER: Path(__file__).with_name(BORROWER.name), BORROWER.with_name("fencefs"): package}


def run(guest: Guest) -> str:
    """Makes the calls through a bind mount, as in a container, before and after the daemon is killed."""
    guest.run(f"mkdir /mnt/lent /mnt/pod; fencefs mount --supervise /srv/lent /mnt/lent $(sed -n s/^OPTIONS=//p {EXAMPLE})")
    guest.run(f"chown {USER} /mnt/lent/default; mount --bind /mnt/lent/default /mnt/pod")
    status = json.loads(guest.run("cat /mnt/lent/.fencefs/status"))
    expect("the fallback for misses", "miss_invalidation" in status["kernel_lacks"], guest.version == KEEPS_MISSES)
    # Idmapped mounts came with Linux 5.12.
    expect(f"lending ({status['lending_off_reason']})", status["lending"], guest.version != "5.10")
    for before in ("true", "pid=$(cat /srv/lent/lock); kill -KILL $pid; timeout 60 tail -s 0.1 --pid=$pid -f /dev/null"):
        borrowed = int(guest.run(f"{before}; python3 -B {BORROWER} /mnt/pod"))
        expect("the bytes that were borrowed", borrowed, (2 * COUNT + 1) * SIZE if status["lending"] else 0)
    guest.run("fencefs status --check /mnt/lent; umount /mnt/pod; fencefs umount /mnt/lent")
    return "lending is on" if status["lending"] else f"lending is off: {status['lending_off_reason']}"
