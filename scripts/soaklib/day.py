"""What the operator does during a day, and what befalls the host."""

import contextlib
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

from soaklib import probes, verdict
from soaklib.calls import DIGITS, ENGINES, damage
from soaklib.host import PATIENCE, Host, Stopped, holds, wait_for
from soaklib.load import Load, Pace
from soaklib.verdict import Event, Failures

MIB = 1 << 20
QUOTA = 64 * MIB
# The step down to this quota evicts hundreds of keys.
SMALL_QUOTA = 48 * MIB
# The seconds that a request to the drive takes. With slow reads, one thread deletes ten cold values a second.
LATENCY = 0.001
SLOW_READ = 0.1
# With these reads, a large eviction outlasts the start of a reload.
BUSY_READ = 0.01
# A put that needs eight victims takes about a second. After this time it counts as starved.
STARVED_SECONDS = 10

ALL = max(engine.threads for engine in ENGINES)
FILLING = Pace(threads=4, only_small=True, only_puts=True)
USUAL = Pace(threads=ALL, pause=0.25)
RUSH = Pace(threads=ALL, pause=0.02)
SLOW_WRITERS = Pace(threads=ALL, pause=0.25, open_seconds=1)
# With slow reads, both of these put several times faster than one thread deletes.
SMALL_PUTS = Pace(threads=4, only_small=True)
MIXED_PUTS = Pace(threads=ALL, pause=0.8)

# The names of the events for which the benchmark has targets.
RELOAD = "a reload"
EVICTING_RELOAD = "a reload during a large eviction"
SLOW_WRITERS_RELOAD = "a reload beside slow writers"
OVERLOADED_RELOAD = "a reload under overload"
REMOVAL = "a removal"
CRASH = "a killed daemon"
WITH_STAND_IN = ", with a stand-in"


class Day:
    def __init__(self, host: Host, load: Load) -> None:
        self.host = host
        self.load = load
        self.quota = QUOTA
        self.events = [Event("filling the cache", time.monotonic())]
        self.faults: list[str] = []
        # What the probes have measured, in seconds.
        self.figures: dict[str, float] = {}
        self.has_passthrough = False
        self.is_complete = False

    def run(self, reloads: int) -> None:
        """The overloads come first, while the night's values are cold. `reloads` is the number of each of two common kinds."""
        self.prepare()
        self.put_large_value_beside_small_ones()
        self.overload()
        for _ in range(reloads):
            self.reload_during_eviction()
            with self.event(RELOAD):
                self.host.reload()
        with self.event(SLOW_WRITERS_RELOAD, SLOW_WRITERS):
            self.host.reload()
        self.change_quotas()
        for engine in ENGINES:
            self.clear(engine.tenant)
        with self.event(CRASH, allowed=verdict.DEATH):
            self.host.kill_daemon()
        self.lose_drive()
        self.check_store()
        self.is_complete = True

    def prepare(self) -> None:
        """Fills the cache with small values, and boots the host."""
        self.host.install()
        self.has_passthrough = self.host.status()["passthrough"]
        # The README has declared the first engine's tenant.
        for engine in ENGINES[1:]:
            self.host.declare(engine.tenant)
        self.host.declare(probes.TENANT, probes.RESERVE)
        self.host.reload()
        self.set_quota(QUOTA)
        self.load.set_pace(FILLING)
        self.wait_for_evictions(1)
        self.load.rest()
        self.host.reboot()
        self.set_quota(QUOTA)

    def set_quota(self, size: int) -> None:
        self.host.fencefs("quota", f"{size // MIB}MiB")
        self.quota = size

    def wait_for_evictions(self, count: int) -> None:
        wanted = self.host.status()["evicted_keys"] + count
        wait_for(f"{count} evictions", lambda: self.host.status()["evicted_keys"] >= wanted)

    def wait_for_full_cache(self) -> None:
        """Background eviction keeps a full cache at 95 to 97 % of its quota."""
        wait_for("a full cache", lambda: self.host.status()["used_bytes"] >= 0.94 * self.quota)

    def wait_for_engines(self) -> None:
        since = time.monotonic()
        if not holds(lambda: self.load.has_served_all(since), PATIENCE):
            raise Stopped(f"for {PATIENCE} s, an engine had no hit or {self.load.writers_without_put(since)} writers stored nothing")

    def begin(self, name: str, allowed: Failures = verdict.NONE, tenant: str | None = None) -> Event:
        self.events.append(Event(name, time.monotonic(), allowed, tenant))
        return self.events[-1]

    @contextlib.contextmanager
    def event(self, name: str, pace: Pace = USUAL, read_latency: float = LATENCY, allowed: Failures = verdict.NONE,
              tenant: str | None = None) -> Iterator[None]:
        """The block runs on a full cache. The event lasts until the store has served every writer again."""
        self.begin("between events")
        self.host.set_latency(read_latency, LATENCY)
        self.load.set_pace(pace)
        self.wait_for_full_cache()
        if pace.open_seconds:
            self.wait_for_engines()
        event = self.begin(name, allowed, tenant)
        yield
        self.host.wait_for_store()
        event.settled = time.monotonic()
        if self.load.pace.threads:
            self.wait_for_engines()
        if self.host.has_logged_stand_in(event.began):
            event.allowed |= verdict.STAND_IN
            event.name += WITH_STAND_IN
        print(f"{time.monotonic() - self.events[0].began:5.1f} s  {event.name}", file=sys.stderr)
        if (quota := self.host.status()["quota_bytes"]) != self.quota:
            self.faults.append(f"{name} changed the store's quota from {self.quota} to {quota} bytes")
            self.set_quota(self.quota)

    def wait_for_overload(self) -> None:
        """Waits until puts have to evict for themselves, unless the background eviction proves able to keep up."""
        before = self.host.status()

        def has_begun() -> bool:
            now = self.host.status()
            return bool(now["evictions_inline"] > before["evictions_inline"] + 20 or now["evicted_keys"] > before["evicted_keys"] + 300)

        wait_for("the overload", has_begun)

    def put_large_value_beside_small_ones(self) -> None:
        with self.event("an overload of small puts", SMALL_PUTS, SLOW_READ), ThreadPoolExecutor(1) as pool:
            self.wait_for_overload()
            large_put = pool.submit(probes.time_large_put, self.host)
            is_starved = bool(wait([large_put], STARVED_SECONDS).not_done)
            self.load.rest()
            seconds = large_put.result()
            self.figures["large put beside small ones"] = math.inf if is_starved else seconds
            self.figures["large put alone"] = probes.time_large_put_alone(self.host)
        if is_starved:
            self.faults.append(f"a put within its tenant's reserve waited {STARVED_SECONDS} s, until the smaller puts stopped")

    def overload(self) -> None:
        with self.event("an overload of mixed puts", MIXED_PUTS, SLOW_READ):
            self.wait_for_overload()
            self.time_lateness("under overload")
        with self.event(OVERLOADED_RELOAD, MIXED_PUTS, SLOW_READ):
            self.host.reload()

    def time_lateness(self, when: str) -> None:
        for what, seconds in probes.lateness(self.host)._asdict().items():
            self.figures[f"lateness of {what} {when}"] = seconds
            if math.isinf(seconds):
                self.faults.append(f"{what} was over {probes.MOST_LATENESS} s late {when}")

    def reload_during_eviction(self) -> None:
        with self.event(EVICTING_RELOAD, RUSH, BUSY_READ):
            self.set_quota(SMALL_QUOTA)
            self.host.reload()
            self.set_quota(QUOTA)

    def change_quotas(self) -> None:
        tenant = ENGINES[0].tenant
        with self.event("new quotas"):
            half = self.host.tenant(tenant)["bytes"] // 2
            self.host.fencefs("quota", f"--tenant {tenant} {half >> 10}KiB --yes")
            self.time_lateness("after new quotas")
            wait_for("the tenant to fit its quota", lambda: self.host.tenant(tenant)["bytes"] <= half)
            self.host.fencefs("quota", f"--tenant {tenant} none")

    def clear(self, tenant: str) -> None:
        with self.event(REMOVAL, allowed=verdict.REMOVAL, tenant=tenant):
            asked = time.monotonic()
            self.host.fencefs("remove-all", f"--tenant {tenant}")
            self.load.engines[tenant].cleared.value = asked

    def lose_drive(self) -> None:
        with self.event("a drive that goes and returns", allowed=verdict.LOST_DRIVE):
            self.host.lose_drive()
            # The stand-in stores small values, and serves them.
            self.load.set_pace(Pace(threads=ALL, pause=USUAL.pause, only_small=True))
            self.wait_for_engines()
            self.load.set_pace(USUAL)
            self.host.drive.mount_image()

    def check_store(self) -> None:
        """Every value is whole, the counters equal the disk, and fsck finds nothing."""
        self.load.rest()
        self.host.set_latency(0, 0)
        for engine in ENGINES:
            paths = [path for path in (self.host.root / engine.tenant).rglob("*") if path.is_file() and path.suffix != ".tmp"]
            if not paths:
                self.faults.append(f"{engine.tenant} has no value in the end")
            found: Counter[str | None] = Counter()
            for path in paths:
                # The background eviction may still be at work.
                with contextlib.suppress(FileNotFoundError):
                    found[damage(re.findall(f"[0-9a-f]{{{DIGITS}}}", path.name)[0], path.read_bytes())] += 1
            self.faults += [f"{count} keys of {engine.tenant} have {what} in the end" for what, count in found.items() if what]
        self.host.fencefs("status", "--check")
        self.host.fencefs("umount")
        self.host.shell(f"fencefs fsck {self.host.store}")
