"""What an operator does and meets on a node: the manual's recipe, reloads, a pulled drive and a boot without it."""

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

from engineslib import manual

from .engines import expect_all, once
from .guest import DRIVE_BYTES, DRIVES, Failure, Guest, expect
from .programs import WRITER

GUIDE = "docs/getting-started.md"
# The names that the recipe uses.
UNIT, SETTINGS, DRIVE, MOUNT = "fencefs@cache", "/etc/fencefs/cache.conf", "/srv/kv", "/mnt/cache"
METRICS = r"exec 3<>/dev/tcp/127.0.0.1/9469; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; grep -e disk_up -e drive_missing <&3"
VALUES = f"{MOUNT}/default/values"
PULLED = 2
# For scripts.log: what the unit and its drive have logged since the last time.
JOURNAL = f"journalctl --unit {UNIT} --unit srv-kv.mount --cursor-file /var/cursor --output short-monotonic --no-hostname"


def wait_until(guest: Guest, condition: str, seconds: int = 60) -> None:
    """Waits for a shell command to succeed, by the guest's clock."""
    if guest.attempt(f"until {condition}; do ((SECONDS < {seconds})); sleep 0.5; done")[0] != 0:
        raise Failure(f"not within {seconds} s: {condition}")


def status(guest: Guest) -> dict[str, Any]:
    return json.loads(guest.run(f"cat {MOUNT}/.fencefs/status"))


@contextlib.contextmanager
def writing(guest: Guest, directory: str) -> Iterator[dict[str, int]]:
    """A writer works in a new directory from before the block until after it. The dictionary then has its counts."""
    counts: dict[str, int] = {}
    guest.run(f"mkdir {directory}; python3 {WRITER} load {directory} >/run/writer 2>&1 & echo $! >/run/writer.pid")
    try:
        writer_advances(guest)
        yield counts
        writer_advances(guest)
    finally:
        guest.attempt("pid=$(</run/writer.pid); kill $pid; timeout 60 tail --pid=$pid -f /dev/null")
    counts |= json.loads(guest.run("tail -1 /run/writer"))


def writer_advances(guest: Guest) -> None:
    wait_until(guest, f"(($(wc -l </run/writer) > {guest.run('wc -l </run/writer')} + 1))")


def expect_no_failures(counts: dict[str, int]) -> None:
    expect("the writer's failures", {name: number for name, number in counts.items() if not name.endswith(" ok")}, {})


def wait_for_drives(guest: Guest) -> None:
    wait_until(guest, f"(($(ls /dev/nvme?n1 | wc -l) == {DRIVES}))")


def follow_recipe(guest: Guest) -> None:
    """Runs the manual's commands as they are written and puts some values, unless an earlier check has."""
    if guest.attempt(f"test -e {SETTINGS}")[0] == 0:
        return
    wait_for_drives(guest)
    # The package makes this directory.
    guest.run("mkdir /etc/fencefs")
    guest.run("\n".join(manual.commands(GUIDE, "Several drives") + manual.commands(GUIDE, "Mount")))
    guest.run(f"mkdir {VALUES}")
    expect_all(guest, "put", VALUES)


def expect_store_on_array(guest: Guest) -> None:
    expect("the store's device", guest.run(f"findmnt -no SOURCE -T {DRIVE}/store")[:7], "/dev/md")


def recipe(guest: Guest) -> str:
    follow_recipe(guest)
    guest.reboot()
    wait_until(guest, f"systemctl is-active -q {UNIT}", 120)
    expect_store_on_array(guest)
    expect_all(guest, "get", VALUES)
    share = status(guest)["quota_bytes"] / (DRIVES * DRIVE_BYTES)
    expect(f"a quota of {share:.0%} is most of the drives", 0.8 < share <= 0.9, True)
    return f"the quota is {share:.0%} of the drives"


def daemon(guest: Guest) -> str:
    """The process ID of the only daemon, which must be the unit's and run the installed program."""
    pid = guest.run("pgrep --full -- '^[^ ]*fencefs .*--handed='")
    guest.run(f"grep -q {UNIT}.service /proc/{pid}/cgroup; test /proc/{pid}/exe -ef /usr/bin/fencefs")
    return pid


def upgrade(guest: Guest) -> str:
    follow_recipe(guest)
    # The writer uses a bind mount, as in a container: it would not get a mount that was replaced.
    guest.run(f"cp {SETTINGS} /run/settings; mkdir /run/volume; mount --bind {MOUNT}/default /run/volume")
    try:
        with writing(guest, "/run/volume/upgrade") as counts:
            reload_three_ways(guest)
    finally:
        guest.attempt(f"cp /run/settings {SETTINGS}; umount -l /run/volume")
    expect_no_failures(counts)
    expect_all(guest, "get", VALUES)
    expect("the unit's restarts", guest.run(f"systemctl show -P NRestarts {UNIT}"), "0")
    return f"{sum(counts.values())} puts and gets, none failed"


def reload_three_ways(guest: Guest) -> None:
    first = daemon(guest)
    # As dpkg installs a new version.
    guest.run(f"cp /usr/bin/fencefs /usr/bin/fencefs.new; mv /usr/bin/fencefs.new /usr/bin/fencefs; systemctl reload {UNIT}")
    expect("a reload starts a new daemon", daemon(guest) != first, True)
    writer_advances(guest)

    guest.run(f"sed -i '/^OPTIONS=/s/$/ --size 2GiB/' {SETTINGS}; systemctl reload {UNIT}")
    expect("the quota after a reload with --size 2GiB", status(guest)["quota_bytes"], 2 << 30)
    writer_advances(guest)

    serving = daemon(guest)
    guest.run(f"sed -i 's/--size 2GiB/--size much/' {SETTINGS}")
    expect("a reload with a wrong option fails", guest.attempt(f"systemctl reload {UNIT}")[0] != 0, True)
    expect("the daemon after that", daemon(guest), serving)
    guest.run(f"systemctl is-active {UNIT}")


def pull(guest: Guest) -> str:
    follow_recipe(guest)
    expect("the state before", status(guest)["state"], "ready")
    expect("fencefs_disk_up before", disk_up(guest), ["1"])
    with writing(guest, f"{MOUNT}/default/pull") as counts:
        guest.pull(PULLED)
        wait_until(guest, f"(($(ls /dev/nvme?n1 | wc -l) < {DRIVES}))")
        began = uptime(guest)
        wait_until(guest, f"grep -q '\"state\": *\"disk_failed\"' {MOUNT}/.fencefs/status", 30)
        seconds = uptime(guest) - began
        expect("the exit status of `fencefs status`", guest.attempt(f"fencefs status {MOUNT}")[0], 4)
        expect("fencefs_disk_up", disk_up(guest), ["0"])
        # Gets fail until the stand-in serves.
        wait_until(guest, f"grep -q '\"missing_drive\": *\"' {MOUNT}/.fencefs/status", 30)
        expect_all(guest, "get", VALUES, "ENOENT")
        # systemd notices that the array's label is gone, and must not take the mount from the engines for that.
        guest.run(f"udevadm settle; sleep 2; systemctl is-active {UNIT}")
    expect("gets with wrong bytes", counts.get("get wrong bytes", 0), 0)
    lines = int(guest.run(f"journalctl -q --unit {UNIT} --since=-{uptime(guest) - began + 2:.0f}s | wc -l"))
    expect(f"{lines} lines in the log tell of it briefly", 0 < lines <= 20, True)
    return f"shown after {seconds:.0f} s, with {lines} lines in the log; the writer had {counts}"


def uptime(guest: Guest) -> float:
    return float(guest.run("cat /proc/uptime").split()[0])


def disk_up(guest: Guest) -> list[str]:
    return re.findall(r"^fencefs_disk_up\S* (\S+)", guest.run(METRICS), re.MULTILINE)


def expect_missing_drive(guest: Guest) -> None:
    """The mount serves without its drive, everything that reports names that drive, and the root disk has got nothing."""
    expect("the missing drive of the status", status(guest)["missing_drive"], DRIVE)
    guest.run(f"journalctl -q --boot --unit {UNIT} | grep 'without its drive.*{DRIVE}'")
    guest.run(f"(fencefs doctor {MOUNT} || true) | grep '^problem.*{DRIVE}'")
    expect("the metric names the drive", f'fencefs_drive_missing{{drive="{DRIVE}"}} 1' in guest.run(METRICS), True)
    expect("the exit status of remove-all", guest.attempt(f"fencefs remove-all {MOUNT} --tenant vllm")[0], 1)
    expect("files on the root disk", guest.run(f"find {DRIVE} -mindepth 1"), "")


def bring_drive_back(guest: Guest) -> None:
    wait_until(guest, "test -e /dev/disk/by-label/kv")
    guest.run("\n".join(manual.commands("docs/troubleshooting.md", "A missing drive")))
    wait_until(guest, f"fencefs status {MOUNT}")


def boot_without_a_drive(guest: Guest) -> str:
    follow_recipe(guest)
    if PULLED in guest.drives:
        guest.drives.remove(PULLED)
    guest.reboot()
    # This waits until systemd gives the array up.
    guest.run(f"systemctl start {UNIT}; mkdir {MOUNT}/vllm/model; echo settings >{MOUNT}/vllm/model/config")
    expect_missing_drive(guest)
    expect_all(guest, "put", f"{MOUNT}/vllm/model", "ENOSPC")
    guest.run(f"systemctl reload {UNIT}; grep settings {MOUNT}/vllm/model/config")

    guest.run(f"systemctl stop {UNIT}; sed -i 's/ --serve-without-drive//' {SETTINGS}")
    expect("starting the unit without the option fails", guest.attempt(f"systemctl start {UNIT}")[0] != 0, True)
    guest.run(f"journalctl -q --unit {UNIT} --lines 20 | grep 'the drive that fstab has for {DRIVE}'")
    nothing_runs_or_is_written(guest)

    # As on a node that was set up before DRIVE existed: only a plain line of fstab tells of the array.
    guest.run(f"sed -i 's/,x-systemd[^ ]*//' /etc/fstab; sed -i /^DRIVE=/d {SETTINGS}; systemctl daemon-reload")
    expect("starting the unit without DRIVE fails", guest.attempt(f"systemctl start {UNIT}")[0] != 0, True)
    nothing_runs_or_is_written(guest)

    guest.run(f"systemctl restart --no-block {UNIT}; sleep 3")
    guest.insert(PULLED)
    wait_until(guest, f"systemctl is-active -q {UNIT}", 120)
    expect_store_on_array(guest)
    # The array may have lost writes with its drive.
    counts = once(guest, "get", VALUES)
    expect("gets that are neither right nor misses", set(counts) - {"get ok", "get ENOENT"}, set())
    return f"with the drive back: {counts}"


def nothing_runs_or_is_written(guest: Guest) -> None:
    expect("processes of fencefs", guest.attempt("pgrep --list-full --exact fencefs")[1], "")
    # Engines create their directories before each put, often as root.
    guest.attempt(f"mkdir -p {VALUES}")
    expect("files on the root disk", guest.run(f"find {DRIVE} {MOUNT} -mindepth 1"), "")


def rebuild(guest: Guest) -> str:
    follow_recipe(guest)
    # Unlike a drive that QEMU has pulled, this one can come back without a reboot.
    guest.run(f"echo 1 >/sys/class/nvme/nvme{PULLED}/device/remove; udevadm settle")
    guest.run("\n".join(manual.commands("docs/troubleshooting.md", "A lost drive")))
    guest.run("wipefs -a /dev/nvme?n1")
    # A new drive is blank, so udev must not find the old array on it.
    guest.run("udevadm control --stop-exec-queue; echo 1 >/sys/bus/pci/rescan")
    wait_for_drives(guest)
    guest.run("wipefs -a /dev/nvme?n1; udevadm control --start-exec-queue; udevadm settle")
    guest.run("\n".join([*manual.commands(GUIDE, "Several drives"), f"systemctl start {UNIT}"]))
    expect_store_on_array(guest)
    expect("the declared tenant", guest.run(f"stat -c '%u:%g %a' {MOUNT}/vllm"), "2000:0 700")
    expect("the keys of the new store", status(guest)["keys"], 0)
    return "the new store has the declared tenant"


CHECKS = {"recipe": recipe, "upgrade": upgrade, "pull": pull, "boot": boot_without_a_drive, "rebuild": rebuild}
