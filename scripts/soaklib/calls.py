"""The engines' puts and gets, in which every system call is timed and recorded."""

import contextlib
import errno
import mmap
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from benchlib.shapes import SGLANG, VLLM, Backend

KIB = 1 << 10
# A value's size is drawn from these, so most values are small and a few need many victims.
SIZES = tuple(kib * KIB for kib in (16, 16, 16, 16, 32, 32, 64, 256))
DIGITS = 64
SIZE_DIGITS = 8
# UCM opens a block's temporary file once for each layer of the model, and computes the next layer in between.
UCM = Backend("UCM", "{0}", os.O_DIRECT)
LAYERS = 4
LAYER_SECONDS = 0.05


class Engine(NamedTuple):
    tenant: str
    backend: Backend
    threads: int
    writes_layers: bool = False


ENGINES = (Engine("vllm", VLLM, 32), Engine("sglang", SGLANG, 32), Engine("ucm", UCM, 16, writes_layers=True))


class Call(NamedTuple):
    tenant: str
    name: str
    # When the put or get began to which the call belongs.
    operation_began: float
    began: float
    ended: float
    # The errno, or 0. A miss is no error.
    error: int


def new_key(rng: random.Random, size: int) -> str:
    """The key ends with its value's size, so that anybody can check the value."""
    return f"{rng.randbytes((DIGITS - SIZE_DIGITS) // 2).hex()}{size:0{SIZE_DIGITS}x}"


def value_of(key: str) -> bytes:
    """No value has a zero byte."""
    return key.encode() * (int(key[-SIZE_DIGITS:], 16) // DIGITS)


def damage(key: str, found: bytes) -> str | None:
    """Says what is wrong with the bytes that were found under a key."""
    expected = value_of(key)
    if found == expected:
        return None
    return "a value with zeros" if 0 in found else "a value of the wrong length" if len(found) != len(expected) else "wrong bytes"


class Client:
    """One thread of an engine. A put or a get raises the error of its first call that fails."""

    def __init__(self, engine: Engine, root: Path, calls: list[Call]) -> None:
        self.engine = engine
        self.directory = str(root / engine.tenant)
        self.calls = calls
        self.buffer = memoryview(mmap.mmap(-1, max(SIZES) + mmap.PAGESIZE))
        self.operation_began = 0.0

    def call(self, name: str, function: Callable[..., Any], *arguments: object, answer: int = 0) -> Any:
        """Returns None for the errno `answer`, which is an ordinary answer of this call."""
        began = time.monotonic()
        error = 0
        try:
            return function(*arguments)
        except OSError as e:
            if e.errno == answer:
                return None
            error = e.errno or errno.EIO
            raise
        finally:
            self.calls.append(Call(self.engine.tenant, name, self.operation_began, began, time.monotonic(), error))

    def exists(self, path: str) -> bool:
        return self.call("stat", os.stat, path, answer=errno.ENOENT) is not None

    def make_directories(self, path: str) -> None:
        """Makes the calls of `os.makedirs`, which would hide some of their errors."""
        parent = os.path.dirname(path)
        if not self.exists(parent):
            self.make_directories(parent)
        self.call("mkdir", os.mkdir, path, answer=errno.EEXIST)

    def write(self, fd: int, data: bytes, offset: int) -> None:
        self.buffer[: len(data)] = data
        written = 0
        while written < len(data):
            written += self.call("write", os.pwrite, fd, self.buffer[written : len(data)], offset + written)

    def write_in_one_open(self, path: str, value: bytes, open_seconds: float) -> None:
        fd = self.call("create", os.open, path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | self.engine.backend.flags, 0o644)
        try:
            self.write(fd, value, 0)
            time.sleep(open_seconds)
        finally:
            self.call("close", os.close, fd)

    def write_in_layers(self, path: str, value: bytes) -> None:
        """The writer gives up if a layer is not written. It ignores a failed close, at which fencefs itself has dropped the layer."""
        length = len(value) // LAYERS
        for offset in range(0, len(value), length):
            time.sleep(LAYER_SECONDS)
            fd = self.call("create", os.open, path, os.O_CREAT | os.O_WRONLY | self.engine.backend.flags, 0o644)
            try:
                self.write(fd, value[offset : offset + length], offset)
            finally:
                with contextlib.suppress(OSError):
                    self.call("close", os.close, fd)

    def put(self, key: str, open_seconds: float) -> None:
        self.operation_began = time.monotonic()
        path = self.engine.backend.path(self.directory, key)
        temporary = f"{path}.tmp"
        self.exists(path)
        if self.engine.backend.makes_directories:
            self.make_directories(os.path.dirname(path))
        try:
            if self.engine.writes_layers:
                self.write_in_layers(temporary, value_of(key))
            else:
                self.write_in_one_open(temporary, value_of(key), open_seconds)
            self.call("rename", os.rename, temporary, path)
        except OSError:
            with contextlib.suppress(OSError):
                self.call("unlink", os.unlink, temporary, answer=errno.ENOENT)
            raise

    def get(self, key: str) -> bytes | None:
        """Returns None for a miss."""
        self.operation_began = time.monotonic()
        backend = self.engine.backend
        fd = self.call("open", os.open, backend.path(self.directory, key), os.O_RDONLY | backend.flags, answer=errno.ENOENT)
        if fd is None:
            return None
        try:
            if backend.checks_length:
                self.call("fstat", os.fstat, fd)
            return bytes(self.buffer[: self.call("read", os.readv, fd, [self.buffer])])
        finally:
            self.call("close after reading", os.close, fd)
