"""What the kernel reports about other processes."""

import ctypes
import os
import time

LIBC = ctypes.CDLL(None, use_errno=True)


def processor_seconds(pid: int) -> float:
    """Of all its threads, the ended ones too."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the processor time of process {pid}")
    return time.clock_gettime(clock.value)


def proc_file(pid: int, name: str) -> str:
    """Empty once the process or thread has ended."""
    try:
        with open(f"/proc/{pid}/{name}", encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def threads_of(pid: int) -> list[int]:
    return [int(tid) for tid in os.listdir(f"/proc/{pid}/task")]


def event_loop_seconds(pid: int) -> float:
    """The processor time of a daemon's event loops."""
    loops = [tid for tid in threads_of(pid) if proc_file(pid, f"task/{tid}/comm").startswith("fuser-")]
    return sum(int(proc_file(pid, f"task/{tid}/schedstat").split()[0]) for tid in loops) / 1e9


def serving(mountpoint: str) -> int:
    """The process that was started with this mount point as its last argument."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if proc_file(pid, "cmdline").split("\0")[-2:-1] == [mountpoint]:
            return pid
    raise OSError(f"no process serves {mountpoint}")
