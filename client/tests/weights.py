"""Small safetensors files."""

import json
import random
import struct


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
