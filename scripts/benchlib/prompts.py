"""One prompt's calls, as each engine's own backend makes them at its defaults."""

import mmap
import os
from collections.abc import Sequence
from concurrent.futures import Executor

from benchlib.shapes import Backend

# LMCache's `fs_native` has this many threads for lookups and loads.
LMCACHE_READERS = 256


class Prompts:
    """Has the calls of the library's `Cache`. Without `readers`, one thread loads the whole prompt."""

    def __init__(self, backend: Backend, directory: str, readers: Executor | None = None) -> None:
        self.backend = backend
        self.directory = directory
        self.readers = readers

    def paths(self, keys: Sequence[str]) -> list[str]:
        return [self.backend.path(self.directory, key) for key in keys]

    def put(self, keys: Sequence[str], buffers: Sequence[mmap.mmap]) -> list[bool]:
        for path, buffer in zip(self.paths(keys), buffers, strict=True):
            self.backend.put(path, buffer)
        return [True] * len(keys)

    def get(self, keys: Sequence[str], buffers: Sequence[mmap.mmap]) -> list[bool]:
        """All lookups end before the first open."""
        each = self.readers.map if self.readers else map
        paths = self.paths(keys)
        found = list(each(os.path.exists, paths))
        list(each(self.backend.get, paths, buffers))
        return found

    def delete(self, keys: Sequence[str]) -> None:
        for path in self.paths(keys):
            os.unlink(path)
