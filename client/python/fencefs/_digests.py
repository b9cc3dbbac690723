"""Hashes whole files on several threads, and remembers the digests of large ones for other ranks and later starts.

A digest is remembered by the file's device, inode, size and times, but only if every later write must change those:

- A write through a shared memory map sets the times only if it finds its page clean. So the file is synced before it is read.
- tmpfs never cleans a page, so its files are read every time.
- A write within the same tick of the clock leaves the times as they are. So the last change must be some seconds old.
- A change time in whole seconds may be made up, as in a reproducible image, where other bytes get the same inode and times.
"""

import contextlib
import fcntl
import hashlib
import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fencefs import _native
from fencefs._cache import logger

# A digest depends on this size, but not on the number of threads.
_PIECE_BYTES = 32 << 20
_THREADS = 16
_LEAST_REMEMBERED_BYTES = 1 << 20
_MOST_REMEMBERED_FILES = 4096
_SETTLING_NS = 2 * 10**9


def of_file(path: Path) -> str:
    with path.open("rb", buffering=0) as file:
        descriptor, now = file.fileno(), time.time_ns()
        status = os.fstat(descriptor)
        # This path leads to the open file even if another one takes its name.
        opened = f"/proc/self/fd/{descriptor}"
        if (status.st_size < _LEAST_REMEMBERED_BYTES or status.st_ctime_ns > now - _SETTLING_NS or status.st_ctime_ns % 10**9 == 0
                or _native.is_in_memory(opened)):
            return _hash(opened, status.st_size)
        with _locked_entry(_entry_name(status)) as entry:
            if entry is None:
                return _hash(opened, status.st_size)
            if known := _read_entry(entry):
                return known
            is_synced = _sync(descriptor)
            digest = _hash(opened, status.st_size)
            if is_synced and _entry_name(os.fstat(descriptor)) == _entry_name(status):
                with contextlib.suppress(OSError):
                    os.pwrite(entry, f"{digest}\n".encode(), 0)
            return digest


def _hash(path: str, size: int) -> str:
    def hash_piece(offset: int) -> bytes:
        return _native.hash_range(path, offset, _PIECE_BYTES)

    if size <= _PIECE_BYTES:
        return hashlib.sha256(hash_piece(0)).hexdigest()
    with ThreadPoolExecutor(_THREADS, "fencefs-hash") as threads:
        return hashlib.sha256(b"".join(threads.map(hash_piece, range(0, size, _PIECE_BYTES)))).hexdigest()


def _sync(descriptor: int) -> bool:
    with contextlib.suppress(OSError):
        os.fdatasync(descriptor)
        return True
    return False


def _entry_name(status: os.stat_result) -> str:
    return f"{status.st_dev}-{status.st_ino}-{status.st_size}-{status.st_mtime_ns}-{status.st_ctime_ns}"


def _read_entry(entry: int) -> str | None:
    """None for an entry that is new, or that a crash has cut short."""
    with contextlib.suppress(OSError):
        if found := re.fullmatch(rb"([0-9a-f]{64})\n", os.pread(entry, 65, 0)):
            os.utime(entry)
            return found[1].decode()
    return None


def _directories() -> list[str]:
    """The second is for a container whose user has no home that it may write to."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    paths = (f"{cache}/fencefs/weights", f"{os.environ.get('TMPDIR') or '/tmp'}/fencefs-weights-{os.geteuid()}")
    return [path for path in paths if os.path.isabs(path)]


@contextlib.contextmanager
def _locked_entry(name: str) -> Iterator[int | None]:
    """The file for a digest, or None if there is no place for it. Ranks that start together wait here for the one that reads."""
    failures = []
    for path in _directories():
        with contextlib.ExitStack() as stack:
            try:
                os.makedirs(path, 0o700, exist_ok=True)
                directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                stack.callback(os.close, directory)
                status = os.fstat(directory)
                if status.st_uid != os.geteuid() or status.st_mode & 0o077:
                    raise PermissionError(f"{path} is not private to this user")
                entry = os.open(name, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=directory)
                stack.callback(os.close, entry)
                fcntl.flock(entry, fcntl.LOCK_EX)
                # A close would leave the lock to a child that was forked meanwhile.
                stack.callback(fcntl.flock, entry, fcntl.LOCK_UN)
                if os.fstat(entry).st_size == 0:
                    _forget_least_recently_used(directory)
            except OSError as error:
                failures.append(str(error))
                continue
            yield entry
            return
    logger.warning("the digest of a file of weights cannot be remembered, so each start reads the file again: set XDG_CACHE_HOME to a "
                   "directory of this user (%s)", "; ".join(failures))
    yield None


def _forget_least_recently_used(directory: int) -> None:
    names = os.listdir(directory)
    if len(names) > _MOST_REMEMBERED_FILES:
        # Another process may be deleting the same entries.
        with contextlib.suppress(FileNotFoundError):
            names.sort(key=lambda name: os.lstat(name, dir_fd=directory).st_mtime_ns)
            for name in names[:-_MOST_REMEMBERED_FILES]:
                os.unlink(name, dir_fd=directory)
