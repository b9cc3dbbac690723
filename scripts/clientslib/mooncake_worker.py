"""A client of Mooncake's released package that offloads to a directory, driven by lines of JSON.

    python mooncake_worker.py MASTER_PORT DIRECTORY

{"call": "put" | "get" | "on_disk", "sizes": {KEY: BYTES, ...}} answers the keys that were stored, that one batch get returned, or
that the master lists on the disk. A get that returns wrong bytes ends the process.
"""

import hashlib
import importlib
import json
import os
import socket
import sys
import time
from typing import Any

# Small, so that values leave the memory and are read from the disk.
MEMORY_BYTES = 32 << 20


def value_of(key: str, size: int) -> bytes:
    return hashlib.shake_128(key.encode()).digest(size)


def connect(port: int, directory: str) -> Any:
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                break
        time.sleep(0.1)
    store = importlib.import_module("mooncake.store").MooncakeDistributedStore()
    code = store.setup({"local_hostname": "127.0.0.1", "metadata_server": "P2PHANDSHAKE", "protocol": "tcp",
                        "global_segment_size": str(MEMORY_BYTES), "local_buffer_size": str(4 * MEMORY_BYTES),
                        "master_server_addr": f"127.0.0.1:{port}", "enable_ssd_offload": "true", "ssd_offload_path": directory,
                        "tenant_id": "default"})
    assert code == 0, f"setup failed with {code}"
    return store


def put(store: Any, sizes: dict[str, int]) -> list[str]:
    return [key for key, size in sizes.items() if store.put(key, value_of(key, size)) == 0]


def get(store: Any, sizes: dict[str, int]) -> list[str]:
    found = {key: value for key, value in zip(sizes, store.get_batch(list(sizes))) if value}
    assert all(value == value_of(key, sizes[key]) for key, value in found.items()), "a get returned other bytes"
    return list(found)


def on_disk(store: Any, sizes: dict[str, int]) -> list[str]:
    return [key for key in sizes if not all(replica.is_memory_replica() for replica in store.get_replica_desc(key))]


def main() -> None:
    # Mooncake logs to the standard output as well.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    store = connect(int(sys.argv[1]), sys.argv[2])
    for request in map(json.loads, sys.stdin):
        call = {"put": put, "get": get, "on_disk": on_disk}[request["call"]]
        print(json.dumps(call(store, request["sizes"])), file=answers, flush=True)
    store.close()
    # Its threads need not end with the interpreter.
    os._exit(0)


if __name__ == "__main__":
    main()
