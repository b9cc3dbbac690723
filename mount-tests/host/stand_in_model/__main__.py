"""stand_in_model PROGRAM DIRECTORY SEED OUTAGE...: draws calls from every row of the stand-in's table, and checks them against a model.

In each outage, every kind of call comes first in one tenant, since a call that waits for the store ends its tenant's part in the outage.
"""

import contextlib
import os
import random
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from node import Node, barrier, run, wait_until
from tenant import Tenant

CALLS = [name.removeprefix("call_") for name in vars(Tenant) if name.startswith("call_")]
FURTHER_CALLS = 5
ENDING_CALLS = ["overwrite", "rename", "put_large", "unlink"]
# A call counts as waiting after the stand-in has answered this many later ones. A wrong count only shortens the outage.
LATER_CALLS = 5
node = Node(sys.argv[1], Path(sys.argv[2]))
seed = int(sys.argv[3])
draw = random.Random(seed)


@contextlib.contextmanager
def scan(_: list[Tenant]) -> Iterator[None]:
    with barrier("start.opened"):
        os.kill(node.daemon(), signal.SIGKILL)
        node.becomes("opening")
        yield


@contextlib.contextmanager
def scan_before_removal(tenants: list[Tenant]) -> Iterator[None]:
    with barrier("removal.drain") as step:
        epoch = node.ask("remove-all scope=global")["generation"]
        held, _ = step.accept()
    with held, scan(tenants):
        for tenant in tenants:
            tenant.note_removal(epoch)
        yield


@contextlib.contextmanager
def without_drive(tenants: list[Tenant], is_blank: bool) -> Iterator[None]:
    for tenant in tenants:
        tenant.note_lost_drive()
    yield
    node.attach(is_blank)
    for tenant in tenants:
        tenant.note_drive(is_blank)


def returning_drive(tenants: list[Tenant]) -> contextlib.AbstractContextManager[None]:
    node.lose_drive()
    return without_drive(tenants, is_blank=False)


def blank_drive(tenants: list[Tenant]) -> contextlib.AbstractContextManager[None]:
    node.lose_drive()
    return without_drive(tenants, is_blank=True)


@contextlib.contextmanager
def swapped_drive(tenants: list[Tenant]) -> Iterator[None]:
    """The calls go to a spare drive, and then the first drive returns."""
    first = node.drives
    node.lose_drive()
    node.attach(is_blank=True)
    node.becomes("ready")
    for tenant in tenants:
        tenant.note_spare_drive()
    yield
    node.lose_drive()
    node.attach_earlier(first)
    # The first drive has values that it must keep, so only a new mount takes it.
    wait_until(lambda: node.status()["stand_in_cause"] == "store")
    for tenant in tenants:
        tenant.leave_directories()
    node.stop()
    node.start()
    for tenant in tenants:
        tenant.note_first_drive()


@contextlib.contextmanager
def forgetful_drive(tenants: list[Tenant]) -> Iterator[None]:
    """The calls go to the store, whose drive then forgets what was not synced."""
    yield
    # A sync in any tenant commits all earlier changes, so each call that ends a value also comes last once.
    for call in ENDING_CALLS:
        for tenant in tenants:
            tenant.make_last_calls("start", "put")
        run("sync", tenants[0].top)
        for tenant in reversed(tenants):
            tenant.make_last_calls(call)
        node.lose_journal()
        node.becomes("ready")
        for tenant in tenants:
            tenant.note_lost_journal()
            tenant.check()


def boot_before_drive(tenants: list[Tenant]) -> contextlib.AbstractContextManager[None]:
    node.stop()
    node.detach()
    declared = "".join(f'[{it.name}]\nmode = "0777"\nquota = "1MiB"\nevict = "never"\n' for it in tenants if it.never_evicts)
    (node.top / "tenants").write_text(declared)
    node.start(f"--tenants={node.top}/tenants")
    node.becomes("disk_failed")
    for tenant in tenants:
        tenant.is_unknown = True
    return without_drive(tenants, is_blank=False)


def is_at_rest(threads: list[int]) -> bool:
    """Whether no thread is woken while the stand-in answers other calls."""

    def switches() -> list[list[str]]:
        return [Path(f"/proc/self/task/{thread}/status").read_text().splitlines()[-2:] for thread in threads]

    before = switches()
    return all(node.state() and switches() == before for _ in range(LATER_CALLS))


def faults_in(outage: str) -> list[str]:
    calls = draw.sample(CALLS, len(CALLS))
    # A tenant that never evicts lets no call through, so a few of them suffice.
    calls += draw.sample(CALLS, len(CALLS) // 4)
    tenants = [Tenant(node, f"{outage}{number}", number >= len(CALLS), seed) for number in range(len(calls))]
    node.ask("remove-all scope=global wait=60s")
    for tenant in tenants:
        tenant.fill()
    threads: list[int] = []
    with ThreadPoolExecutor(len(tenants), initializer=lambda: threads.append(threading.get_native_id())) as pool:
        with globals()[outage](tenants):
            sequences = [["start", first, *draw.choices(CALLS, k=FURTHER_CALLS)] for first in calls]
            runs = [pool.submit(tenant.make_calls, sequence) for tenant, sequence in zip(tenants, sequences, strict=True)]
            # The stand-in must serve some call after the first of each tenant.
            wait_until(lambda: sum(len(tenant.calls) for tenant in tenants) > len(tenants))
            wait_until(lambda: all(call.done() for call in runs) or (outage.startswith("scan") and is_at_rest(threads)))
        for call in runs:
            call.result()
    node.becomes("ready")
    for tenant in tenants:
        tenant.check()
        tenant.require("the epoch falls", node.ask(f"epoch tenant={tenant.name}")["epoch"] == tenant.epoch)
    return [fault for tenant in tenants for fault in tenant.faults] + node.ask("check")["faults"]


os.umask(0)
os.setgroups([])
node.attach(is_blank=True)
node.start()
node.becomes("ready")
faults = [fault for outage in sys.argv[4:] for fault in faults_in(outage)]
node.stop()
one_of_each_kind = {fault.partition(":")[0]: fault for fault in faults}
sys.exit("\n".join([f"seed {seed} has {len(faults)} faults:", *one_of_each_kind.values()]) if faults else 0)
