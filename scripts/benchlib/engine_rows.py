"""What the part `engines` measures: its rows, the columns of each, and their targets."""

from typing import NamedTuple

from benchlib.shapes import FS_NATIVE, LMCACHE, SGLANG, VLLM, Backend

SIZES_KIB = (128, 2048, 8192)

# Disks.
MEMORY, XFS, SLOW, REAL = "memory", "xfs", "slow", "real"

# The operations of the load that move no value.
LISTINGS = ("readdir", "readdir-again")
ON_MISSING_KEYS = ("lookup-missing", "create-unlink")
ON_NAMES = ("stat", *ON_MISSING_KEYS, *LISTINGS)

# Columns.
PLAIN = "native"
FENCEFS = "fencefs"
COPYING = "without passthrough"
DEFAULTS = "default options"
FLOOR = "bare FUSE"
MERGERFS = "mergerfs"
PASSTHROUGH_HP = "passthrough_hp"
PEERS = (MERGERFS, PASSTHROUGH_HP)
LIBRARY_PLAIN = "library on ext4"
OTHER = "other binary"
OTHER_COPYING = "other binary without passthrough"
COLUMNS = (FENCEFS, COPYING, DEFAULTS, OTHER, FLOOR, *PEERS, LIBRARY_PLAIN)


def size_name(kib: int) -> str:
    return f"{kib >> 10} MiB" if kib >= 1024 else f"{kib} KiB"


class Row(NamedTuple):
    """One kind of work. The rows of `FS_NATIVE` compare the library with that backend's calls on ext4."""

    backend: Backend
    operation: str
    kib: int
    threads: int = 8
    disk: str = MEMORY
    is_full: bool = True
    busy_processes: int = 0
    syncs: bool = False

    def __str__(self) -> str:
        size = "" if self.operation in ON_NAMES else f" {size_name(self.kib)}"
        parts = [
            f"{self.backend.name} {'cold ' if self.disk == SLOW else ''}{self.operation}{size}",
            "fsync" if self.syncs else "",
            f"{self.threads} thread{'s' if self.threads > 1 else ''}",
            "" if self.is_full else "with room",
            {REAL: "real drive", XFS: "XFS"}.get(self.disk, ""),
            f"{self.busy_processes} busy processes" if self.busy_processes else "",
        ]
        return ", ".join(filter(None, parts))

    @property
    def is_counted(self) -> bool:
        """Whether its requests and system calls are counted. Only those of a copy depend on the size."""
        return self.kib == SIZES_KIB[0] and self.disk == MEMORY and not self.busy_processes

    @property
    def repeats(self) -> int:
        """How often a round visits each key. One pass of calls that the kernel's cache answers is too short to time."""
        return 100 if self.operation in ("stat", "lookup-missing") else 1

    @property
    def columns(self) -> list[str]:
        if self.backend == FS_NATIVE:
            return [PLAIN, FENCEFS, LIBRARY_PLAIN]
        if self.is_full:
            return [PLAIN, FENCEFS] if self.disk == REAL else [PLAIN, FENCEFS, COPYING]
        if self.busy_processes:
            return [PLAIN, FENCEFS, FLOOR]
        if self.operation != "put" or self.syncs:
            return [PLAIN, FENCEFS, *PEERS]
        return [PLAIN, FENCEFS, FLOOR, *(PEERS if self.backend == SGLANG else []), *([DEFAULTS] if self.kib < 8192 else [])]


def with_room(backend: Backend, kib: int) -> Row:
    return Row(backend, "put", kib, is_full=False)


# The manual's tables: an operation by each engine, at any size.
HEADLINE = {
    "Get from memory": [Row(VLLM, "get", 0), Row(SGLANG, "get", 0, 1)],
    "Put into memory": [Row(VLLM, "put", 0), Row(SGLANG, "put", 0)],
}
MANUAL = [row._replace(kib=kib) for rows in HEADLINE.values() for row in rows for kib in SIZES_KIB]
# The rows from which docs/dev/speed.md estimates a large node.
ESTIMATED = [Row(VLLM, "get", 128), Row(VLLM, "get", 2048), Row(VLLM, "put", 128), Row(VLLM, "put", 2048), Row(SGLANG, "put", 128),
             with_room(FS_NATIVE, 128)]


class Target(NamedTuple):
    """A figure of one column must be at most `most`: by itself for a count, or else as a multiple of another column's."""

    row: Row
    most: float
    column: str = FENCEFS
    against: str = PLAIN
    figure: str = "time"


COLD_GETS = [Row(backend, "get", 2048, 16, SLOW) for backend in (VLLM, LMCACHE)]
# Values of 128 KiB have no target against ext4, because the blocks of common models take 0.75 MiB or more.
TARGETS = [
    *(Target(with_room(SGLANG, kib), most) for kib, most in zip(SIZES_KIB[1:], (2.0, 1.4), strict=True)),
    *(Target(with_room(SGLANG, kib), 1, against=MERGERFS) for kib in SIZES_KIB),
    Target(with_room(VLLM, 2048), 1.3),
    Target(Row(SGLANG, "put", 2048), 1.9),
    Target(with_room(FS_NATIVE, 2048), 1.5),
    *(Target(Row(backend, "put", 2048, disk=REAL), 1.1) for backend in (SGLANG, VLLM)),
    Target(with_room(SGLANG, 128), 8, figure="requests"),
    Target(with_room(FS_NATIVE, 128), 4.2, figure="requests"),
    Target(Row(FS_NATIVE, "get", 128), 2, figure="requests"),
    *(Target(row, 1.25, COPYING) for row in COLD_GETS),
    *(Target(row, 1.15) for row in (*COLD_GETS, Row(SGLANG, "get", 2048, 1, SLOW))),
    *(Target(Row(VLLM, "get", kib), 1.1) for kib in SIZES_KIB[1:]),
]
# These puts show what the daemon adds to a bare FUSE server's time.
SMALL_PUTS = [with_room(VLLM, 128), with_room(SGLANG, 128)._replace(busy_processes=2)]
# Small values, other calls, more threads and another filesystem, with SGLang's names.
FURTHER = [
    *(Row(SGLANG, operation, 4, 1, is_full=False) for operation in ("put", "get", *ON_NAMES)),
    Row(SGLANG, "get", 4, 8, is_full=False),
    Row(SGLANG, "overwrite", 128, 1, is_full=False),
    *(Row(SGLANG, operation, 2048, 1, is_full=False) for operation in ("mmap", "pread")),
    Row(SGLANG, "get", 128, 32, SLOW, is_full=False),
    Row(SGLANG, "put", 128, 8, SLOW),
    *(Row(SGLANG, "put", 128, threads, SLOW, is_full=False, syncs=True) for threads in (1, 32)),
    Row(SGLANG, "put", 128, 8, XFS),
    Row(SGLANG, "get", 128, 1, XFS),
]
ROWS = list(dict.fromkeys([*(target.row for target in TARGETS), *SMALL_PUTS, *MANUAL, *FURTHER]))
