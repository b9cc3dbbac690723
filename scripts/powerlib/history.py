"""What was done to each key, when it was promised to last, and what a loss of power may therefore leave.

An *object* is a value under one of two names, so that renames are part of its history. Its *state* is which version each name
holds. An operation adds a state when it begins. The state is *promised* from the position in the disk's log at which the promise was
made: a close with `--durability fsync`, a sync of the mount with `rename`, an acknowledgement of a removal with both.
"""
import hashlib, json, threading

BLOCK = 4096
TORN = -1


def value(name, version, size):
    """A value that says in each of its blocks whose it is, and which."""
    head = f"{name} {version} {size}\n".encode()
    blocks = [hashlib.blake2b(b"%d " % n + head).digest() * (BLOCK // 64) for n in range(-(-size // BLOCK))]
    return (head + b"".join(blocks)[len(head):])[:size]


def version_of(data, names):
    """Which version a value is of one of these names; TORN where it is not wholly one."""
    try:
        name, version, size = data[: data.index(b"\n")].decode().split(" ")
        if name in names and data == value(name, int(version), int(size)):
            return int(version)
    except ValueError:
        pass
    return TORN


class Thing:
    """Something with a history. Only one thread changes it."""
    edited = False

    def __init__(self, tenant, name, state):
        self.tenant, self.name, self.states = tenant, name, [state]
        # After how many entries each state began, from where on it is promised, and where its operation had returned.
        self.begun, self.promised, self.done = [0], [0], [0]

    def begin(self, state, count):
        # The state last: whoever syncs counts states, and looks at the others by that.
        self.done.append(None)
        self.promised.append(None)
        self.begun.append(count)
        self.states.append(state)

    def paths(self, _):
        """The files that it may be."""
        return []


class Quota(Thing):
    """The quota of a tenant."""

    def __init__(self, tenant):
        super().__init__(tenant, "quota", (None,))

    def look(self, mountpoint):
        with open(f"{mountpoint}/.fencefs/status", "rb") as file:
            tenants = json.load(file)["tenants"]
        return (next((tenant["quota_bytes"] for tenant in tenants if tenant["name"] == self.tenant), None),)


class Object(Thing):
    """A value under one of two names."""

    def __init__(self, tenant, name, edited=False):
        super().__init__(tenant, name, (None, None))
        self.names, self.edited, self.version = (name, name + ".tmp"), edited, 0

    def next_version(self):
        self.version += 1
        return self.version


    def look(self, mountpoint):
        """What is there now."""
        seen = []
        for path in self.paths(mountpoint):
            try:
                with open(path, "rb") as file:
                    seen.append(version_of(file.read(), self.names))
            except FileNotFoundError:
                seen.append(None)
        return tuple(seen)

    def paths(self, mountpoint):
        return [f"{mountpoint}/{self.tenant}/{name}" for name in self.names]


class History:
    def __init__(self, recorder, durable):
        self.recorder, self.durable = recorder, durable
        self.objects, self.lock = [], threading.Lock()

    def object(self, *what):
        return self.add(Object(*what))

    def add(self, made):
        with self.lock:
            self.objects.append(made)
        return made

    def promises(self, position):
        """How many states are promised at a position."""
        return sum(at is not None and at <= position for thing in self.objects for at in thing.promised)

    def change(self, thing, state, work, acknowledged=False):
        """Runs an operation that leads to a state; where it returns the state is done, and promised if such are."""
        thing.begin(state, self.recorder.count())
        work()
        position = self.recorder.position()
        thing.done[-1] = position
        if self.durable or acknowledged:
            thing.promised[-1] = position

    def sync(self, work):
        """Runs a sync: what was done before it is promised after it."""
        with self.lock:
            before = [(thing, len(thing.states) - 1) for thing in self.objects]
        before = [(thing, last if thing.done[last] is not None else last - 1) for thing, last in before]
        work()
        position = self.recorder.position()
        for thing, last in before:
            if thing.promised[last] is None:
                thing.promised[last] = position


def faults_of(thing, seen, moment, durable):
    """What is wrong with an object's names as they were found, after a cut at this moment."""
    cut, position = moment
    last = max(n for n, at in enumerate(thing.promised) if at is not None and at <= position)
    # What had not begun cannot be on the disk.
    possible = [s for s, at in zip(thing.states[last:], thing.begun[last:]) if at <= cut]
    told = f"{thing.tenant}/{thing.name}: found {seen}, promised {thing.states[last]}"
    if TORN in seen:
        # An edit in place is seen as it happens, and so is half of it, until its close is promised.
        return [] if thing.edited and len(possible) > 1 else [f"{told}: torn, or another's"]
    if seen in possible:
        return []
    if durable or len(possible) == 1:
        return [f"{told}: only {possible} are possible"]
    # Without fsync a change may cost the value that it is about, and never brings back what was promised to be gone.
    wrong = [at for at in (0, 1) if seen[at] is not None and seen[at] not in [state[at] for state in possible]]
    return [f"{told}: not one of {possible}"] if wrong else []
