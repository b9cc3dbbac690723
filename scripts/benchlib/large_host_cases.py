"""The cases of the part `large-host`. Each prepares one place, and then measures it with any number of threads."""

import glob
import itertools
import math
import os
import statistics
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext

from benchlib.crowds import DIRECT, DIRECTORIES, Client, Tenant, crowd, slowed, take
from benchlib.devices import drop_caches, run
from benchlib.engine_mounts import Place
from benchlib.engines import checkpoint_journal, frozen
from benchlib.gauged_disk import Gauge
from benchlib.slow_disk import LONGEST_START, GaugedDevice

THREADS = (1, 8, 32, 64, 256)
# With this many seconds for a request, two processors can keep the disk's queue full.
LATENCY = 0.2
# A crowd runs for so many latencies before it is measured, and then while it is.
SETTLING = 1.5
WINDOW = 3
SAMPLE_SECONDS = 0.005
LONGEST_GET = 4
LONGEST_PUTS = 10

# A figure, and after it any that the page shows in brackets.
Figures = tuple[float, ...]


def mean_until(is_over: Callable[[], bool], sample: Callable[[], float]) -> float:
    """Weighs each sample by its time, because a busy machine takes fewer of them."""
    samples: list[float] = []
    times = [time.monotonic()]
    while not samples or not is_over():
        samples.append(sample())
        time.sleep(SAMPLE_SECONDS)
        times.append(time.monotonic())
    return statistics.fmean(samples, [end - start for start, end in itertools.pairwise(times)])


class Case(ABC):
    name: str
    unit = "reads in flight"
    threads: tuple[int, ...] = THREADS
    kib = 4
    direct = True
    latency = LATENCY

    def __init__(self, device: GaugedDevice, place: Place, uses_library: bool) -> None:
        self.device = device
        self.place = place
        self.tenant = Tenant(place, "default", self.kib, uses_library)
        self.prepare()
        checkpoint_journal(device.mnt)

    @abstractmethod
    def prepare(self) -> None:
        """Stores the values that all numbers of threads need."""

    def step(self, client: Client) -> None:
        self.tenant.put(client)

    @property
    def gauge(self) -> Gauge:
        return self.device.reads

    def in_flight(self) -> float:
        return self.gauge.waiting

    def running(self, clients: list[Client]) -> AbstractContextManager[None]:
        return crowd(clients, self.step, self.gauge, self.latency)

    def measure(self, threads: int) -> Figures:
        with self.tenant.clients(threads, self.direct) as clients, self.running(clients):
            time.sleep(SETTLING * self.latency)
            return self.watch(threads)

    def watch(self, threads: int) -> Figures:
        end = time.monotonic() + WINDOW * self.latency
        return (mean_until(lambda: time.monotonic() > end, self.in_flight),)

    def forget_blocks(self, cold_directories: frozenset[str] = frozenset()) -> None:
        """Drops the drive's cached metadata, and reads the bitmaps and all other directories again."""
        with frozen(self.device.mnt):
            run("blockdev", "--flushbufs", self.device.loop)
            run("dumpe2fs", self.device.loop, capture_output=True)
        for parent, names, _ in os.walk(self.place.backing):
            # A rename changes the inodes of its directories. They are few, so a busy host keeps their blocks.
            for name in names:
                os.utime(os.path.join(parent, name))
            names[:] = [name for name in names if os.path.join(parent, name) not in cold_directories]

    def forget_inodes(self) -> None:
        checkpoint_journal(self.device.mnt)
        # A FUSE server may hold a file until the first pass has made the kernel forget it.
        for _ in range(2):
            drop_caches(keeps_pages=True)
        self.forget_blocks()


class LargeGets(Case):
    name = "Direct gets of 8 MiB"
    unit = "MiB in flight"
    kib = 8192
    latency = 1.5 * LATENCY

    def prepare(self) -> None:
        self.keys = itertools.cycle(self.tenant.fill(8))

    def step(self, client: Client) -> None:
        client.call("get", list(itertools.islice(self.keys, client.depth)))

    def in_flight(self) -> float:
        return self.gauge.waiting_bytes / (1 << 20)


class BufferedGets(LargeGets):
    """Each thread gets one value, and the disk stays slow to the end, since the kernel's read-ahead depends on that."""

    name = "Buffered gets of 2.5 MiB"
    unit = "MiB in flight (reads for a value)"
    kib = 2560
    direct = False
    latency = LATENCY / 2

    def prepare(self) -> None:
        self.cold = self.tenant.fill(sum(self.threads))

    def get_once(self, client: Client, start: threading.Barrier) -> None:
        start.wait()
        client.call("get", take(self.cold, client.depth))

    def measure(self, threads: int) -> Figures:
        before = self.gauge.total
        with self.tenant.clients(threads, self.direct) as clients, ThreadPoolExecutor(threads) as pool, slowed(self.gauge, self.latency):
            start = threading.Barrier(len(clients), timeout=LONGEST_START)
            gets = [pool.submit(self.get_once, client, start) for client in clients]
            mib = mean_until(lambda: all(get.done() for get in gets), self.in_flight)
        for get in gets:
            get.result()
        return mib, (self.gauge.total - before) / threads


class SmallGets(Case):
    name = "Direct gets of 4 KiB with cold inodes"

    def prepare(self) -> None:
        self.cold = self.tenant.fill(1200)
        self.forget_inodes()

    def step(self, client: Client) -> None:
        client.call("get", take(self.cold, client.depth))


class ColdPuts(Case):
    """The rate tells whether the reads in flight serve the writers, since the daemon also reads in the background."""

    unit = "reads in flight (puts a second)"

    def stored(self) -> int:
        """The daemon counts each value, also while the library's call for many values has not returned."""
        return int(self.place.status()["served"]["puts"]) if self.place.is_fencefs else len(self.tenant.put_keys)

    def watch(self, threads: int) -> Figures:
        """The library stores a call's values in bursts, so the rate is taken over at least one put for each thread."""
        before = self.stored()
        begun = time.monotonic()
        figures = super().watch(threads)
        while self.stored() < before + threads and time.monotonic() < begun + LONGEST_PUTS:
            time.sleep(self.latency / 4)
        return *figures, (self.stored() - before) / (time.monotonic() - begun)


class ColdVictims(ColdPuts):
    name = "Puts with cold victims"
    victims = 2000

    def prepare(self) -> None:
        self.cold = self.tenant.fill(self.victims)
        # A mount's new values are later victims, whose cached pages would keep their inodes in memory. mergerfs needs buffered puts.
        self.direct = self.place.is_fencefs or not self.place.server

    def step(self, client: Client) -> None:
        if not self.place.is_fencefs:
            victim = DIRECT.path(self.tenant.directory, *take(self.cold, 1))
            # The unlink would read the inode under the directory's lock.
            os.stat(victim)
            os.unlink(victim)
        self.tenant.put(client)

    @contextmanager
    def running(self, clients: list[Client]) -> Iterator[None]:
        self.forget_inodes()
        with slowed(self.gauge, self.latency), self.without_room() if self.place.is_fencefs else nullcontext(), super().running(clients):
            yield

    @contextmanager
    def without_room(self) -> Iterator[None]:
        """The disk must be slow already, or the daemon would make room before the writers begin."""
        before = self.place.status()
        used_kib = next(tenant["bytes"] for tenant in before["tenants"] if tenant["name"] == "default") >> 10
        run(self.device.binary, "quota", self.place.mountpoint, "--tenant", "default", f"{used_kib}KiB", stdout=subprocess.DEVNULL)
        yield
        evicted = self.place.status()["evicted_keys"] - before["evicted_keys"]
        if not 0 < evicted < before["keys"]:
            raise OSError(f"{evicted} keys were evicted and {before['keys']} were cold, so this was no measurement of cold victims")


class ColdShards(ColdPuts):
    name = "Puts with cold shards"
    direct = False

    def prepare(self) -> None:
        """Gives the shards their size at 150,000 keys, with long names that are deleted again. ext4 never shrinks a directory."""
        self.tenant.fill(6 * DIRECTORIES if self.place.is_fencefs else DIRECTORIES)
        pattern = "data/t/default/*/*/*/" if self.place.is_fencefs else "default/*/"
        self.shards = frozenset(map(os.path.dirname, glob.glob(os.path.join(glob.escape(self.place.backing), pattern))))
        if len(self.shards) < 0.9 * DIRECTORIES:
            raise OSError(f"{self.place.backing} has only {len(self.shards)} shards")
        filler = os.path.join(self.device.native, "filler")
        open(filler, "wb").close()
        for shard in self.shards:
            links = [f"{shard}/{number:0232}" for number in range(100)]
            for link in links:
                os.link(filler, link)
            for link in links:
                os.unlink(link)

    def measure(self, threads: int) -> Figures:
        self.forget_blocks(self.shards)
        # Every lookup needs the root of a directory's index, so a busy host keeps that block.
        for shard in self.shards:
            os.access(f"{shard}/missing-{threads}", os.F_OK)
        return super().measure(threads)


class SlowWrites(Case):
    name = "Direct puts of 64 KiB"
    unit = "writes in flight"
    kib = 64

    @property
    def gauge(self) -> Gauge:
        return self.device.writes

    def prepare(self) -> None:
        self.tenant.fill(DIRECTORIES)


class Neighbour(Case):
    """Times another tenant's gets beside the crowd of the case that it is mixed with."""

    unit = "seconds"
    threads: tuple[int, ...] = (128,)
    gets = 4
    get_kib: int

    def __init__(self, device: GaugedDevice, place: Place, uses_library: bool) -> None:
        self.neighbour = Tenant(place, "neighbour", self.get_kib, uses_library)
        self.wanted = self.neighbour.fill(self.gets)
        super().__init__(device, place, uses_library)

    def timed_get(self, client: Client) -> float:
        begun = time.monotonic()
        client.call("get", take(self.wanted, 1))
        return time.monotonic() - begun

    def measure(self, threads: int) -> Figures:
        with (self.neighbour.clients(self.gets) as readers, self.tenant.clients(threads, self.direct) as writers,
              ThreadPoolExecutor(self.gets) as pool, self.running(writers)):
            time.sleep(2 * SETTLING * self.latency)
            gets = []
            for reader in readers:
                # The disk answers a crowd in waves, and each get begins at another point of one.
                time.sleep(self.latency * (1 - 1 / self.gets))
                gets.append(pool.submit(self.timed_get, reader))
            unfinished = wait(gets, LONGEST_GET).not_done
        slowest = max(get.result() for get in gets)
        return (math.inf if unfinished else slowest,)


class BesideVictims(Neighbour, ColdVictims):
    name = "A neighbour's slowest cold get of 4 KiB beside evicting writers"
    get_kib = 4
    victims = 4000


class BesideWrites(Neighbour, SlowWrites):
    name = "A neighbour's slowest cold get of 4 MiB beside direct writers"
    get_kib = 4096
    # These writers leave room for the get in the loop device's queue.
    threads = (120,)


CASES: tuple[type[Case], ...] = (LargeGets, BufferedGets, SmallGets, ColdVictims, ColdShards, SlowWrites, BesideVictims, BesideWrites)
