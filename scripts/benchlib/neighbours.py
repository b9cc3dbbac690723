"""What one tenant's gets and puts take while another tenant does one heavy thing (the part `neighbours`)."""

import argparse
import mmap
import os
import shutil
import statistics
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import NamedTuple

from benchlib import recipe
from benchlib.clients import seconds_together, together
from benchlib.devices import LONGEST_REMOVAL, Device, Devices, drop_caches, helper, passthrough_of, run
from benchlib.operations import create_one, get_one, put_one
from benchlib.page import about, markdown_table
from benchlib.removal import Beside, rank, remove_all, remove_natively
from benchlib.shapes import SGLANG, VLLM, Backend, aligned, key_name
from benchlib.slow_disk import READ_US, SYNC_US, SlowDevice
from benchlib.trees import fill, tree_name
from benchlib.user import as_root, as_user, give_directory

QUIET_KEYS = 64
QUIET_BYTES = 128 << 10
MIB = 1 << 20
# At --neighbour-scale 1.
SECONDS = 5
COLD_VALUES = 1024
FULL_MIB = 1024
REMOVED = 200_000
RENAMED = 30_000
LISTED = 500_000


class Scene(NamedTuple):
    """Where a load runs: in a tenant of a mount, or in a plain directory."""

    directory: str
    mountpoint: str | None
    # Where the filesystem below both is mounted.
    disk: str
    binary: str
    scale: float

    @property
    def tree(self) -> str:
        return os.path.join(self.directory, "tree")

    def scaled(self, number: int) -> int:
        return max(8, int(number * self.scale))

    def fencefs(self, command: str, *arguments: str) -> None:
        if self.mountpoint:
            run(self.binary, command, self.mountpoint, *arguments, capture_output=True, timeout=LONGEST_REMOVAL)

    def repeat(self, clients: int, operation: Callable[[int, int], object]) -> None:
        """Processes repeat an operation for a fixed time. It gets the client's number and the turn's."""

        def client(number: int, wait: Callable[[], object]) -> None:
            wait()
            until, turn = time.monotonic() + SECONDS * self.scale, 0
            while time.monotonic() < until:
                operation(number, turn)
                turn += 1

        together(clients, client)


# Prepares a load, and returns the work that the quiet tenant is timed beside.
Prepare = Callable[[Scene], Callable[[], object]]


def idle(scene: Scene) -> Callable[[], object]:
    return lambda: time.sleep(SECONDS * scene.scale)


def writers(scene: Scene, clients: int, backend: Backend) -> Callable[[], object]:
    value = aligned(os.urandom(2 * MIB))

    def put(client: int, turn: int) -> None:
        path = backend.path(scene.directory, f"{client:03x}{turn:061x}")
        backend.put(path, value)
        os.unlink(path)

    return lambda: scene.repeat(clients, put)


def hard_quota_writers(scene: Scene) -> Callable[[], object]:
    scene.fencefs("quota", "--tenant", "default", "--evict", "never", "1GiB")
    return writers(scene, 8, SGLANG)


def synced_writers(scene: Scene) -> Callable[[], object]:
    value = os.urandom(QUIET_BYTES)
    return lambda: scene.repeat(8, lambda client, _: put_one(scene.directory, f".{client}", f"k{client}", value, synced=True))


def cool(scene: Scene) -> None:
    run("sync", "-f", scene.disk, timeout=LONGEST_REMOVAL)
    drop_caches()


def read_all(scene: Scene, top: str) -> Callable[[], object]:
    cool(scene)
    buffer = aligned(bytes(MIB))
    return lambda: seconds_together(8, scene.scaled(COLD_VALUES), lambda n: SGLANG.get(os.path.join(top, tree_name(n)), buffer))


def cold_readers(scene: Scene) -> Callable[[], object]:
    fill(scene.tree, scene.scaled(COLD_VALUES), os.urandom(MIB))
    return read_all(scene, scene.tree)


def large_readers(scene: Scene, clients: int) -> Callable[[], object]:
    fill(scene.tree, clients, os.urandom(8 * MIB))
    cool(scene)
    buffer = mmap.mmap(-1, 8 * MIB, mmap.MAP_PRIVATE)
    return lambda: scene.repeat(clients, lambda client, _: VLLM.get(os.path.join(scene.tree, tree_name(client)), buffer))


def prefetch(scene: Scene) -> Callable[[], object]:
    fill(scene.tree, scene.scaled(COLD_VALUES), os.urandom(MIB))
    cool(scene)
    return lambda: scene.fencefs("prefetch")


def huge_put(scene: Scene) -> Callable[[], object]:
    """One value of half the quota displaces small ones."""
    quota_mib = scene.scaled(FULL_MIB)
    scene.fencefs("quota", "--tenant", "default", f"{quota_mib}MiB")
    fill(scene.tree, quota_mib * 16, os.urandom(MIB // 16))
    value = bytes(quota_mib * MIB // 2)
    return lambda: put_one(scene.directory, ".huge", "huge", value)


def removal(scene: Scene) -> Callable[[], object]:
    fill(scene.tree, scene.scaled(REMOVED), b"v")

    def remove() -> object:
        with as_root():
            return remove_all(scene.mountpoint, "default") if scene.mountpoint else remove_natively(scene.tree)

    return remove


def directory_renames(scene: Scene) -> Callable[[], object]:
    fill(scene.tree, scene.scaled(RENAMED), b"v")
    names = (scene.tree, f"{scene.tree}2")

    def rename(_: int, turn: int) -> None:
        os.rename(names[turn % 2], names[1 - turn % 2])
        time.sleep(scene.scale)

    return lambda: scene.repeat(1, rename)


def listings(scene: Scene) -> Callable[[], object]:
    for n in range(scene.scaled(LISTED)):
        os.close(os.open(os.path.join(scene.directory, key_name(str(n))), os.O_CREAT | os.O_WRONLY, 0o644))

    def list_anew(*_: int) -> None:
        # A change makes the kernel drop its cached listing.
        create_one(os.path.join(scene.directory, "passing"))
        os.listdir(scene.directory)

    return lambda: scene.repeat(1, list_anew)


class Load(NamedTuple):
    prepare: Prepare
    has_plain: bool = True
    options: tuple[str, ...] = ()
    attaches: bool = False


DIRECT_READERS = "8 O_DIRECT readers of 8 MiB, no passthrough"
LOADS = {
    "nothing": Load(idle),
    "32 O_DIRECT writers": Load(lambda scene: writers(scene, 32, VLLM)),
    "32 O_DIRECT writers, `--direct-io lenient`": Load(lambda scene: writers(scene, 32, VLLM), options=("--direct-io", "lenient")),
    "8 cold readers": Load(cold_readers),
    "8 cold readers, no passthrough": Load(cold_readers, options=("--passthrough", "off")),
    DIRECT_READERS: Load(lambda scene: large_readers(scene, 8), options=("--passthrough", "off")),
    "8 cold readers of attached values": Load(lambda scene: read_all(scene, scene.directory), has_plain=False, attaches=True),
    "a huge put into a full quota": Load(huge_put),
    "8 writers that never evict": Load(hard_quota_writers),
    "8 writers with fsync": Load(synced_writers),
    "a removal": Load(removal),
    "directory renames": Load(directory_renames),
    "listings": Load(listings),
    "a prefetch": Load(prefetch, has_plain=False),
}


class Latencies(NamedTuple):
    """Of the quiet tenant, in milliseconds."""

    get_median: float
    get_p99: float
    put_p99: float
    longest: float
    calls: int

    @classmethod
    def of(cls, gets: list[float], puts: list[float]) -> "Latencies":
        return cls(1000 * rank(gets, 0.5), 1000 * rank(gets, 0.99), 1000 * rank(puts, 0.99), 1000 * max(gets + puts), len(gets))


def quiet_client(pipe: Connection, directory: str, pace: float) -> None:
    """Gets a warm key and replaces another, at a steady rate, until it is asked for its latencies."""
    value, buffer = os.urandom(QUIET_BYTES), memoryview(bytearray(QUIET_BYTES))
    for n in range(QUIET_KEYS):
        put_one(directory, ".tmp", f"read{n}", value)
        get_one(directory, f"read{n}", buffer)
    gets: list[float] = []
    puts: list[float] = []
    pipe.send(None)
    while not gets or not pipe.poll():
        n, begun = len(gets) % QUIET_KEYS, time.perf_counter()
        get_one(directory, f"read{n}", buffer)
        between = time.perf_counter()
        put_one(directory, ".tmp", f"written{n}", value)
        ended = time.perf_counter()
        gets.append(between - begun)
        puts.append(ended - between)
        time.sleep(max(0, begun + pace - ended))
    pipe.send(Latencies.of(gets, puts))


def beside(load: Load, scene: Scene, pace: float) -> Latencies:
    quiet = os.path.join(os.path.dirname(scene.directory), "quiet")
    give_directory(quiet)
    with as_user():
        work = load.prepare(scene)
        run("sync", "-f", scene.disk, timeout=LONGEST_REMOVAL)
        client = Beside(quiet_client, quiet, pace)
        try:
            work()
        finally:
            latencies: Latencies = client.result()
    return latencies


def on_fencefs(load: Load, device: Device, args: argparse.Namespace) -> Latencies:
    top = os.path.join(device.mnt, "neighbours")
    scene = Scene(os.path.join(device.second, "default"), device.second, device.mnt, args.binary, args.neighbour_scale)
    options = list(load.options)
    os.mkdir(top)
    if load.attaches:
        run(helper("records", args.binary), "--legacy", f"{top}/legacy", str(scene.scaled(COLD_VALUES)), str(MIB))
        options += ["--attach-legacy", f"{top}/legacy"]
    recipe.mount(args.binary, f"{top}/store", device.second, *options)
    latencies = beside(load, scene, args.pace / 1000)
    scene.fencefs("umount")
    shutil.rmtree(top)
    return latencies


def on_plain(load: Load, device: Device, args: argparse.Namespace) -> Latencies:
    top = os.path.join(device.native, "neighbours")
    give_directory(f"{top}/default")
    latencies = beside(load, Scene(f"{top}/default", None, device.mnt, args.binary, args.neighbour_scale), args.pace / 1000)
    shutil.rmtree(top)
    return latencies


def missed_targets(fenced: Latencies, plain: Latencies | None) -> list[str]:
    plain = plain or Latencies(0, 0, 0, 0, 0)
    bounds = {"get_median": 1, "get_p99": max(10, 3 * plain.get_p99), "put_p99": max(10, 3 * plain.put_p99),
              "longest": max(250, plain.longest)}
    return [f"{name} at most {bound:.1f} ms" for name, bound in bounds.items() if getattr(fenced, name) > bound]


def cells(fenced: Latencies, plain: Latencies | None) -> list[str]:
    figures = [f"{fenced[at]:.2f}" + (f" ({plain[at]:.2f})" if plain else "") for at in range(4)]
    return [*figures, f"{fenced.calls:,}"]


def compare_programs(device: Device, args: argparse.Namespace) -> None:
    """Prints the latencies beside direct writers and readers that the daemon serves, of this program and of `--against` in turns."""
    for name, load in ((name, load) for name, load in LOADS.items() if "O_DIRECT" in name or "no passthrough" in name or load.attaches):
        rounds = {binary: list[Latencies]() for binary in (args.binary, args.against)}
        for turn in range(args.rounds):
            for binary in list(rounds)[:: -1 if turn % 2 else 1]:
                rounds[binary].append(on_fencefs(load, device, argparse.Namespace(**vars(args) | {"binary": binary})))
        for binary, measured in rounds.items():
            medians = (f"{field} {statistics.median(getattr(one, field) for one in measured):.2f}" for field in Latencies._fields)
            print(f"neighbours: beside {name}, {binary}: {', '.join(medians)}")


def run_neighbours(args: argparse.Namespace) -> str:
    scene, rows = Scene("", None, "", args.binary, args.neighbour_scale), []
    inodes = scene.scaled(LISTED) + 50_000
    with Devices(["ext4"], args, 6 << 30, ["-N", str(inodes), "-J", "size=256"], SlowDevice) as [device]:
        if args.against:
            compare_programs(device, args)
            return ""
        for name, load in LOADS.items():
            fenced, plain = on_fencefs(load, device, args), on_plain(load, device, args) if load.has_plain else None
            rows.append([name, *cells(fenced, plain)])
            missed = missed_targets(fenced, plain)
            print(f"neighbours: beside {name}: {'NOT MET: ' + '; '.join(missed) if missed else 'met'}", file=sys.stderr)
        machine = about(args, passthrough_of(device))
    head = ["Load of the busy tenant", "get, median", "get, 99th percentile", "put, 99th percentile", "longest call", "gets"]
    return f"""The table shows the latencies of a quiet tenant's gets and puts, in milliseconds, while a busy tenant runs one heavy load.
For the figures in brackets, both tenants do the same work in two directories on plain ext4, without fencefs.

{markdown_table(head, rows)}

{machine}
- method: the filesystem is ext4, on a simulated drive where a read takes {READ_US / 1000:g} ms and a sync takes {SYNC_US / 1000:g} ms.
  Each load runs once, on a new store with the README's options. Both tenants run as an ordinary user.
  - Every {args.pace:g} ms, the quiet tenant gets one value of {QUIET_BYTES >> 10} KiB from the page cache, and overwrites another value.
  - The writers with fsync put values of {QUIET_BYTES >> 10} KiB. All other writers put values of 2 MiB, and delete each one after its put.
  - The writers "that never evict" belong to a tenant whose quota is set with `--evict never`.
  - The load "directory renames" renames a directory of {scene.scaled(RENAMED):,} keys back and forth.
  - The load "listings" repeatedly lists a directory of {scene.scaled(LISTED):,} names.
  - The writers, the O_DIRECT readers, the renames and the listings each run for {SECONDS * scene.scale:g} s.
  - The cold readers and `fencefs prefetch` read {scene.scaled(COLD_VALUES):,} values of 1 MiB from the drive, each value once.
    "Attached values" are files in Mooncake's format, which the mount serves with `--attach-legacy`.
  - The huge put writes one value that is half as large as the busy tenant's quota of {scene.scaled(FULL_MIB):,} MiB.
    That quota is full, so fencefs has to evict small values. On plain ext4, nothing is deleted to make room.
  - The removal clears the busy tenant's {scene.scaled(REMOVED):,} keys with one `remove-all` request.
    On plain ext4, the same files are deleted with `rm -rf`, followed by a sync.
"""
