"""Runs in a guest, and puts and gets blocks with vLLM's calls: O_DIRECT, a temporary name and a rename.

writer.py put|get DIRECTORY    the first twenty keys, once
writer.py load DIRECTORY       puts new keys and gets earlier ones until SIGTERM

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

BLOCK = 64 << 10
KEYS = 20
buffer = mmap.mmap(-1, BLOCK)
counts: collections.Counter[str] = collections.Counter()


def path_and_value(key: int) -> tuple[str, bytes]:
    digest = hashlib.sha256(str(key).encode()).hexdigest()
    return f"{digest[:1]}/{digest[1:2]}_g0/{digest}.bin", digest.encode() * (BLOCK // len(digest))


def put(key: int) -> str:
    path, buffer[:] = path_and_value(key)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    descriptor = os.open(path + ".tmp", os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_DIRECT)
    try:
        written = os.write(descriptor, buffer)
    finally:
        os.close(descriptor)
    os.replace(path + ".tmp", path)
    return "ok" if written == BLOCK else "short"


def get(key: int) -> str:
    path, value = path_and_value(key)
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        length = os.readv(descriptor, [buffer])
    finally:
        os.close(descriptor)
    return "ok" if buffer[:length] == value else "wrong bytes"


def count(call: Callable[[int], str], key: int) -> None:
    try:
        outcome = call(key)
    except OSError as error:
        outcome = errno.errorcode[error.errno or 0]
    counts[f"{call.__name__} {outcome}"] += 1


def load() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    key = 0
    while signal.SIGTERM not in signal.sigpending():
        count(put, key)
        count(get, key)
        count(get, key // 2)
        key += 1
        if key % 4 == 0:
            print(json.dumps(counts), flush=True)
        time.sleep(0.2)


def main(mode: str, directory: str) -> None:
    # As a working directory, it also has to outlive a hand-over.
    os.chdir(directory)
    if mode == "load":
        load()
    else:
        for key in range(KEYS):
            count({"put": put, "get": get}[mode], key)
    print(json.dumps(counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
