"""Follows docs/getting-started.md on a Debian without fencefs, and puts the node through faults before it uninstalls."""

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

from engineslib import manual

from . import node
from .engines import expect_all
from .guest import Guest, expect
from .node import DRIVE, GUIDE, MOUNT, SETTINGS, UNIT, wait_until
from .programs import NEXT_PACKAGE, PACKAGE, STANDIN

# The page's sections up to the first hit.
SET_UP, HIT = ("Install", "Format the drive", "Mount", "Start vLLM"), "See it hit"
MOST_COMMANDS = 11
# What the page expects of a host. The guest has no network, so its containers share the loopback, and the image borrows /usr.
# needrestart restarts services without asking, as on Ubuntu 24.04.
HOST = f"""
ln -s podman /usr/bin/docker
printf '[containers]\\nnetns = "host"\\nvolumes = ["/usr:/usr:ro"]\\n' >/etc/containers/containers.conf
printf '[storage]\\ndriver = "vfs"\\ngraphroot = "/var/lib/images"\\nrunroot = "/run/images"\\n' >/etc/containers/storage.conf
systemctl unmask podman-restart.service
systemctl start podman-restart.service
echo 'APT::Get::Assume-Yes "true"; Dpkg::Use-Pty "false";' >/etc/apt/apt.conf.d/unattended
echo '$nrconf{{restart}} = "a"; $nrconf{{kernelhints}} = 0; $nrconf{{ucodehints}} = 0;' >/etc/needrestart/conf.d/automatic.conf
tar -C / -cf /run/image.tar lib lib64
podman import -q -c 'WORKDIR {STANDIN.parents[1]}' -c 'ENTRYPOINT ["/usr/bin/python3", "-m", "kernelslib.standin"]' /run/image.tar"""
EARLY_START = "podman-restart.service may start before the mount"
ENGINE = "pgrep --full '^/usr/bin/python3 -m kernelslib.standin'"


def follow(guest: Guest, heading: str, directory: Path = PACKAGE.parent) -> list[str]:
    """Runs a section's commands as they are written. Returns the output of each."""
    return [guest.run(f"cd {directory}; {command}") for command in manual.commands(GUIDE, heading)]


def cached_share(answer: str) -> float:
    expect(f"{answer!r} is a completion", answer.startswith("{"), True)
    usage = json.loads(answer)["usage"]
    return float(usage["prompt_tokens_details"]["cached_tokens"] / usage["prompt_tokens"])


def expect_hit(guest: Guest) -> None:
    share = cached_share(guest.run(manual.commands(GUIDE, HIT)[-1]))
    expect(f"{share:.0%} is nearly all of the prompt", share > 0.9, True)


def first_hit(guest: Guest) -> str:
    (image,) = re.findall(r"vllm/\S+:\S+", manual.command(GUIDE, "docker run"))
    guest.run(f"{HOST} {image}")
    node.wait_for_drives(guest)
    outputs = [text for heading in (*SET_UP, HIT) for text in follow(guest, heading)]
    expect(f"{len(outputs)} commands are at most {MOST_COMMANDS}", len(outputs) <= MOST_COMMANDS, True)
    first, second = cached_share(outputs[-3]), cached_share(outputs[-1])
    expect(f"the first answer ({first:.0%}) is a miss, and the second ({second:.0%}) a hit", first == 0 and second > 0.9, True)
    expect("the store's device", guest.run(f"findmnt -no SOURCE -T {DRIVE}/store")[:9], "/dev/nvme")
    return f"after {len(outputs)} commands, {second:.0%} of the prompt came from the drive"


def check_node(guest: Guest) -> str:
    # The engine's file of settings counts as a put too.
    share = node.status(guest)["served"]["ratio"]
    expect(f"{share:.0%} is about half of the prompts", 0.45 < share <= 0.5, True)
    _, findings, _ = follow(guest, "Check the node")
    expect("doctor warns of the order at boot", EARLY_START in findings, True)
    expect("the tenants afterwards", guest.run(f"ls {MOUNT}").split(), ["default", "vllm"])
    expect_hit(guest)
    return "status, doctor and bench succeed"


@contextlib.contextmanager
def keeping_the_volume(guest: Guest) -> Iterator[str]:
    """The block replaces the daemon, whose process ID it gets. Neither the unit nor the container may restart for that."""
    processes = f"systemctl show -P MainPID {UNIT}; {ENGINE}"
    before, daemon = guest.run(processes), node.daemon(guest)
    yield daemon
    wait_until(guest, f"! test -e /proc/{daemon}")
    expect_hit(guest)
    expect("the supervisor and the engine", guest.run(processes), before)
    # Fails unless the new daemon is the unit's and runs the installed program.
    node.daemon(guest)


def freeze(guest: Guest) -> str:
    with keeping_the_volume(guest) as daemon:
        began = node.uptime(guest)
        guest.run(f"kill -STOP {daemon}")
        expect_hit(guest)
        seconds = node.uptime(guest) - began
    return f"a request to a frozen daemon hit after {seconds:.0f} s"


def out_of_memory(guest: Guest) -> str:
    with keeping_the_volume(guest) as daemon:
        guest.run(f"echo 1000 >/proc/{daemon}/oom_score_adj; echo f >/proc/sysrq-trigger")
        wait_until(guest, f"journalctl -q --unit {UNIT} | grep 'OOM killer'")
    return "the container keeps its volume when the OOM killer takes the daemon"


def upgrade(guest: Guest) -> str:
    volume = f"/proc/{guest.run(ENGINE)}/root/cache"
    with keeping_the_volume(guest), node.writing(guest, f"{volume}/upgrade") as counts:
        installed, _ = follow(guest, "Upgrade", NEXT_PACKAGE.parent)
    expect("needrestart saw the unit's old program", f"{UNIT}.service" in installed, True)
    node.expect_no_failures(counts)
    return f"{sum(counts.values())} puts and gets in the container's volume, none failed"


def reboot(guest: Guest) -> str:
    follow(guest, "Start at boot")
    expect("doctor still warns of the order at boot", EARLY_START in guest.run(f"fencefs doctor {MOUNT}"), False)
    # podman 4.3 would keep restarting the container during the shutdown, for 90 s. The boot starts a stopped one too.
    guest.run("docker stop vllm")
    guest.reboot()
    expect_hit(guest)
    return "the container is back, and hits"


def without_drive(guest: Guest) -> str:
    ask = manual.commands(GUIDE, HIT)[-1]
    guest.run("docker stop vllm")
    drives, guest.drives = guest.drives, []
    guest.reboot()
    wait_until(guest, ENGINE, 300)
    expect("what two equal prompts find", [cached_share(guest.run(ask)) for _ in range(2)], [0, 0])
    node.expect_missing_drive(guest)
    engine = guest.run(ENGINE)
    for number in drives:
        guest.insert(number)
    node.bring_drive_back(guest)
    expect("what a prompt finds that has missed without the drive", cached_share(guest.run(ask)), 0)
    expect_hit(guest)
    other = [cached_share(guest.run(ask.replace("seq -s ' ' 500", "seq -s ' ' 2 500"))) for _ in range(2)]
    expect(f"a new prompt misses and then hits ({other})", other[0] == 0 and other[1] > 0.9, True)
    expect("the engine's process", guest.run(ENGINE), engine)
    return "the container starts and gets misses; with the drive back, it hits and stores without a restart"


def typos(guest: Guest) -> str:
    guest.run(f"docker stop vllm; systemctl stop {UNIT}; cp {SETTINGS} /run/settings")
    mistakes = {"s/--preset/--presett/": "--presett", "s/^DRIVE/export DRIVE/": "export"}
    for edit, word in mistakes.items():
        guest.run(f"sed '{edit}' /run/settings >{SETTINGS}")
        expect(f"a start with {word} fails", guest.attempt(f"systemctl start {UNIT}")[0] != 0, True)
        # Long enough for a unit that restarts to use up its starts.
        guest.run(f"sleep 20; journalctl -q --unit {UNIT} --identifier fencefs | grep -e {word}")
    guest.run(f"cp /run/settings {SETTINGS}; systemctl start {UNIT}; docker start vllm")
    expect_hit(guest)
    return f"the log names {' and '.join(mistakes.values())}, and the mended file starts"


def fstab(guest: Guest) -> str:
    """The line of docs/operators.md in place of the unit."""
    (line,) = re.findall(r"(?m)^/\S+ +\S+ +fuse\.fencefs .*", (manual.ROOT / "docs/operators.md").read_text())
    guest.run(f"docker stop vllm; systemctl stop {UNIT}; chattr -i {MOUNT}; rmdir {MOUNT}; cp /etc/fstab /run/fstab")
    try:
        guest.run(f"echo '{line}' >>/etc/fstab; systemctl daemon-reload; mount -a")
        expect_all(guest, "put", f"{MOUNT}/default")
        # One transaction stops both in order, as a shutdown does. The frozen drive makes the store's close slow, as many keys would.
        guest.run(f"fsfreeze -f {DRIVE}; (sleep 3; fsfreeze -u {DRIVE}) & systemctl stop {MOUNT} {DRIVE}")
        expect("the drive's mounts after a stop", guest.attempt(f"findmnt -n {DRIVE}")[1], "")
        guest.run(f"systemctl start {DRIVE}; test -e {DRIVE}/store/checkpoint; systemctl start {MOUNT}")
        expect_all(guest, "get", f"{MOUNT}/default")
    finally:
        guest.attempt(f"systemctl stop {MOUNT}; cp /run/fstab /etc/fstab; systemctl daemon-reload")
    guest.run(f"systemctl start {UNIT}; docker start vllm")
    expect_hit(guest)
    return "`mount -a` mounts, and a slow stop closes the store and frees the drive"


def uninstall(guest: Guest) -> str:
    follow(guest, "Uninstall")
    traces = "pgrep -l fencefs; grep -e fencefs -e nvme /proc/mounts /etc/fstab; find /mnt /srv -mindepth 1"
    expect("what is left", guest.run(f"set +e; {traces}; find /etc /usr /var -name '*fencefs*'"), "")
    return "no process, mount or file is left"


# In this order: each step starts from the node that the last one left.
STEPS = {
    "hit": first_hit,
    "doctor": check_node,
    "freeze": freeze,
    "oom": out_of_memory,
    "apt": upgrade,
    "reboot": reboot,
    "nodrive": without_drive,
    "typos": typos,
    "fstab": fstab,
    "purge": uninstall,
}
