"""The clients of the part `engines`: the load of `fencefs bench` with an engine's calls, and the library."""

import argparse
import functools
import importlib
import os
import random
import shutil
import subprocess
import sys
import time
from collections import deque
from contextlib import ExitStack
from typing import Any, NamedTuple

from benchlib.devices import ROOT, build, run, target_directory
from benchlib.engine_rows import LISTINGS, ON_MISSING_KEYS, Row
from benchlib.shapes import aligned
from benchlib.user import as_root, as_user

# The share of a full cache that its evictor deletes at once, as between fencefs's default watermarks.
EVICTED_PART = 50
# The values of one request.
LIBRARY_JOB = 128
LONGEST_TURN = 120
PAGE_KIB = 4


class Took(NamedTuple):
    seconds: float
    processor_seconds: float


@functools.cache
def compiled(name: str) -> str:
    """A C program of this directory, built below the target directory."""
    program = os.path.join(target_directory(), "bench-programs", name)
    os.makedirs(os.path.dirname(program), exist_ok=True)
    run("cc", "-O2", "-Wall", "-Wextra", "-pthread", "-o", program, os.path.join(os.path.dirname(__file__), f"{name}.c"))
    return program


@functools.cache
def load_program(binary: str) -> str:
    """The fencefs that makes the load for all columns: the measured one, or a release build if that is too old."""
    if subprocess.run([binary, "bench-load", "--help"], capture_output=True, check=False, timeout=60).returncode == 0:
        return binary
    build("--bin", "fencefs")
    return os.path.join(target_directory(), "release", "fencefs")


def build_library() -> str:
    """Installs an optimised build of client/ below the target directory, and says where."""
    installed = os.path.join(target_directory(), "bench-library")
    run(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--upgrade", "--target", installed,
        os.path.join(ROOT, "client"), env=os.environ | {"CARGO_TARGET_DIR": os.path.join(target_directory(), "client")}, timeout=1800)
    return installed


class Engine:
    """Makes a row's calls in one directory."""

    def __init__(self, row: Row, directory: str, rng: random.Random, binary: str) -> None:
        self.row, self.directory, self.rng, self.program = row, directory, rng, load_program(binary)
        # Oldest first.
        self.stored: deque[str] = deque()

    def new_keys(self, count: int) -> list[str]:
        return [self.row.backend.path(self.directory, self.rng.randbytes(32).hex()) for _ in range(count)]

    def load(self, operation: str, paths: list[str], *words: str) -> Took:
        backend = self.row.backend
        flags = {"direct": backend.flags & os.O_DIRECT, "makedirs": backend.makes_directories, "fstat": backend.checks_length,
                 "fsync": self.row.syncs}
        options = [f"--{word}" for word in (*filter(flags.get, flags), *words)]
        command = [self.program, "bench-load", operation, str(self.row.kib // PAGE_KIB), str(self.row.threads), *options]
        # The clients' user may not reach the program's directory.
        with as_root():
            program = open(shutil.which(self.program) or self.program, "rb")
        with program:
            done = subprocess.run(command, executable=f"/proc/self/fd/{program.fileno()}", pass_fds=[program.fileno()],
                                  input="\n".join(paths), stdout=subprocess.PIPE, text=True, check=True, timeout=LONGEST_TURN)
        return Took(*map(float, done.stdout.split()))

    def put(self, count: int) -> Took:
        keys = self.new_keys(count)
        self.stored += keys
        return self.load("put", keys)

    def put_and_evict(self, count: int) -> Took:
        """Deletes as many of the oldest values meanwhile."""
        keys, batch = self.new_keys(count), max(1, len(self.stored) // EVICTED_PART)
        oldest = [self.stored.popleft() for _ in keys]
        self.stored += keys
        return self.load("put", keys + oldest, f"evict={batch}")

    def use_all(self) -> Took:
        """The row's operation on every stored key, or on as many missing ones."""
        if self.row.operation in LISTINGS:
            return self.load("readdir", [self.directory], f"names={len(self.stored)}")
        suffix = ".missing" if self.row.operation in ON_MISSING_KEYS else ""
        return self.load(self.row.operation, [path + suffix for path in self.stored], f"repeat={self.row.repeats}")

    def delete_all(self) -> None:
        self.load("unlink", list(self.stored))
        self.stored.clear()


class Library(Engine):
    """The Python package with `direct=False`, and with as many buffers as the engine has threads."""

    def __init__(self, row: Row, directory: str, rng: random.Random, args: argparse.Namespace, undo: ExitStack) -> None:
        super().__init__(row, directory, rng, args.binary)
        if args.library not in sys.path:
            sys.path.insert(0, args.library)
        library = importlib.import_module("fencefs")
        with as_user():
            self.cache: Any = undo.enter_context(library.Cache(directory, direct=False))
        # Gets share the buffers, so their checksums match only if all values have the same bytes.
        content = rng.randbytes(row.kib << 10)
        self.buffers = [aligned(content) for _ in range(row.threads)]

    def load(self, operation: str, paths: list[str], *words: str) -> Took:
        if operation == "unlink":
            return super().load(operation, paths)
        keys = [os.path.basename(path) for path in paths]
        jobs = [keys[first : first + LIBRARY_JOB] for first in range(0, len(keys), LIBRARY_JOB)]
        buffers = self.buffers * LIBRARY_JOB
        begun, used = time.perf_counter(), time.process_time()
        for job in jobs:
            results = getattr(self.cache, operation)(job, buffers[: len(job)])
            if not all(results):
                raise OSError(f"the library's {operation} failed in {self.directory}: {results.error}")
        return Took(time.perf_counter() - begun, time.process_time() - used)
