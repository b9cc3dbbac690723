"""fsx on a mount without passthrough, where the daemon reads and writes the data."""

import argparse
from pathlib import Path

from benchlib.devices import target_directory
from suiteslib import crates
from suiteslib.fsx import ALL

from .guest import Guest
from .programs import EXAMPLE

OPERATIONS = 2000


def files() -> dict[Path, Path]:
    """Shares its fsx with scripts/suites."""
    where = argparse.Namespace(tools=Path(target_directory(), "suites"))
    crates.install(where, "fsx")
    return {Path("/usr/local/bin/fsx"): Path(crates.program(where, "fsx"))}


def run(guest: Guest) -> str:
    weights = " ".join(f"{name}=1" for name in ALL)
    guest.run(f"printf '%s\\n' flen=3145728 '[opsize]' min=1 '[weights]' {weights} > /tmp/fsx.toml")
    guest.run(f"mkdir /mnt/fsx; fencefs mount /srv/fsx /mnt/fsx $(sed -n s/^OPTIONS=//p {EXAMPLE}) --passthrough off")
    guest.run(f"/usr/local/bin/fsx -f /tmp/fsx.toml -N {OPERATIONS} -S 1 -P /tmp /mnt/fsx/default/file")
    guest.run("fencefs umount /mnt/fsx")
    return f"{OPERATIONS} operations"
