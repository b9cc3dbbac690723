"""remove-all of an idle tenant beside rm -rf. The keys are written without a mount, which makes many rounds affordable."""

import argparse
import os
import shutil
import statistics
import sys

from benchlib import targets
from benchlib.devices import DISK_JOURNAL_MIB, Devices, helper, passthrough_of, run
from benchlib.figures import record
from benchlib.page import about, markdown_table
from benchlib.removal import in_parallel, make_alike, remove_all, remove_natively
from benchlib.trees import records_below

VALUE_BYTES = 4096


def run_clear(args: argparse.Namespace) -> str:
    seconds: dict[str, list[float]] = {"native": [], "fencefs": []}
    options = ["-N", str(3 * args.keys + 10_000), "-J", f"size={DISK_JOURNAL_MIB}"]
    with Devices(["ext4"], args, (6 << 30) + 3 * args.keys * VALUE_BYTES, options) as [device]:
        stores = {name: os.path.join(device.mnt, f"cleared-{name}") for name in seconds}
        for number in range(args.rounds):
            in_parallel(run, [(helper("records", args.binary), store, str(args.keys), str(VALUE_BYTES)) for store in stores.values()])
            run(args.binary, "mount", stores["fencefs"], device.second)
            for name in sorted(stores, reverse=number % 2 == 1):
                tree = os.path.join(stores[name], "data/t/default")
                make_alike(tree, False)
                if name == "native":
                    seconds[name].append(remove_natively(tree))
                else:
                    _, submitted, acknowledged = remove_all(device.second, "default")
                    seconds[name].append(acknowledged - submitted)
                if records_below(os.path.join(stores[name], "data")):
                    sys.exit(f"bench: records are left in {stores[name]}")
            run(args.binary, "umount", device.second)
            for store in stores.values():
                shutil.rmtree(store)
        machine = about(args, passthrough_of(device))
    figures = {name: [round(statistics.median(of), 3), round(min(of), 3)] for name, of in seconds.items()}
    record(args, "clear", {"rows": {targets.CLEAR: figures}})
    native, fenced = figures["native"][0], figures["fencefs"][0]
    row = [f"{args.keys:,} keys", f"{native:.2f}", f"{fenced:.2f}", f"{fenced / native:.2f}"]
    head = ["seconds", "rm -rf and syncfs", "remove-all, submit to acknowledged", "ratio"]
    return f"""{machine}
- method: two equal stores on one ext4, values of {VALUE_BYTES:,} bytes, synced and warm, one of them just mounted; median of {args.rounds} rounds, in alternating order.

{markdown_table(head, [row])}
"""
