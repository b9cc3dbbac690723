"""UCM's file store, set up as docs/clients.md says.

It opens KEY.tmp once for each layer of a block, and renames it after the last one.
"""

import os
from collections.abc import Callable, Iterable

from clientslib.install import HERE
from clientslib.mount import Place
from clientslib.ucm_worker import LAYER_BYTES, LAYERS
from clientslib.worker import Worker

STORE_MIB = 64
TENANT = "ucm"
BATCH = 16


def blocks(prefix: str) -> list[str]:
    return [f"{prefix}/{n}" for n in range(BATCH)]


class UcmChecks:
    def __init__(self, python: str, mount: Place) -> None:
        self.python, self.mount = python, mount
        blocks_directory = os.path.join(mount.mountpoint, TENANT, "revision")
        os.makedirs(blocks_directory)
        mount.keep_directories(TENANT)
        self.directory = os.path.join(mount.local, "backend")
        os.mkdir(self.directory)
        os.symlink(blocks_directory, os.path.join(self.directory, "data"))
        self.worker = self.start()

    def start(self) -> Worker:
        command = [self.python, "-B", os.path.join(HERE, "ucm_worker.py"), self.directory]
        return Worker(command, os.path.join(self.mount.local, "ucm.log"), {"UCM_LOG_PATH": self.mount.local})

    def stop(self) -> None:
        self.worker.kill()

    def put(self, names: list[str], layers: Iterable[int] = range(LAYERS)) -> bool:
        return bool(self.worker.ask(call="put", blocks=names, layers=list(layers)))

    def hits(self, names: list[str]) -> int:
        right, wrong = self.worker.ask(call="get", blocks=names)
        assert not wrong, f"{wrong} of {len(names)} blocks are hits with wrong bytes"
        return int(right)

    def assert_stores(self, names: list[str]) -> None:
        assert self.put(names), "a put has failed"
        assert self.hits(names) == len(names), "a block that was put is missing"

    def interrupt(self, prefix: str, event: Callable[[], None]) -> str:
        """Has the event come after the first layer. The engine then puts the blocks that it misses again."""
        names = blocks(prefix)
        assert self.put(names, [0]), "the first layer has failed"
        event()
        self.put(names, range(1, LAYERS))
        self.hits(names)
        self.assert_stores(names)
        return f"no wrong block, and {BATCH} of {BATCH} after the next put"

    def read_back(self) -> str:
        """blocks that are put layer by layer are read back by another process"""
        self.assert_stores(blocks("first"))
        self.stop()
        self.worker = self.start()
        assert self.hits(blocks("first")) == BATCH, "a block is missing"
        return f"{BATCH} of {BATCH}"

    def mount_restart(self) -> None:
        """the mount is stopped and started, and the same process goes on"""
        self.mount.restart()
        assert self.hits(blocks("first")) == BATCH, "a block is missing"
        self.assert_stores(blocks("restarted"))

    def daemon_killed(self) -> str:
        """the daemon is killed between two layers"""
        return self.interrupt("crash", self.mount.kill_daemon)

    def removal(self) -> str:
        """a removal comes between two layers"""
        def remove() -> None:
            assert self.mount.remove_all(TENANT).wait(120) == 0, "the removal has failed"
        self.mount.needs_mount()
        self.assert_stores(blocks("removed"))
        outcome = self.interrupt("removal", remove)
        assert self.hits(blocks("removed")) == 0, "a block has outlasted the removal"
        return outcome

    def eviction(self) -> str:
        """three times the quota is put"""
        self.mount.needs_mount()
        batches = [blocks(f"many{n}") for n in range(3 * (STORE_MIB << 20) // (BATCH * LAYERS * LAYER_BYTES))]
        failed = sum(not self.put(names) for names in batches)
        assert not failed, f"{failed} of {len(batches)} puts have failed"
        hits = sum(map(self.hits, batches))
        assert 0 < hits < len(batches) * BATCH, f"{hits} blocks are hits"
        return f"no put fails, and {hits} of {len(batches) * BATCH} blocks stay"

    def second_start(self) -> None:
        """another process starts after an eviction, and after a removal"""
        lost = blocks("before-the-losses")
        self.assert_stores(lost)
        for loss in self.mount.losses(TENANT):
            assert self.hits(lost) == 0, f"a block has outlasted the {loss}"
            lost = blocks(f"after-{loss}")
            second = self.start()
            try:
                assert second.ask(call="put", blocks=lost, layers=list(range(LAYERS))), f"a put has failed after the {loss}"
            finally:
                second.kill()
            assert self.hits(lost) == BATCH, f"a block is missing after the {loss}"

    ALL = (read_back, mount_restart, daemon_killed, eviction, removal, second_start)
