"""A put, a get and an empty file, for the parts whose clients are in Python."""

import os
import sys

from benchlib.shapes import key_name


def put_one(directory, temporary, key, data, synced=False):
    """A temporary file, write, fsync if asked for, close, rename."""
    path = os.path.join(directory, key_name(temporary))
    fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o640)
    view, at = memoryview(data), 0
    while at < len(data):
        at += os.write(fd, view[at:])
    if synced:
        os.fsync(fd)
    os.close(fd)
    os.rename(path, os.path.join(directory, key_name(key)))


def get_one(directory, key, buffer):
    """Open, read, close."""
    fd = os.open(os.path.join(directory, key_name(key)), os.O_RDONLY)
    at = 0
    while at < len(buffer):
        got = os.readv(fd, [buffer[at:]])
        if got <= 0:
            sys.exit(f"bench: short read of {key} in {directory}")
        at += got
    os.close(fd)


def create_one(path: str) -> None:
    """Create, close, unlink."""
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o640))
    os.unlink(path)
