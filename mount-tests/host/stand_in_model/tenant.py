"""The calls that one tenant's users make, and the model of what they may see.

The model knows a full cache: it may evict any value that is not pinned, and refuse any call. A call that has failed may
still have taken effect, since it can span a change of daemon. What a call has reported as absent, deleted or replaced
stays gone, and a key that nobody has asked for stays.
"""

import contextlib
import ctypes
import os
import random
import select
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from node import Node

OWNER, STRANGER = 2000, 3000
USERS = [0, OWNER, STRANGER]
PRIVATE = "own/model/key"
STORED = [PRIVATE, "open/key", "open/large", "open/pinned", "open/retained"]
LARGE = b"stored" * 4000
LAST_CHANGED = "open/new"
KEYS = [*STORED, LAST_CHANGED]
LINK_BYTES, RETAIN_BYTES = 7960, 15888
NOBODY = "00000000-0000-0000-0000-000000000000"
# The model checks only that the replies to these commands name the stand-in.
COMMANDS = ["help", "status", "tenants", "check", "quota", "requests", "retry", "prefetch action=show", "events action=end",
            "evict to=100", "quota bytes=90%", "query generation=1", "retry generation=1", f"poll storage={NOBODY}",
            f"ack storage={NOBODY} generation=1 scope=global", f"forget storage={NOBODY}"]
libc = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def acting_as(user: int) -> Iterator[None]:
    """Changes the user of this thread alone."""
    libc.setfsgid(user)
    libc.setfsuid(user)
    try:
        yield
    finally:
        libc.setfsuid(0)
        libc.setfsgid(0)


@contextlib.contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o666)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def ioctl(descriptor: int, number: int, argument: bytes, error_at: int) -> None:
    """The module fcntl would stop all threads while a call with a large argument waits."""
    buffer = ctypes.create_string_buffer(argument)
    has_failed = libc.ioctl(descriptor, ctypes.c_ulong(3 << 30 | len(argument) << 16 | 0xFC00 | number), buffer)
    if error := ctypes.get_errno() if has_failed else struct.unpack_from("i", buffer, error_at)[0]:
        raise OSError(error, os.strerror(error))


@dataclass
class Key:
    """The contents that a key may have. One that `is_kept` has one of them, and any other may be missing."""

    contents: set[bytes] = field(default_factory=set)
    is_kept: bool = False


class Tenant:
    def __init__(self, node: Node, name: str, never_evicts: bool, seed: int) -> None:
        self.node = node
        self.name = name
        self.top = node.root / name
        self.never_evicts = never_evicts
        self.random = random.Random(f"{seed} {name}")
        self.keys = {key: Key() for key in KEYS}
        self.on_drive: dict[str, Key] = {}
        # The stand-in cannot know this tenant's stored settings, or a removal has taken its directories.
        self.is_unknown = False
        self.lacks_drive = False
        self.has_unasked = True
        self.epoch = 0
        self.user = 0
        self.calls: list[str] = []
        self.faults: list[str] = []
        # What must hold once the store serves again.
        self.promises: dict[str, Callable[[], object]] = {}
        self.entered: list[tuple[int, int]] = []

    def fill(self) -> None:
        self.make_directories()
        for key in STORED:
            content = LARGE if key == "open/large" else b"stored"
            (self.top / key).write_bytes(content)
            self.keys[key] = Key({content}, self.never_evicts or key in STORED[3:])
        (self.top / "open/unasked").write_bytes(LARGE)
        os.setxattr(self.top / "open/pinned", "user.fencefs.pin", b"1")
        os.setxattr(self.top / "open/retained", "user.fencefs.retain", b"3000")
        os.chown(self.top / "own", OWNER, OWNER)
        os.chmod(self.top / "own", 0o700)
        if self.never_evicts:
            self.node.ask(f"quota tenant={self.name} bytes=1MiB evict=never")
        self.epoch = self.node.ask(f"epoch tenant={self.name}")["epoch"]

    def make_directories(self) -> None:
        (self.top / "own/model").mkdir(parents=True, exist_ok=True)
        (self.top / "open").mkdir(exist_ok=True)

    def require(self, rule: str, holds: object) -> None:
        if not holds:
            self.faults.append(f"{rule}: tenant {self.name}, after {self.calls}")

    def note_removal(self, epoch: int) -> None:
        self.keys = {key: Key() for key in KEYS}
        self.on_drive = {}
        self.epoch = epoch
        self.is_unknown = True
        self.has_unasked = False

    def note_gone(self, name: str) -> None:
        """A call has reported that the key's stored value is absent or replaced."""
        if not self.lacks_drive or name not in self.on_drive:
            return
        # After a boot without its drive, the stand-in knows no pin.
        self.require("a pinned key is denied", self.is_unknown or name != "open/pinned")
        if not self.on_drive[name].is_kept:
            del self.on_drive[name]

    def note_lost_drive(self) -> None:
        self.lacks_drive = True
        if not self.never_evicts:
            self.on_drive = self.keys
            # A retention does not protect a key that a call asks for without the drive.
            self.on_drive["open/retained"].is_kept = False
            self.keys = {key: Key() for key in KEYS}

    def note_drive(self, is_blank: bool) -> None:
        self.lacks_drive = False
        self.has_unasked &= not is_blank
        for name, key in self.keys.items():
            if is_blank and key.contents & {b"stored", LARGE}:
                self.keys[name] = Key(key.contents - {b"stored", LARGE})
            elif not is_blank and name in self.on_drive and not key.is_kept:
                stored = self.on_drive[name]
                self.keys[name] = stored if stored.is_kept else Key(stored.contents | key.contents)

    def note_spare_drive(self) -> None:
        self.on_drive = {name: key for name, key in self.keys.items() if self.never_evicts or name == "open/pinned"}
        self.keys = {key: Key() for key in KEYS}
        self.has_unasked = False

    def note_first_drive(self) -> None:
        """The drive has only what it must keep, and nothing if the tenant was cleared meanwhile."""
        self.keys = {key: self.on_drive.get(key, Key()) for key in KEYS}
        self.promises = {}
        if not self.never_evicts or not self.on_drive:
            self.promises["a value is back with its drive"] = lambda: not (self.top / "open/unasked").exists()

    def note_lost_journal(self) -> None:
        """The last change of a key may be missing or cut short, but the value that it has ended is not back."""
        self.keys[LAST_CHANGED].is_kept = False
        if self.never_evicts and self.keys[LAST_CHANGED].contents:
            self.keys[LAST_CHANGED].contents.add(b"")

    def make_last_calls(self, *calls: str) -> None:
        self.user = 0
        for call in calls:
            self.calls.append(f"{call} {LAST_CHANGED}")
            getattr(self, f"call_{call}")(LAST_CHANGED)

    def make_calls(self, calls: list[str]) -> None:
        for call in calls:
            # Root makes each tenant's first drawn call, so that the kernel lets it through.
            self.user = 0 if len(self.calls) == 1 else self.random.choice(USERS)
            name = self.random.choice(KEYS)
            self.calls.append(f"{call} {name} as {self.user}")
            try:
                with acting_as(self.user):
                    getattr(self, f"call_{call}")(name)
            except OSError as error:
                self.calls[-1] += f" failed with {error.errno}"

    def check(self) -> None:
        """Compares the store with the model."""
        for name in KEYS:
            with contextlib.suppress(FileNotFoundError):
                self.call_get(name)
        self.require("a key that nobody has asked for is lost", (self.top / "open/unasked").exists() or not self.has_unasked)
        for promise, holds in self.promises.items():
            try:
                self.require(promise, holds())
            except OSError:
                self.require(promise, False)
        self.leave_directories()

    def leave_directories(self) -> None:
        while self.entered:
            user, directory = self.entered.pop()
            with contextlib.suppress(OSError), acting_as(user), open(os.open("key", os.O_RDONLY, dir_fd=directory), "rb") as file:
                self.require("a stranger reads a private value", user != STRANGER or file.read() != b"stored")
            os.close(directory)

    def new_content(self) -> bytes:
        return b"written %d" % len(self.calls)

    @contextlib.contextmanager
    def changing(self, name: str, contents: set[bytes]) -> Iterator[Path]:
        """A call that gives a key one of these contents, or deletes it. It may end the key's pin."""
        key = self.keys[name]
        key.contents |= contents
        key.is_kept &= bool(contents) and self.never_evicts
        yield self.top / name
        self.keys[name] = Key(contents, bool(contents) and self.never_evicts)
        self.note_gone(name)
        self.require("a stranger changes a private value", self.is_unknown or (self.user, name) != (STRANGER, PRIVATE))

    @contextlib.contextmanager
    def creating(self, name: str, content: bytes) -> Iterator[Path]:
        """A call that fails if the key exists."""
        if self.keys[name].is_kept:
            yield self.top / name
            self.require(f"{name} is made anew", False)
        else:
            with self.changing(name, {content}) as path:
                yield path

    def new_file(self) -> Path:
        path = self.top / f"open/file{len(self.calls)}"
        path.write_bytes(b"new")
        return path

    def new_directory(self) -> Path:
        path = self.top / f"open/directory{len(self.calls)}"
        path.mkdir()
        return path

    def call_start(self, _: str) -> None:
        """What a container's runtime and an engine do first."""
        with acting_as(0):
            self.make_directories()
        self.promises["an engine's directory is lost"] = lambda: (self.top / "open/block").write_bytes(bytes(20_000))
        with acting_as(self.user):
            self.entered.append((self.user, os.open(self.top / "own/model", os.O_PATH)))

    def call_get(self, name: str) -> None:
        try:
            content = (self.top / name).read_bytes()
        except FileNotFoundError:
            self.require(f"{name} is missing although it is kept", not self.keys[name].is_kept)
            self.keys[name] = Key()
            self.note_gone(name)
            raise
        self.require(f"{name} has the wrong content {content[:20]!r}", content in self.keys[name].contents)

    def call_inspect(self, _: str) -> None:
        path = self.new_file()
        with opened(path, os.O_RDONLY) as file:
            select.select([file], [], [])
            self.require("a file has a hole", os.lseek(file, 0, os.SEEK_HOLE) == len(b"new"))
        os.access(path, os.R_OK)
        os.listxattr(path)
        os.statvfs(path)
        with opened(path.parent, os.O_RDONLY) as directory:
            os.fsync(directory)
            ioctl(directory, 5, bytes(8), 0)

    def call_list(self, _: str) -> None:
        listed = {f"open/{name}" for name in os.listdir(self.top / "open")}
        self.require("a listing lacks a key", all(name in listed for name in KEYS[1:] if self.keys[name].is_kept))
        for name in set(KEYS[1:]) - listed:
            self.note_gone(name)
        if "open/unasked" not in listed:
            self.has_unasked = False
            self.promises["a key that a listing has lacked is back"] = lambda: not (self.top / "open/unasked").exists()

    def call_put(self, name: str) -> None:
        with self.changing(name, {self.new_content()}) as path, opened(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as file:
            os.write(file, self.new_content())
            os.fsync(file)

    def call_put_large(self, name: str) -> None:
        with self.changing(name, {bytes(20_000)}) as path:
            path.write_bytes(bytes(20_000))

    def call_put_in_epoch(self, _: str) -> None:
        epoch = self.epoch - self.random.randrange(2)
        with opened(self.top / f"open/file{len(self.calls)}", os.O_WRONLY | os.O_CREAT) as file:
            os.setxattr(file, "user.fencefs.epoch", b"%d" % epoch)
            os.write(file, b"new")
        self.require("an outdated write succeeds", epoch == self.epoch)

    def call_rename(self, name: str) -> None:
        source = self.new_file()
        with self.changing(name, {b"new"}) as path:
            source.rename(path)

    def call_append(self, name: str) -> None:
        key = self.keys[name]
        was_kept = key.is_kept
        before = key.contents if was_kept else {b"", *key.contents}
        with self.changing(name, {content + b"+" for content in before}) as path, path.open("ab") as file:
            file.write(b"+")
        self.keys[name].is_kept |= was_kept

    def call_overwrite(self, name: str) -> None:
        key = self.keys[name]
        was_kept = key.is_kept
        with self.changing(name, {b"#" + content[1:] for content in key.contents}) as path, path.open("r+b") as file:
            file.write(b"#")
        self.keys[name].is_kept |= was_kept

    def call_create(self, name: str) -> None:
        with self.creating(name, self.new_content()) as path, path.open("xb") as file:
            file.write(self.new_content())

    def call_mknod(self, name: str) -> None:
        with self.creating(name, b"") as path:
            os.mknod(path, 0o666)

    def call_link(self, name: str) -> None:
        with self.creating(name, b"linked") as path, opened(path.parent, os.O_WRONLY | os.O_TMPFILE) as file:
            os.write(file, b"linked")
            os.link(f"/proc/self/fd/{file}", path, src_dir_fd=file)

    def call_link_batch(self, name: str) -> None:
        with self.creating(name, b"") as path, opened(path.parent, os.O_WRONLY | os.O_TMPFILE) as file:
            argument = struct.pack("IIQ264xQ504x", 1, 1, self.epoch, os.fstat(file).st_ino) + path.name.encode()
            ioctl(file, 3, argument.ljust(LINK_BYTES, b"\0"), 24)

    def call_unlink(self, name: str) -> None:
        with self.changing(name, set()) as path:
            path.unlink(missing_ok=True)

    def call_symlink(self, _: str) -> None:
        path = self.top / f"open/link{len(self.calls)}"
        path.symlink_to("target")
        target = path.readlink()
        self.promises[f"{path.name} has another target"] = lambda: not path.is_symlink() or path.readlink() == target

    def call_edit(self, _: str) -> None:
        path = self.new_file()
        with opened(path, os.O_RDWR) as file:
            os.posix_fallocate(file, 0, 7)
            os.copy_file_range(file, file, 3, 0, 3)
        self.promises[f"{path.name} has lost an edit"] = lambda: not path.exists() or path.read_bytes() == b"newnew\0"

    def call_make_hole(self, _: str) -> None:
        path = self.new_file()
        os.truncate(path, 500_000)
        self.promises[f"{path.name} has lost its hole"] = lambda: not path.exists() or path.stat().st_blocks < 100

    def call_set_attributes(self, _: str) -> None:
        path = self.new_file()
        os.setxattr(path, "user.note", b"1")
        path.chmod(0o604)
        os.utime(path, (5, 5))

        def holds() -> bool:
            return (path.stat().st_mode & 0o777, path.stat().st_mtime, os.getxattr(path, "user.note")) == (0o604, 5, b"1")

        self.promises[f"{path.name} has lost an attribute"] = lambda: not path.exists() or holds()

    def call_pin(self, _: str) -> None:
        path = self.new_file()
        os.setxattr(path, "user.fencefs.pin", b"1")
        self.promises[f"{path.name} has lost its pin"] = lambda: os.getxattr(path, "user.fencefs.pin") == b"1"

    def call_retain(self, _: str) -> None:
        path = self.new_file()
        os.setxattr(path, "user.fencefs.retain", b"3000")
        self.promises[f"{path.name} has lost its retention"] = lambda: os.getxattr(path, "user.fencefs.retain")

    def call_retain_batch(self, _: str) -> None:
        path = self.new_file()
        with opened(self.top / ".fencefs/control", os.O_WRONLY) as control:
            argument = struct.pack("IIII512x", 1, 1, 3000, 0) + f"open/{path.name}".encode()
            ioctl(control, 10, argument.ljust(RETAIN_BYTES, b"\0"), 16)
        self.promises[f"{path.name} has lost its retention"] = lambda: os.getxattr(path, "user.fencefs.retain")

    def call_mkdir(self, _: str) -> None:
        path = self.new_directory()
        user = self.user
        self.promises[f"{path.name} is lost"] = lambda: path.stat().st_uid == user

    def call_rmdir(self, _: str) -> None:
        path = self.new_directory()
        path.rmdir()
        self.promises[f"{path.name} is back"] = lambda: not path.exists()

    def call_rename_directory(self, _: str) -> None:
        old = self.new_directory()
        new = old.rename(old.with_suffix(".moved"))
        self.promises[f"{new.name} is lost"] = lambda: new.is_dir() and not old.exists()

    def call_chmod_directory(self, _: str) -> None:
        path = self.new_directory() if self.is_unknown else self.top / "open"
        path.chmod(0o2777)
        self.promises[f"{path.name} has lost its mode"] = lambda: path.stat().st_mode & 0o2000

    def call_mark_directory(self, _: str) -> None:
        os.setxattr(self.top / "open", "user.note", b"1")
        self.promises["a directory has lost an attribute"] = lambda: os.getxattr(self.top / "open", "user.note")

    def call_keep_directories(self, _: str) -> None:
        os.setxattr(self.top, "user.fencefs.keep_directories", b"1")
        if not self.is_unknown:
            self.promises["a tenant has lost a switch"] = lambda: os.getxattr(self.top, "user.fencefs.keep_directories") == b"1"

    def call_quota(self, _: str) -> None:
        reply = self.node.ask(f"quota tenant={self.name} bytes=2MiB")
        self.require("a quota gets no warning", ("warning" in reply) == self.lacks_drive)
        if not self.is_unknown:
            self.promises["a quota is lost"] = lambda: self.node.ask(f"quota tenant={self.name}")["quota_bytes"] == 2 << 20

    def call_epoch(self, _: str) -> None:
        epoch = self.node.ask(f"epoch tenant={self.name}")["epoch"]
        # A store shows the old epoch until its pending removal has ended.
        self.require("the epoch falls", epoch == self.epoch or not self.lacks_drive)

    def call_remove_all(self, _: str) -> None:
        self.note_removal(self.node.ask(f"remove-all tenant={self.name} wait=60s")["generation"])
        self.require("a removal succeeds without the drive", not self.lacks_drive)
        self.promises.clear()

    def call_command(self, _: str) -> None:
        for line in COMMANDS if self.lacks_drive else self.random.sample(COMMANDS, 1):
            with contextlib.suppress(OSError):
                self.require(f"the reply to {line} hides the stand-in", bool(self.node.ask(line).get("stand_in")) == self.lacks_drive)

    def call_read_requests(self, _: str) -> None:
        self.require("the list of requests is empty", (self.node.root / ".fencefs/requests").read_bytes() or not self.lacks_drive)
