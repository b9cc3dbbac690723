"""UCM's own file store on a directory, driven by lines of JSON. The stage that copies from a GPU is left out.

    python ucm_worker.py DIRECTORY

{"call": "put", "blocks": [NAME, ...], "layers": [N, ...]} writes these layers, one after another, and answers whether UCM reported
success. {"call": "get", "blocks": [NAME, ...]} answers how many blocks were hits with the right bytes, and how many with others.
"""

import ctypes
import hashlib
import importlib
import json
import mmap
import os
import sys
from typing import Any

sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.abspath(__file__))))

from clientslib.storage_modules import only

LAYERS = 4
LAYER_BYTES = 64 << 10


def block_id(name: str) -> bytes:
    return hashlib.shake_128(name.encode()).digest(16)


def layer_of(name: str, layer: int) -> bytes:
    return hashlib.shake_128(f"{name}/{layer}".encode()).digest(LAYER_BYTES)


def open_store(directory: str) -> Any:
    only("ucm", "ucm.store", absent=("torch",))
    config = {"store_pipeline": "Posix", "storage_backends": [directory], "data_dir_shard_bytes": 0, "device_id": 0,
              # UCM's connector sets this for every engine. A start then needs the settings of the engines that run already.
              "posix_gc_enable": True,
              "tensor_size": LAYER_BYTES, "shard_size": LAYER_BYTES, "block_size": LAYERS * LAYER_BYTES}
    return importlib.import_module("ucm.store.pipeline.connector").UcmPipelineStore(config)


def transfer(store: Any, call: Any, names: list[str], layer: int, buffer: mmap.mmap) -> bool:
    """Moves one layer of each block between the store and its part of the buffer."""
    start = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    addresses = [[start + n * LAYER_BYTES] for n in range(len(names))]
    try:
        store.wait(call(list(map(block_id, names)), [layer] * len(names), addresses))
    except RuntimeError:
        return False
    return True


def put(store: Any, names: list[str], layer: int) -> bool:
    buffer = mmap.mmap(-1, len(names) * LAYER_BYTES)
    buffer.write(b"".join(layer_of(name, layer) for name in names))
    return transfer(store, store.dump_data, names, layer, buffer)


def get(store: Any, name: str) -> str:
    if not store.lookup([block_id(name)])[0]:
        return "missing"
    for layer in range(LAYERS):
        buffer = mmap.mmap(-1, LAYER_BYTES)
        if not transfer(store, store.load_data, [name], layer, buffer):
            return "missing"
        if buffer.read() != layer_of(name, layer):
            return "wrong"
    return "right"


def main() -> None:
    # UCM logs to the standard output.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    store = open_store(sys.argv[1])
    for request in map(json.loads, sys.stdin):
        answer: object
        if request["call"] == "put":
            # Like an engine, it goes on after a layer that has failed.
            outcomes = [put(store, request["blocks"], layer) for layer in request["layers"]]
            answer = all(outcomes)
        else:
            found = [get(store, name) for name in request["blocks"]]
            answer = [found.count("right"), found.count("wrong")]
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main()
