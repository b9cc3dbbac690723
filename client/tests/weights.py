"""Small safetensors files."""

import json
import random
import struct
import time

CLOCK_REALTIME_COARSE = 5


def moment():
    """A time that is later than the ctime of every earlier change, and earlier than that of every later one."""
    now = time.time_ns()
    while time.clock_gettime_ns(CLOCK_REALTIME_COARSE) <= now:
        time.sleep(0.001)
    return now


def write_tensors(path, tensors):
    header, end = {}, 0
    for name, content in tensors.items():
        header[name] = {"dtype": "U8", "shape": [len(content)], "data_offsets": [end, end := end + len(content)]}
    text = json.dumps(header | {"__metadata__": {"format": "pt"}}).encode()
    # A new inode, as two writes may fall into one tick of the file times.
    path.with_suffix(".new").write_bytes(struct.pack("<Q", len(text)) + text + b"".join(tensors.values()))
    path.with_suffix(".new").replace(path)


def write_model(directory, seed):
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text("{}")
    write_tensors(directory / "model.safetensors", {"weight": random.Random(seed).randbytes(10_000)})
    return directory
