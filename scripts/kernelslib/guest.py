"""A virtual machine with four NVMe drives, which runs shell scripts that it gets over a serial port."""

import contextlib
import fcntl
import json
import os
import select
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from typing import NamedTuple, TextIO

from . import debian
from .debian import output

DRIVES = 4
DRIVE_BYTES = 1 << 30
# Seconds without a byte from the guest, after which it counts as hung.
SILENCE = 900
# Reads scripts that end in NUL. Answers each with its output, NUL, its exit status and NUL. The first answer says that it is ready.
AGENT = r"""#!/bin/bash
export HOME=/root PATH=/usr/sbin:/usr/bin
# On arm64 the console is a port of another kind.
[ "$HOSTTYPE" = aarch64 ] && port=ttyS0 || port=ttyS1
exec <>/dev/$port >&0
stty raw -echo clocal
printf '\0%s\0' 0
while IFS= read -r -d '' script; do
    bash -euo pipefail -c "$script" </dev/null 2>&1 | cat
    printf '\0%s\0' "${PIPESTATUS[0]}"
done
"""
# Takes the place of systemd, which takes three quarters of a boot.
PLAIN_INIT = """#!/bin/bash
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount --mkdir -t tmpfs shm /dev/shm
ln -s /proc/self/fd /dev/fd
busybox ip link set lo up
modprobe -a fuse loop
mount -t fusectl fusectl /sys/fs/fuse/connections
mount --make-rshared /
ulimit -n 1048576
/usr/local/bin/agent
"""
FILES = {
    "usr/local/bin/agent": AGENT,
    "usr/local/bin/plain-init": PLAIN_INIT,
    "etc/systemd/system/agent.service": "[Service]\nExecStart=/usr/local/bin/agent\n",
    # Longer than the 30 s after which mdadm tries to start an incomplete array.
    "etc/systemd/system.conf.d/devices.conf": "[Manager]\nDefaultDeviceTimeoutSec=35\n",
    # The rest shortens the boot: udev looks only at disks, and systemd takes its catalogs as current.
    "etc/systemd/system/systemd-udev-trigger.service.d/disks.conf": "[Service]\nExecStart=\nExecStart=udevadm trigger -c add -s block\n",
    "etc/.updated": "",
    "var/.updated": "",
}
# Above all norandmaps: QEMU reuses its translation of a program only at the same address.
FASTER = "norandmaps mitigations=off init_on_alloc=0 cryptomgr.notests random.trust_cpu=on"
UNUSED_UNITS = """dev-hugepages.mount dev-mqueue.mount e2scrub_reap.service getty.target modprobe@.service sys-kernel-debug.mount
sys-kernel-tracing.mount systemd-firstboot.service systemd-logind.service systemd-random-seed.service systemd-sysctl.service
systemd-update-utmp-runlevel.service systemd-update-utmp.service systemd-user-sessions.service timers.target
podman.socket podman.service podman-auto-update.service podman-restart.service""".split()


class Board(NamedTuple):
    """What QEMU needs for a guest's architecture."""

    program: str
    options: str
    console: str
    agent_port: str


PC = Board("qemu-system-x86_64", "-cpu Nehalem,+rdrand", "ttyS0", "-serial chardev:agent")
# This processor has pages of 16 KiB. The board has one serial port, so the agent gets a card.
ARM64_BOARD = Board("qemu-system-aarch64", "-machine virt -cpu neoverse-n1", "ttyAMA0", "-device pci-serial,chardev=agent")


class Failure(Exception):
    """A check did not pass."""


def expect(what: str, seen: object, right: object) -> None:
    if seen != right:
        raise Failure(f"{what}: {seen!r}, expected {right!r}")


def nvme(number: int) -> dict[str, str]:
    return {"driver": "nvme", "id": f"drive{number}", "drive": f"disk{number}", "serial": f"drive{number}", "addr": f"{16 + number:x}"}


class Guest:
    """Boots on entry. On exit the machine and its disks are gone, and `console.log` and `scripts.log` remain."""

    def __init__(self, version: str, files: dict[Path, Path], systemd: bool) -> None:
        self.version, self.kernel, self.files, self.systemd = version, debian.kernel(version), files, systemd
        self.directory = debian.HOME / f"{'node' if systemd else 'tests'}-{version}"
        self.disks = self.directory / "disks"
        self.has_modules = version != debian.KEEPS_MISSES
        self.drives = list(range(DRIVES if self.has_modules else 0))
        self.machine = contextlib.ExitStack()

    def __enter__(self) -> "Guest":
        with contextlib.ExitStack() as undo:
            self.disks.mkdir(parents=True, exist_ok=True)
            self.log: TextIO = undo.enter_context(open(self.directory / "scripts.log", "a", buffering=1))
            try:
                fcntl.flock(self.log, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Failure(f"another run is using {self.directory}") from None
            self.log.truncate(0)
            (self.directory / "console.log").write_text("")
            undo.callback(shutil.rmtree, self.disks)
            undo.callback(self.machine.close)
            self.make_disks()
            self.boot()
            self.undo = undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.undo.close()

    def make_disks(self) -> None:
        tree = self.disks / "tree"
        shutil.rmtree(tree, ignore_errors=True)
        output("cp", "-al", debian.root(self.version), tree)
        output("cp", "-al", self.kernel / "modules", tree / "usr/lib")
        for inside, source in self.files.items():
            place = tree / inside.relative_to("/")
            place.parent.mkdir(parents=True, exist_ok=True)
            output("cp", "-RLT", "--remove-destination", source, place)
        for name, text in FILES.items():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            # The tree's files are hard links to the originals.
            (tree / name).unlink(missing_ok=True)
            (tree / name).write_text(text)
            (tree / name).chmod(0o755 if text.startswith("#!") else 0o644)
        for unit in UNUSED_UNITS:
            (tree / "etc/systemd/system" / unit).symlink_to("/dev/null")
        sizes = {"root": 16 << 30} | {f"drive{number}": DRIVE_BYTES for number in range(DRIVES)}
        for name, size in sizes.items():
            with open(self.disks / name, "wb") as disk:
                disk.truncate(size)
        # Linux 5.10 lacks orphan_file, a default of newer e2fsprogs.
        features = ["-O", "^orphan_file", "-b", "4096", "-J", "size=32", "-E", "lazy_itable_init,lazy_journal_init"]
        output("mkfs.ext4", "-q", *features, "-d", tree, self.disks / "root")
        shutil.rmtree(tree)

    def boot(self) -> None:
        """Starts the machine with `self.drives`, and waits until it takes scripts."""
        self.serial, their_serial = socket.socketpair()
        self.monitor, their_monitor = socket.socketpair()
        init = "program=/sbin/init systemd.wants=agent.service" if self.systemd else "program=/usr/local/bin/plain-init"
        board = ARM64_BOARD if self.version == debian.ARM64 else PC
        linux = f"console={board.console} quiet panic=-1 {FASTER} {init} disk=/dev/{'vda' if self.has_modules else 'nvme0n1'}"
        qemu = debian.qemu(self.version) / "usr"
        command: list[str | Path] = [qemu / "bin" / board.program, "-L", qemu / "share/qemu", "-L", qemu / "share/seabios"]
        command += f"-nodefaults -nic none -display none -no-reboot -accel tcg {board.options} -m 1024".split()
        # The guest's clock counts 4 ns an instruction, so load on the host does not make it miss deadlines. With such a clock,
        # Linux hangs when it starts a second processor.
        command += ["-icount", "shift=2", "-smp", "1"]
        command += ["-kernel", self.kernel / "vmlinuz", "-initrd", self.kernel / "initramfs", "-append", linux]
        command += ["-chardev", "file,id=console,path=../console.log,append=on", "-serial", "chardev:console"]
        command += ["-chardev", f"socket,id=agent,fd={their_serial.fileno()}", *board.agent_port.split()]
        command += ["-chardev", f"socket,id=monitor,fd={their_monitor.fileno()}", "-mon", "monitor,mode=control"]
        if self.has_modules:
            command += ["-drive", "file=root,format=raw,if=virtio,cache=unsafe"]
        else:
            command += ["-drive", "file=root,format=raw,if=none,cache=unsafe,id=root", "-device", "nvme,drive=root,serial=root"]
        for number in range(DRIVES):
            command += ["-drive", f"file=drive{number},format=raw,if=none,cache=unsafe,id=disk{number}"]
        for number in self.drives:
            command += ["-device", json.dumps(nvme(number))]
        libraries = [qemu.parent / prefix / "x86_64-linux-gnu" for prefix in ("usr/lib", "lib")]
        environment = os.environ | {"LD_LIBRARY_PATH": ":".join(map(str, libraries)), "QEMU_MODULE_DIR": str(libraries[0] / "qemu")}
        with their_serial, their_monitor:
            passed = [their_serial.fileno(), their_monitor.fileno()]
            self.process = subprocess.Popen(command, cwd=self.disks, env=environment, stdin=subprocess.DEVNULL, pass_fds=passed)
        for step in (self.serial.close, self.monitor.close, self.process.wait, self.process.kill):
            self.machine.callback(step)
        # The monitor's greeting: from now on QEMU handles SIGIO.
        self.monitor.recv(1 << 16)
        self.monitor.sendall(b'{"execute": "qmp_capabilities"}')
        self.answer()

    def reboot(self) -> None:
        self.serial.sendall(b"systemctl poweroff\0")
        while self.receive():
            pass
        self.process.wait()
        self.machine.close()
        self.boot()

    def pull(self, number: int) -> None:
        """Takes a drive out of its slot. The guest's kernel loses it a moment later."""
        self.drives.remove(number)
        self.monitor.sendall(json.dumps({"execute": "device_del", "arguments": {"id": f"drive{number}"}}).encode())

    def insert(self, number: int) -> None:
        """Puts in a drive that was missing at the boot."""
        self.drives.append(number)
        self.monitor.sendall(json.dumps({"execute": "device_add", "arguments": nvme(number)}).encode())

    def receive(self) -> bytes:
        """The guest's next bytes, or none once the machine has stopped."""
        for _ in range(SILENCE):
            if select.select([self.serial], [], [], 1)[0]:
                with contextlib.suppress(ConnectionResetError):
                    return self.serial.recv(1 << 16)
                return b""
            # With -icount, QEMU sometimes leaves an idle guest's clock standing until something wakes its main loop.
            self.process.send_signal(signal.SIGIO)
        self.process.kill()
        raise Failure(f"the guest was silent for {SILENCE} s; see console.log")

    def answer(self) -> tuple[int, str]:
        received = b""
        while received.count(0) < 2:
            if not (part := self.receive()):
                raise Failure("the guest has stopped; see console.log")
            self.log.write(part.decode(errors="replace").replace("\0", "\n"))
            self.log.flush()
            received += part
        text, status, _ = received.split(b"\0", 2)
        return int(status), text.decode(errors="replace").strip()

    def attempt(self, script: str) -> tuple[int, str]:
        """Runs a script with `bash -euo pipefail`. Returns its exit status and its output."""
        self.log.write(f"$ {script}\n")
        with contextlib.suppress(BrokenPipeError):
            self.serial.sendall(script.encode() + b"\0")
        return self.answer()

    def run(self, script: str) -> str:
        """The output of a script that must succeed."""
        status, text = self.attempt(script)
        if status != 0:
            raise Failure(f"`{script}` exited with {status}: {text}")
        return text
