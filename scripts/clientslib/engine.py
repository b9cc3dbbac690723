"""The storage class of one inference engine, driven as its engine drives it, by lines of JSON: one request, one answer.

    python engine.py NAME DIRECTORY MODEL [VALUE_BYTES BLOCKS_OF_THE_LONGEST_PROMPT]

Runs in the virtual environment that scripts/clients makes. {"put": KEY, "version": N} answers whether the engine took it;
{"get": KEY, "versions": [N, ...]} answers the version, null for a miss, or "torn"; what the engine's own code raises, and
does not handle itself, is {"error": ...}. The engines of tiers.py also take {"prompt": [KEY, ...]}, and answer {"hits": N,
"wrong": [KEY, ...], "stored": whether the rest was taken}.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from storage_modules import only
from tiers import TIERS, Setup, Tier

# Of one value: what some 16 tokens take of a small model.
SIZE = 256 << 10
PAGE = 4096
SLOTS = 16


def value_of(key: str, version: int, size: int = SIZE) -> bytes:
    return b"".join(hashlib.shake_128(f"{key} {version} {at}".encode()).digest(64) * (PAGE // 64) for at in range(size // PAGE))


def hash_of(key: str) -> bytes:
    return hashlib.sha256(key.encode()).digest()


class Engine(Protocol):
    def put(self, key: str, value: bytes) -> bool: ...

    def get(self, key: str) -> bytes | None: ...


class Tiered:
    """A tier of tiers.py, by single blocks or by whole prompts."""

    def __init__(self, tier: Tier, value_bytes: int) -> None:
        self.tier, self.value_bytes = tier, value_bytes

    def put(self, key: str, value: bytes) -> bool:
        return self.tier.store([hash_of(key)], [value])

    def get(self, key: str) -> bytes | None:
        return next(iter(self.tier.load_prefix([hash_of(key)])), None)

    def prompt(self, keys: list[str]) -> dict[str, object]:
        """Loads the leading blocks that are there, and stores the rest."""
        hashes = [hash_of(key) for key in keys]
        values = [value_of(key, 1, self.value_bytes) for key in keys]
        loaded = self.tier.load_prefix(hashes)
        hits = len(loaded)
        wrong = [key for key, value, found in zip(keys, values, loaded) if found != value]
        return {"hits": hits, "wrong": wrong, "stored": hits == len(keys) or self.tier.store(hashes[hits:], values[hits:])}


class LMCache:
    """What both of LMCache's backends need: a loop of their own, and memory to load into."""

    def __init__(self, model: str) -> None:
        only("lmcache", "lmcache", absent=("numba", "aiofile", "prometheus_client", "cpuinfo", "cryptography", "requests", "transformers",
                                           "zmq", "aiohttp", "cachetools"))
        import torch
        from lmcache.inprocess.v1.config import LMCacheEngineConfig
        from lmcache.inprocess.v1.metadata import LMCacheMetadata
        from lmcache.inprocess.v1.storage_backend.local_cpu_backend import LocalCPUBackend
        from lmcache.utils import CacheEngineKey
        from lmcache.v1.memory_allocators.ad_hoc_memory_allocator import AdHocMemoryAllocator
        from lmcache.v1.memory_management import MemoryFormat
        self.torch, self.key_class, self.format, self.model = torch, CacheEngineKey, MemoryFormat.KV_2LTD, model
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        # 16 tokens, 2 layers, 8 heads of 256 numbers.
        self.metadata = LMCacheMetadata(model, 1, 1, 0, 0, torch.float16, (2, 2, 16, 8, 256), chunk_size=16)
        self.config = LMCacheEngineConfig.from_defaults(chunk_size=16, local_cpu=False, max_local_disk_size=1024.0)
        self.shape = torch.Size([2, 2, 16, 2048])
        self.memory = LocalCPUBackend(self.config, self.metadata, "cpu", memory_allocator=AdHocMemoryAllocator("cpu"))

    def key(self, key: str) -> Any:
        return self.key_class(self.model, 1, 0, int.from_bytes(hash_of(key)[:8], "big"), self.torch.float16)

    def filled(self, value: bytes) -> Any:
        chunk = self.memory.allocate(self.shape, self.torch.float16, self.format)
        chunk.tensor.copy_(self.torch.frombuffer(bytearray(value), dtype=self.torch.float16).reshape(self.shape))
        return chunk


class LMCacheDisk(LMCache):
    """LMCache's local disk: `local_disk`. It knows what it has written itself, and nothing after a restart."""

    def __init__(self, directory: str, model: str) -> None:
        super().__init__(model)
        from lmcache.inprocess.v1.storage_backend.local_disk_backend import LocalDiskBackend
        self.config.local_disk = directory
        self.backend = LocalDiskBackend(self.config, self.loop, self.memory, "cpu", metadata=self.metadata)

    def put(self, key: str, value: bytes) -> bool:
        done, begun, name = threading.Event(), time.monotonic(), self.key(key)
        self.backend.submit_put_task(name, self.filled(value), on_complete_callback=lambda _: done.set())
        while not done.wait(0.01) and self.backend.exists_in_put_tasks(name):
            if time.monotonic() - begun > 20:
                return False
        return bool(self.backend.contains(name))

    def get(self, key: str) -> bytes | None:
        # As the engine loads the chunks of a prompt, several at a time.
        chunk, _ = self.backend.batched_get_blocking([self.key(key), self.key("none")])
        return None if chunk is None else bytes(chunk.byte_array)


class LMCacheFs(LMCache):
    """LMCache's connector to a shared file system: `remote_url: fs://host:0/DIRECTORY`."""

    def __init__(self, directory: str, model: str) -> None:
        super().__init__(model)
        from lmcache.inprocess.v1.storage_backend.connector.fs_connector import FSConnector
        self.connector = FSConnector(self.loop, self.memory, self.config, base_paths_str=directory)

    def run(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)

    def put(self, key: str, value: bytes) -> bool:
        try:
            self.run(self.connector.put(self.key(key), self.filled(value)))
        except OSError:
            # Raised to the backend above it, which logs it and goes on.
            return False
        return True

    def get(self, key: str) -> bytes | None:
        chunk = self.run(self.connector.get(self.key(key)))
        return None if chunk is None else bytes(chunk.byte_array)


class LlmD:
    """Imitates the file calls of llm-d's file backend, as of its commit 7be76e119ca5. None of llm-d's code runs."""

    def __init__(self, directory: str, model: str) -> None:
        self.base = os.path.join(directory, f"{model.replace('/', '_')}_{hash_of(model).hex()[:12]}_r0")

    def path(self, key: str) -> str:
        name = hash_of(key).hex()
        return os.path.join(self.base, name[:3], f"{name[3:5]}_g0", f"{name}.bin")

    def put(self, key: str, value: bytes) -> bool:
        path = self.path(key)
        with contextlib.suppress(OSError), open(path, "rb") as stored:
            # A stored block only gets a new access time.
            os.utime(path, ns=(time.time_ns(), os.fstat(stored.fileno()).st_mtime_ns))
            return True
        temporary = f"{path}_{os.getpid()}.tmp"
        try:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(temporary, "wb") as file:
                file.write(value)
                file.flush()
                # Unlike the other engines, llm-d renames the file while it is still open.
                os.rename(temporary, path)
        except OSError:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            return False
        return True

    def get(self, key: str) -> bytes | None:
        try:
            with open(self.path(key), "rb") as file:
                file.seek(-SIZE, os.SEEK_END)
                return file.read(SIZE)
        except OSError:
            return None


ENGINES: dict[str, Callable[[str, str], Engine]] = {
    "lmcache-disk": LMCacheDisk, "lmcache-fs": LMCacheFs, "llm-d": LlmD,
}


def answer(engine: Engine, request: dict[str, Any]) -> object:
    if "prompt" in request and isinstance(engine, Tiered):
        return engine.prompt(request["prompt"])
    if "put" in request:
        return bool(engine.put(request["put"], value_of(request["put"], request["version"])))
    value = engine.get(request["get"])
    if value is None:
        return None
    return next((n for n in request["versions"] if value == value_of(request["get"], n)), "torn")


def main() -> None:
    name, directory, model, *sizes = sys.argv[1:]
    setup = Setup(directory, model, *map(int, sizes or (SIZE, SLOTS)))
    # What the engines' own code prints is a log.
    answers, sys.stdout = sys.stdout, sys.stderr
    os.makedirs(directory, exist_ok=True)
    engine = Tiered(TIERS[name](setup), setup.value_bytes) if name in TIERS else ENGINES[name](directory, model)
    print(json.dumps("ready"), file=answers, flush=True)
    for line in sys.stdin:
        reply: object
        try:
            reply = answer(engine, json.loads(line))
        except Exception as error:  # noqa: BLE001 (whatever the engine raises is an answer)
            reply = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(reply), file=answers, flush=True)
    # The engines' threads need not end with the interpreter.
    os._exit(0)


if __name__ == "__main__":
    main()
