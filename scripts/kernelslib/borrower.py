"""In a guest: the library's calls as an ordinary user. borrower.py DIRECTORY prints the bytes that it read through lent descriptors."""

import importlib
import os
import sys
import time

SIZE, COUNT, USER = 64 << 10, 70, 1234


def main(directory: str) -> None:
    fencefs = importlib.import_module("fencefs")
    os.setgid(USER)
    os.setuid(USER)
    keys, values = [os.urandom(32).hex() for _ in range(COUNT)], [os.urandom(SIZE) for _ in range(COUNT)]
    with fencefs.Cache(directory, namespace="model", timeout=120) as cache:
        assert not any(cache.contains(keys)) and all(cache.put(keys, values)) and all(cache.contains(keys)) and all(cache.touch(keys))
        # A value is opened by its path until the daemon has handled its writer's close.
        time.sleep(2)
        for buffers in ([fencefs.aligned_buffer(SIZE) for _ in keys], [bytearray(SIZE) for _ in keys]):
            assert all(cache.get(keys, buffers)) and list(map(bytes, buffers)) == values
        assert cache.delete(keys[:1]) == [True] and cache.get(keys[:2], buffers[:2]) == [False, True]
        assert all(cache.delete(keys[1:40])) and not any(cache.contains(keys[:40]))
        cache.clear()
        assert not any(cache.contains(keys) + cache.get(keys, buffers))
        print(cache.stats()["drives"][0]["borrowed_bytes"])


if __name__ == "__main__":
    main(sys.argv[1])
