"""The records behind a mount, in which a test can damage a value as a drive would."""

import errno
import os
from pathlib import Path

from mounts import Mount


def record_of(mount: Mount, key: str) -> Path:
    return Path(mount.store, os.getxattr(mount.tenant / key, "user.fencefs.path").decode())


def stored_checksum(path: Path) -> bytes | None:
    """The checksum of a file on the mount."""
    try:
        return os.getxattr(path, "user.fencefs.checksum")
    except OSError as e:
        if e.errno != errno.ENODATA:
            raise
        return None


def flip_bit(record: Path, bit: int) -> bool:
    """Flips a bit of the record's value, if the record has a checksum. Returns whether it has."""
    with open(record, "r+b", buffering=0) as file:
        # docs/dev/format.md has the flags.
        if not os.getxattr(file.fileno(), "user.fencefs")[1] & 4:
            return False
        [byte] = os.pread(file.fileno(), 1, bit // 8)
        os.pwrite(file.fileno(), bytes([byte ^ 1 << bit % 8]), bit // 8)
        return True
