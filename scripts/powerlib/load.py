"""The load during which the power goes: puts, links, replacements, renames, edits, removals of keys and of tenants, migrations."""
import json, os, random, subprocess, threading, time

from .history import value

LEGACY_KEYS = 60
STORE, LEGACY = "store", "mooncake"


def mount_words(binary, disk, mountpoint, durability, more=()):
    """The command that mounts the store of a disk, with the directory that is attached to it."""
    return [binary, "mount", f"{disk}/{STORE}", mountpoint, "--size", "200MiB", "--durability", durability,
            "--attach-legacy", f"{disk}/{LEGACY}", "--fence-wait", "20s", "--defer-temp-files", "--no-supervise", *more]


def link(file, path):
    """Gives a file from O_TMPFILE a name. Python calls linkat(2) only if it is given a descriptor, which an absolute path ignores."""
    os.link(f"/proc/self/fd/{file}", path, src_dir_fd=file)


def varint(n):
    out = bytearray()
    while n > 127:
        out.append(n & 127 | 128)
        n >>= 7
    return bytes(out + bytes([n]))


def write_legacy(binary, disk, tenant, name, data):
    """Writes a value as Mooncake does: one file a key, a protobuf message of key and value."""
    told = subprocess.run([binary, "path", f"{disk}/{STORE}", "--tenant", tenant, name, "--json"],
                          stdout=subprocess.PIPE, check=True, timeout=60)
    path = f"{disk}/{LEGACY}/file_per_key_dir/{json.loads(told.stdout)['legacy_path']}"
    os.makedirs(os.path.dirname(path), exist_ok=True)
    key = f"{tenant}\0{name}".encode()
    with open(path, "wb") as file:
        file.write(b"\x0a" + varint(len(key)) + key + b"\x12" + varint(len(data)) + data)


class Load:
    """Threads that work on a mount, each on objects of its own, until they are told to end."""

    def __init__(self, place, seed, seconds):
        self.history, self.binary, self.disk, self.mount = place
        self.seconds = seconds
        self.random, self.over, self.errors = random.Random(seed), threading.Event(), []
        self.counts, self.legacy = {}, []

    def prepare(self):
        """What is there before the load: values in the legacy directory. They are promised: their disk is synced."""
        os.makedirs(f"{self.disk}/{LEGACY}/file_per_key_dir")
        for n in range(LEGACY_KEYS):
            tenant = "cleared" if n % 4 == 0 else "moved"
            thing = self.history.object(tenant, f"old{n}")
            size = self.random.randrange(100, 60_000)
            write_legacy(self.binary, self.disk, tenant, thing.name, value(thing.name, 0, size))
            thing.states = [(0, None)]
            self.legacy.append(thing)
        os.sync()

    def run(self):
        workers = [(self.puts, "puts"), (self.puts, "more"), (self.edits, "edits"), (self.migrations, None),
                   (self.removals, "cleared"), (self.syncs, None)]
        threads = [threading.Thread(target=self.guard, args=(work, tenant, self.random.random()))
                   for work, tenant in workers]
        for thread in threads:
            thread.start()
        self.over.wait(self.seconds)
        self.over.set()
        for thread in threads:
            thread.join()
        if self.errors:
            raise RuntimeError(f"the load failed: {self.errors[0]!r}")

    def guard(self, work, tenant, seed):
        try:
            work(tenant, random.Random(seed))
        except Exception as error:
            self.errors.append(error)
            self.over.set()

    def count(self, what):
        self.counts[what] = self.counts.get(what, 0) + 1

    def write(self, path, data, chance, flags=os.O_CREAT | os.O_TRUNC):
        """Writes a value in pieces, sometimes its head last, as writers of archives do. With O_TMPFILE it is linked at the end."""
        file = os.open(os.path.dirname(path) if flags == os.O_TMPFILE else path, os.O_WRONLY | flags, 0o644)
        try:
            late = chance.random() < 0.3
            if late:
                os.pwrite(file, bytes(min(len(data), 5000)), 0)
            at = min(len(data), 5000) if late else 0
            while at < len(data):
                at += os.pwrite(file, data[at: at + 200_000], at)
                if chance.random() < 0.1:
                    time.sleep(0.01)
            if late:
                os.pwrite(file, data[:5000], 0)
            if flags == os.O_TMPFILE:
                link(file, path)
        finally:
            os.close(file)

    def size(self, chance):
        return chance.choice([100, 4096, 5000, 40_000, chance.randrange(100, 400_000)])

    def step(self, thing, chance):
        """One change of an object, by what it is now."""
        state, keys = thing.states[-1], f"{self.mount}/{thing.tenant}"
        here = 0 if state[0] is not None else 1 if state[1] is not None else None
        kind = "put" if here is None else chance.choices(["put", "rename", "unlink"], [6, 2, 1])[0]
        # A third of the new values are temporary files, which are renamed at once.
        at = int(chance.random() < 1 / 3) if here is None else here
        path, other = f"{keys}/{thing.names[at]}", f"{keys}/{thing.names[1 - at]}"
        if kind == "put":
            version = thing.next_version()
            data = value(thing.name, version, self.size(chance))
            after = (version, state[1]) if at == 0 else (state[0], version)
            kind = chance.choice(["put", "link"]) if here is None else "replacement"
            flags = os.O_TMPFILE if kind == "link" else os.O_CREAT | os.O_TRUNC
            self.history.change(thing, after, lambda: self.write(path, data, chance, flags))
            if here is None and at == 1:
                self.history.change(thing, after[::-1], lambda: os.rename(path, other))
                kind = "temporary file"
        elif kind == "rename":
            self.history.change(thing, state[::-1], lambda: os.rename(path, other))
        else:
            self.history.change(thing, (None, None), lambda: os.unlink(path))
        self.count(kind)

    def puts(self, tenant, chance):
        os.mkdir(f"{self.mount}/{tenant}")
        things = [self.history.object(tenant, f"k{n}") for n in range(40)]
        while not self.over.is_set():
            self.step(chance.choice(things), chance)

    def edits(self, tenant, chance):
        os.mkdir(f"{self.mount}/{tenant}")
        things = [self.history.object(tenant, f"e{n}", True) for n in range(20)]
        while not self.over.is_set():
            thing = chance.choice(things)
            path = f"{self.mount}/{tenant}/{thing.name}"
            version, was = thing.next_version(), thing.states[-1][0]
            # Never shorter than before: all of it is of the new version when it is closed.
            thing.size = max(getattr(thing, "size", 0), self.size(chance))
            data = value(thing.name, version, thing.size)
            flags = os.O_CREAT | os.O_TRUNC if was is None else 0
            self.history.change(thing, (version, None), lambda: self.write(path, data, chance, flags))
            self.count("edit")
            time.sleep(0.01)

    def migrations(self, _, chance):
        things = [thing for thing in self.legacy if thing.tenant == "moved"]
        while not self.over.is_set():
            thing = chance.choice(things)
            if thing.states[-1] == (0, None) and chance.random() < 0.5:
                path = f"{self.mount}/moved/{thing.name}"
                self.history.change(thing, (0, None), lambda: os.chmod(path, 0o600))
                self.count("migration")
            else:
                self.step(thing, chance)
            time.sleep(chance.random() * 0.1)

    def removals(self, tenant, chance):
        things = [thing for thing in self.legacy if thing.tenant == tenant]
        things += [self.history.object(tenant, f"c{n}") for n in range(20)]
        while not self.over.is_set():
            for _ in range(chance.randrange(5, 40)):
                self.step(chance.choice(things), chance)
            for thing in things:
                thing.begin((None, None), self.history.recorder.count())
            mode = ["--logical"] if chance.random() < 0.5 else []
            subprocess.run([self.binary, "remove-all", self.mount, "--tenant", tenant, *mode], check=True,
                           stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=60)
            position = self.history.recorder.position()
            for thing in things:
                thing.done[-1] = thing.promised[-1] = position
            self.count("removal")

    def syncs(self, _, chance):
        """The disk takes what it is given at moments of its own; and a program asks for it now and then."""
        while not self.over.wait(chance.random()):
            asked = chance.random() < 0.3
            directory = os.open(f"{self.mount}/default" if asked else self.disk, os.O_RDONLY)
            try:
                if asked:
                    self.history.sync(lambda: os.fsync(directory))
                else:
                    subprocess.run(["sync", "-f", self.disk], check=True, timeout=60)
            finally:
                os.close(directory)
