"""The columns of the table: ways to move one request, each through an engine's own factory and calls."""

import hashlib
import json
import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import tiers
from tier_lmcache import leading, wait_for
from tier_vllm import make_offload_key

DEPTH = 32
VLLM_THREADS = {"n_read_threads": DEPTH, "n_write_threads": DEPTH}


@dataclass(frozen=True)
class Sample:
    seconds: float
    cpu_seconds: float


@dataclass(frozen=True)
class Place:
    """Where a row is measured: a plain directory, and a tenant whose store is on the same filesystem."""

    plain: str
    tenant: str
    daemon: int


def cpu_seconds(pid: int) -> float:
    """Of all threads of a process. The clock's number is what clock_getcpuclockid(3) returns."""
    return time.clock_gettime(~pid << 3 | 2)


class Column:
    """A tier with a pool of `count` values. Subclasses return how many values they moved, and copy none."""

    def __init__(self, setup: tiers.Setup, tier: Any, daemon: int | None = None) -> None:
        self.setup, self.tier = setup, tier
        self.processes = [os.getpid()] if daemon is None else [os.getpid(), daemon]
        self.keys = [hashlib.sha256(str(number).encode()).digest() for number in range(setup.slots)]

    def fill(self) -> None:
        """Puts the values, and checks once that they come back."""
        content = os.urandom(self.setup.value_bytes)
        values = [content] * len(self.keys)
        if not self.tier.store(self.keys, values) or self.tier.load_prefix(self.keys[:2]) != values[:2]:
            raise RuntimeError(f"{self.setup.directory} does not keep its values")

    def empty(self) -> None:
        for parent, _, names in os.walk(self.setup.directory):
            for name in names:
                os.unlink(os.path.join(parent, name))

    def measure(self, is_load: bool) -> Sample:
        if not is_load:
            # Engines never put a key twice, and vLLM makes new directories for new keys.
            self.keys = [hashlib.sha256(key).digest() for key in self.keys]
        cpu, start = sum(map(cpu_seconds, self.processes)), time.perf_counter()
        moved = self.load() if is_load else self.put()
        sample = Sample(time.perf_counter() - start, sum(map(cpu_seconds, self.processes)) - cpu)
        if moved != len(self.keys):
            raise RuntimeError(f"{self.setup.directory}: {moved} of {len(self.keys)} values were moved")
        return sample

    def load(self) -> int:
        """Looks the keys up and loads them, as for a new request."""
        raise NotImplementedError

    def put(self) -> int:
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


class Vllm(Column):
    def load(self) -> int:
        names, request = [make_offload_key(key, 0) for key in self.keys], self.tier.begin_request()
        found = self.tier.lookup(names, request)
        moved = self.tier.transfer(self.tier.tier.submit_load, names[:found], request, is_load=True)
        self.tier.tier.on_request_finished(request)
        return int(moved)

    def put(self) -> int:
        names = [make_offload_key(key, 0) for key in self.keys]
        return int(self.tier.transfer(self.tier.tier.submit_store, names, self.tier.begin_request(), is_load=False))

    def close(self) -> None:
        self.tier.tier.shutdown()


class SGLang(Column):
    def load(self) -> int:
        found = self.tier.in_batches(self.tier.lookups, self.tier.exists, self.keys)
        return int(self.tier.in_batches(self.tier.reads, self.tier.get, self.keys[:found]))

    def put(self) -> int:
        return int(self.tier.in_batches(self.tier.writes, self.tier.set, self.keys))

    def close(self) -> None:
        self.tier.backend.close()


class LMCache(Column):
    def load(self) -> int:
        adapter, names = self.tier.adapter, self.tier.names(self.keys)
        lookup = adapter.submit_lookup_and_lock_task(names, {})
        wait_for(adapter.get_lookup_and_lock_event_fd(), lambda: adapter.query_lookup_and_lock_result(lookup))
        task = adapter.submit_load_task(names, self.tier.objects)
        loaded = wait_for(adapter.get_load_event_fd(), lambda: adapter.query_load_result(task))
        adapter.submit_unlock(names)
        return int(leading(loaded, len(names)))

    def put(self) -> int:
        adapter = self.tier.adapter
        task = adapter.submit_store_task(self.tier.names(self.keys), self.tier.objects)
        return len(self.keys) if wait_for(adapter.get_store_event_fd(), adapter.pop_completed_store_tasks)[task].is_successful() else 0

    def close(self) -> None:
        self.tier.adapter.close()


def fio(directory: str, value_bytes: int, count: int) -> Sample:
    """Reads each file below `directory` with one direct request, at the library's depth."""
    # As a mixed job without writes, fio touches its buffers before it starts the clock, as the other columns do.
    command = ["fio", "--name=load", f"--opendir={directory}", "--rw=rw", "--rwmixread=100", "--direct=1", "--ioengine=libaio",
               f"--bs={value_bytes}", f"--iodepth={DEPTH}", "--invalidate=0", "--thread", "--output-format=json"]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    # A note on --opendir precedes the JSON.
    (job,) = json.loads(output[output.index("{") :])["jobs"]
    if job["read"]["io_bytes"] != value_bytes * count:
        raise RuntimeError(f"fio read {job['read']['io_bytes']} bytes of {value_bytes * count}")
    seconds = job["read"]["runtime"] / 1000
    return Sample(seconds, seconds * (job["usr_cpu"] + job["sys_cpu"]) / 100)


def fs_native(setup: tiers.Setup, use_odirect: bool) -> Column:
    return LMCache(setup, tiers.lmcache(setup, type="fs_native", base_path=setup.directory, num_workers=DEPTH, use_odirect=use_odirect))


def library(setup: tiers.Setup, daemon: int | None = None, **options: object) -> Column:
    return Vllm(setup, tiers.vllm(setup, type="FencefsTier", module_path="fencefs.vllm", path=setup.directory, **options), daemon)


# By heading: whether it is on the mount, and how to make it from a setup and the daemon's pid.
COLUMNS: dict[str, tuple[bool, Callable[[tiers.Setup, int], Column]]] = {
    "vLLM `fs`": (False, lambda setup, _: Vllm(setup, tiers.vllm(setup, type="fs", root_dir=setup.directory))),
    "`fs`, 32 threads": (False, lambda setup, _: Vllm(setup, tiers.vllm(setup, type="fs", root_dir=setup.directory, **VLLM_THREADS))),
    "SGLang `fast_file`": (False, lambda setup, _: SGLang(setup, tiers.sglang(setup, "fast_file"))),
    "`fast_file`, 32 readers": (False, lambda setup, _: SGLang(setup, tiers.sglang(setup, "fast_file", read_workers=DEPTH))),
    "LMCache `fs_native`": (False, lambda setup, _: LMCache(setup, tiers.lmcache(setup, type="fs_native", base_path=setup.directory))),
    "`fs_native`, 32 workers": (False, lambda setup, _: fs_native(setup, use_odirect=False)),
    "the same, O_DIRECT": (False, lambda setup, _: fs_native(setup, use_odirect=True)),
    "library, plain": (False, lambda setup, _: library(setup)),
    "library, fencefs": (True, library),
    "the same, `direct=False`": (True, lambda setup, daemon: library(setup, daemon, direct=False)),
}
# Readers do not change a put, and a cold load gains nothing from the page cache.
ONLY_LOADS = {"`fast_file`, 32 readers"}
ONLY_PUTS = {"the same, `direct=False`"}
