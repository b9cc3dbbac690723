"""Runs in a guest, and puts and gets blocks with the system calls of the engines' own backends.

writer.py put|get DIRECTORY    a few keys of each engine, once
writer.py load DIRECTORY       puts new keys and gets earlier ones as vLLM does, until SIGTERM

Counts each outcome, such as "get ok", "get ENOENT" or "get wrong bytes", and prints the counts as JSON: `load` after every four keys.
"""

import collections
import errno
import hashlib
import json
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable

# For each backend: a key's path, the suffix of its temporary file, and the flags of a put.
ENGINES = {
    "vllm": ("{0:.3}/{0:.2}_g0/{0}.bin", "_1.tmp", os.O_EXCL | os.O_DIRECT),
    "sglang": ("{0}_Model_0_4.bin", ".tmp.1", os.O_TRUNC),
    "sglang-nixl": ("{0:.2}/{0}_k", "", os.O_DIRECT),
    "lmcache": ("Model@1@0@{0}.data", ".tmp", os.O_EXCL),
}
KEYS = [(engine, number) for engine in ENGINES for number in range(4)]
BLOCK = 128 << 10
buffer = mmap.mmap(-1, BLOCK)
counts: collections.Counter[str] = collections.Counter()


def path_and_value(engine: str, number: int) -> tuple[str, bytes]:
    digest = hashlib.sha256(f"{engine} {number}".encode()).hexdigest()
    return "./" + ENGINES[engine][0].format(digest), digest.encode() * (BLOCK // len(digest))


def put(engine: str, number: int) -> str:
    _, suffix, flags = ENGINES[engine]
    path, buffer[:] = path_and_value(engine, number)
    if os.path.exists(path):
        return "found too early"
    os.makedirs(os.path.dirname(path), exist_ok=True)
    descriptor = os.open(path + suffix, os.O_CREAT | os.O_WRONLY | flags, 0o644)
    try:
        written = os.write(descriptor, buffer)
    finally:
        os.close(descriptor)
    if suffix:
        os.replace(path + suffix, path)
    return "ok" if written == BLOCK else "short"


def get(engine: str, number: int) -> str:
    path, value = path_and_value(engine, number)
    descriptor = os.open(path, os.O_RDONLY | ENGINES[engine][2] & os.O_DIRECT)
    try:
        length = os.readv(descriptor, [buffer])
    finally:
        os.close(descriptor)
    return "ok" if buffer[:length] == value else "wrong bytes"


def count(call: Callable[[str, int], str], engine: str, number: int) -> None:
    try:
        outcome = call(engine, number)
    except OSError as error:
        outcome = errno.errorcode[error.errno or 0]
    counts[f"{call.__name__} {outcome}"] += 1


def load() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    number = 0
    while signal.SIGTERM not in signal.sigpending():
        count(put, "vllm", number)
        count(get, "vllm", number)
        count(get, "vllm", number // 2)
        number += 1
        if number % 4 == 0:
            print(json.dumps(counts), flush=True)
        time.sleep(0.2)


def main(mode: str, directory: str) -> None:
    # As a working directory, it also has to outlive a hand-over.
    os.chdir(directory)
    if mode == "load":
        load()
    else:
        for key in KEYS:
            count({"put": put, "get": get}[mode], *key)
    print(json.dumps(counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
