"""Each operation by itself, on a disk that has come to rest: so that every write and flush of it can be the last."""
import itertools, os, subprocess

from .history import Quota, value
from .load import link, write_legacy

# So many writes have all their subsets tried; of more the telling ones, and some by chance.
WHOLE = 3
BY_CHANCE = 2


def subsets(volatile, chance):
    """What a disk may have lost of the writes that were not flushed."""
    if len(volatile) <= WHOLE:
        return [lost for n in range(len(volatile) + 1) for lost in itertools.combinations(volatile, n)]
    alone = [(n,) for n in volatile]
    others = [tuple(m for m in volatile if m != n) for n in volatile]
    told = chance.sample(alone, WHOLE) + chance.sample(others, WHOLE)
    return [(), tuple(volatile), *told,
            *(tuple(n for n in volatile if chance.random() < 0.5) for _ in range(BY_CHANCE))]


class Steps:
    """The operations, each with objects that it is about, and what it leads to."""

    def __init__(self, place):
        self.history, self.binary, self.disk, self.mount = place
        # Of each operation its name, and where the disk's log began and ended with it.
        self.ranges, self.counts = [], {}

    def prepare(self):
        """Before the mount: the values of a legacy directory."""
        self.legacy = {}
        for tenant in ("moved", "physical", "logical"):
            for n in range(3):
                thing = self.legacy[tenant, n] = self.history.object(tenant, f"old{n}")
                thing.states = [(0, None)]
                write_legacy(self.binary, self.disk, tenant, thing.name, value(thing.name, 0, 30_000))
        os.sync()

    def path(self, thing, at=0):
        return f"{self.mount}/{thing.tenant}/{thing.names[at]}"

    def write(self, thing, size, flags=os.O_CREAT | os.O_TRUNC, at=0):
        """Writes the next version of an object; the size must not shrink where it is edited."""
        version = thing.next_version()
        after = (version, thing.states[-1][1]) if at == 0 else (thing.states[-1][0], version)

        def work():
            path = self.path(thing, at)
            file = os.open(os.path.dirname(path) if flags == os.O_TMPFILE else path, os.O_WRONLY | flags, 0o644)
            os.write(file, value(thing.name, version, size))
            if flags == os.O_TMPFILE:
                link(file, path)
            os.close(file)

        self.history.change(thing, after, work)

    def rest(self):
        """Everything is on the disk, by a sync that the mount knows of."""
        directory = os.open(f"{self.mount}/default", os.O_RDONLY)
        self.history.sync(lambda: os.fsync(directory))
        os.close(directory)

    def run(self):
        things = {name: self.history.object("default", name, name in ("edited", "grown"))
                  for name in ("new", "linked", "temporary", "replaced", "edited", "grown", "renamed", "over", "unlinked", "pinned")}
        for name, thing in things.items():
            if name not in ("new", "linked", "temporary"):
                self.write(thing, 20_000)
        self.write(things["over"], 9_000, at=1)
        os.mkdir(f"{self.mount}/limited")
        for tenant in ("physical", "logical"):
            things[tenant] = self.history.object(tenant, "k")
            self.write(things[tenant], 20_000)
        for name, work in self.operations(things):
            self.rest()
            begun = self.history.recorder.count()
            work()
            # And what follows of itself.
            subprocess.run(["sync", "-f", self.disk], check=True, timeout=60)
            self.ranges.append((name, begun, self.history.recorder.count()))

    def operations(self, things):
        change, move = self.history.change, lambda thing: os.rename(self.path(thing), self.path(thing, 1))
        yield "put", lambda: self.write(things["new"], 50_000)
        yield "link an unnamed file", lambda: self.write(things["linked"], 50_000, os.O_TMPFILE)
        yield "put by a temporary file", lambda: self.put_by_rename(things["temporary"])
        yield "replace", lambda: self.write(things["replaced"], 50_000)
        yield "edit in place", lambda: self.write(things["edited"], 20_000, 0)
        yield "grow in place", lambda: self.write(things["grown"], 60_000, 0)
        yield "rename", lambda: change(things["renamed"], (None, 1), lambda: move(things["renamed"]))
        yield "rename over another", lambda: change(things["over"], (None, 1), lambda: move(things["over"]))
        yield "unlink", lambda: change(things["unlinked"], (None, None), lambda: os.unlink(self.path(things["unlinked"])))
        yield "pin", lambda: os.setxattr(self.path(things["pinned"]), "user.fencefs.pin", b"1")
        yield "make a tenant and put", lambda: self.first_of_tenant()
        old = self.legacy["moved", 0]
        yield "migrate", lambda: change(old, (0, None), lambda: os.chmod(self.path(old), 0o600))
        yield "migrate by a replacement", lambda: self.write(self.legacy["moved", 1], 50_000)
        yield "unlink a legacy value", lambda: self.unlink(self.legacy["moved", 2])
        yield "set a quota", lambda: self.limit("limited")
        yield "remove a tenant", lambda: self.remove("physical")
        yield "remove a tenant logically", lambda: self.remove("logical", "--logical")

    def put_by_rename(self, thing):
        self.write(thing, 50_000, at=1)
        self.history.change(thing, (1, None), lambda: os.rename(self.path(thing, 1), self.path(thing)))

    def first_of_tenant(self):
        os.mkdir(f"{self.mount}/made")
        self.write(self.history.object("made", "k"), 20_000)

    def unlink(self, thing):
        self.history.change(thing, (None, None), lambda: os.unlink(self.path(thing)))

    def limit(self, tenant):
        def work():
            words = [self.binary, "quota", self.mount, "--tenant", tenant, "50MiB"]
            subprocess.run(words, check=True, stdout=subprocess.DEVNULL, timeout=60)

        self.history.change(self.history.add(Quota(tenant)), (50 << 20,), work, True)

    def remove(self, tenant, *mode):
        things = [thing for thing in self.history.objects if thing.tenant == tenant]
        for thing in things:
            thing.begin((None, None), self.history.recorder.count())
        words = [self.binary, "remove-all", self.mount, "--tenant", tenant, *mode]
        subprocess.run(words, check=True, stdout=subprocess.DEVNULL, timeout=60)
        for thing in things:
            thing.done[-1] = thing.promised[-1] = self.history.recorder.position()
