"""A store and a mount for one suite, how they are after it, and commands that cannot hang."""

import json
import os
import re
import selectors
import shutil
import signal
import subprocess
import time

from suiteslib.expected import Outcome

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# More than any suite writes, so that nothing is evicted.
QUOTA = "12GiB"
# The suites expect ext4's way of writing, and act as several users.
TENANTS = 'default = { writes = "plain", mode = "0755" }\n'
# What the daemon may keep of memory that it used once.
MEMORY_GROWTH_BYTES = 48 << 20
# It opens some for a moment by itself.
FEW_DESCRIPTORS = 4
# Shards stay open for a second, and the keeper may come a second after that.
SHARDS_CLOSE_SECONDS = 3

# What a busy machine's disk has a mount say, which is right.
SLOW_DISK = "every event loop waits for the disk: one more is started"


def target_directory():
    return os.path.abspath(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")))


def lines(command, silence, **options):
    """The lines of a command as they come. After `silence` seconds without a byte: the line that was begun, TimeoutError, and
    all that it started is killed."""
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                             start_new_session=True, **options)
    rest = b""
    try:
        with selectors.DefaultSelector() as selector:
            selector.register(child.stdout, selectors.EVENT_READ)
            while True:
                if not selector.select(silence):
                    yield rest.decode(errors="replace")
                    raise TimeoutError(f"nothing for {silence} seconds")
                read = os.read(child.stdout.fileno(), 65536)
                if not read:
                    break
                *whole, rest = (rest + read).split(b"\n")
                yield from (line.decode(errors="replace") for line in whole)
        if rest:
            yield rest.decode(errors="replace")
    finally:
        end(child)


def end(child):
    """Kills what is left of a command's session. One that the filesystem does not let go is left to the mount's end."""
    try:
        os.killpg(child.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    try:
        child.wait(timeout=20)
    except subprocess.TimeoutExpired:
        pass


def bounded(command, seconds, **options):
    """Exit code and output of a command; None as the code of one that took too long."""
    said, deadline = [], time.monotonic() + seconds
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                          errors="replace", start_new_session=True, **options) as child:
        try:
            said, _ = child.communicate(timeout=max(1, deadline - time.monotonic()))
            return child.returncode, said
        except subprocess.TimeoutExpired:
            end(child)
            return None, f"not done after {seconds} seconds"


def blocks_below(directory):
    """Files, and bytes that they occupy, as du counts them."""
    files = [os.lstat(os.path.join(at, name)) for at, _, names in os.walk(directory) for name in names]
    return len(files), sum(found.st_blocks * 512 for found in files)


class Mount:
    """A store of its own, mounted while the `with` lasts, and removed after it."""

    def __init__(self, binary, base, passthrough):
        self.binary, self.base, self.passthrough = binary, base, passthrough
        self.store, self.mnt, self.log = (os.path.join(base, name) for name in ("store", "mnt", "log"))
        self.tenants = os.path.join(base, "tenants.toml")
        self.keys = os.path.join(self.mnt, "default")

    def __enter__(self):
        os.makedirs(self.mnt)
        with open(self.tenants, "w", encoding="utf-8") as file:
            file.write(TENANTS)
        self.mount()
        return self

    def __exit__(self, *_):
        if os.path.ismount(self.mnt) or self.daemon():
            self.umount()
        shutil.rmtree(self.base)

    def options(self):
        return ["--no-supervise", "--size", QUOTA, "--passthrough", self.passthrough, "--log-file", self.log, "--tenants", self.tenants]

    def mount(self):
        code, said = bounded([self.binary, "mount", self.store, self.mnt, *self.options()], 60)
        if code != 0:
            raise RuntimeError(f"cannot mount: {said}")

    def daemon(self):
        """The process that has the store open, if it lives and is one of this binary."""
        try:
            with open(os.path.join(self.store, "lock"), encoding="utf-8") as lock:
                pid = int(lock.read())
            with open(f"/proc/{pid}/cmdline", "rb") as line:
                return pid if self.store.encode() in line.read().split(b"\0") else None
        except (OSError, ValueError):
            return None

    def umount(self):
        """Unmounts; whether that went as it should. What does not end by itself is ended."""
        pid = self.daemon()
        code, said = bounded([self.binary, "umount", self.mnt], 60)
        if code == 0:
            return None
        if pid and self.daemon() == pid:
            os.kill(pid, signal.SIGKILL)
        bounded(["umount", "--lazy", self.mnt], 20)
        return said.strip()

    def status(self):
        with open(os.path.join(self.mnt, ".fencefs", "status"), encoding="utf-8") as status:
            return json.load(status)

    def held(self):
        """Memory and descriptors of the daemon, with nothing remembered by the kernel."""
        # What the kernel remembers the daemon must: a remount has it forget.
        subprocess.run(["mount", "-i", "-o", "remount", "--options-mode", "ignore", self.mnt], check=False, capture_output=True, timeout=60)
        time.sleep(1)
        pid = self.daemon()
        if not pid:
            return None
        with open(f"/proc/{pid}/status", encoding="utf-8") as status:
            resident = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmRSS:"))
        return resident, len(os.listdir(f"/proc/{pid}/fd"))

    def warm(self):
        """What the daemon holds once it has served a little of everything."""
        for n in range(500):
            with open(os.path.join(self.keys, f"warm{n}"), "wb") as file:
                file.write(b"x" * 4096)
        self.empty()
        time.sleep(SHARDS_CLOSE_SECONDS)
        return self.held()

    def empty(self):
        for entry in os.scandir(self.keys):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)

    def health(self, suite, before):
        """Whether nothing was lost, leaked or left behind: one outcome a question."""
        for test, question in (("holds", lambda: self.judge_held(before)), ("counts", self.judge_counts),
                               ("unmounts", self.umount), ("log", self.judge_log), ("fsck", lambda: self.judge_store(self.store))):
            try:
                wrong = question()
            except OSError as e:
                wrong = str(e)
            yield Outcome(suite, f"after:{test}", "FAIL" if wrong else "PASS", wrong or "")

    def judge_held(self, before):
        self.empty()
        time.sleep(SHARDS_CLOSE_SECONDS)
        after = self.held()
        if not after:
            return "the daemon is gone"
        if after[1] > before[1] + FEW_DESCRIPTORS:
            return f"{after[1]} descriptors are open, {before[1]} were"
        if after[0] > before[0] + MEMORY_GROWTH_BYTES:
            return f"the daemon holds {after[0] >> 20} MiB, it was {before[0] >> 20}"
        return None

    def judge_counts(self):
        """The store was emptied: what it says it has must be what the disk has."""
        time.sleep(1)
        status = self.status()
        there, occupied = blocks_below(os.path.join(self.store, "data"))
        said = {name: status[name] for name in ("keys", "used_bytes", "staged_bytes", "unlinked_bytes") if status[name]}
        if said or there:
            return f"the store is empty, but says {said or 'so'} and has {there} files of {occupied} bytes"
        return None

    def judge_log(self):
        with open(self.log, encoding="utf-8", errors="replace") as log:
            said = [line.strip() for line in log if line.strip() and SLOW_DISK not in line]
        return f"{len(said)} lines, the first: {re.sub('[|]', '/', said[0])}" if said else None

    def judge_store(self, store):
        code, said = bounded([self.binary, "fsck", store], 300)
        return None if code == 0 else f"exit {code}: {said.strip().splitlines()[:3]}"
