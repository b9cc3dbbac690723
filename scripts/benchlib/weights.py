"""What the adapters add to an engine's start by hashing local weights (the part `weights`)."""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchlib.devices import drop_caches, run
from benchlib.engine_clients import build_library
from benchlib.page import about, markdown_table

MIB = 1 << 20
SHARDS, SHARD_MIB = 4, 512
# As for a model of 70 billion parameters in 16 bits.
LARGE_SHARDS, LARGE_BYTES, LARGE_TENSORS = 30, 140 * 10**9, 723
# The adapters remember no digest of a younger file.
SETTLING_SECONDS = 2.5
# Each program is given a model's directory, and prints the seconds of its work.
READ = """
import pathlib, sys, time
buffer, begun = bytearray(1 << 20), time.perf_counter()
for path in sorted(pathlib.Path(sys.argv[1]).iterdir()):
    with path.open("rb", buffering=0) as file:
        while file.readinto(buffer):
            pass
print(time.perf_counter() - begun)
"""
START = """
import sys, time
from fencefs import _weights
model, begun = sys.argv[1], time.perf_counter()
snapshot = _weights.Snapshot(model)
assert _weights.identify(model, None) and not _weights.doubt(model, None) and not _weights.changed_since(model, time.time_ns(), snapshot)
print(time.perf_counter() - begun)
"""


def write_model(directory: Path, shards: int) -> list[Path]:
    """Writes a model's small files, and returns the paths for its shards."""
    directory.mkdir()
    names = [f"model-{number + 1:05}-of-{shards:05}.safetensors" for number in range(shards)]
    index = {"weight_map": {f"model.layers.{number}.weight": names[number % shards] for number in range(LARGE_TENSORS)}}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    (directory / "config.json").write_text("{}")
    return [directory / name for name in names]


def seconds_of(program: str, model: Path, library: str, digests: str) -> float:
    variables = os.environ | {"PYTHONPATH": library, "XDG_CACHE_HOME": digests}
    return float(run(sys.executable, "-B", "-c", program, str(model), env=variables, stdout=subprocess.PIPE, timeout=1800).stdout)


def time_first_start(model: Path, is_cold: bool, args: argparse.Namespace) -> str:
    seconds: dict[str, list[float]] = {READ: [], START: []}
    for number in range(args.rounds):
        for program in (READ, START) if number % 2 else (START, READ):
            if is_cold:
                drop_caches()
            with tempfile.TemporaryDirectory(dir=model.parent) as digests:
                seconds[program].append(seconds_of(program, model, args.library, digests))
    read = statistics.median(seconds[READ])
    return f"{statistics.median(seconds[START]) / read:.2f} ({read * 1000:.0f} ms)"


def time_later_start(model: Path, args: argparse.Namespace) -> str:
    seconds = []
    with tempfile.TemporaryDirectory(dir=model.parent) as digests:
        seconds_of(START, model, args.library, digests)
        for _ in range(args.rounds):
            run("sync", "--file-system", digests)
            drop_caches()
            seconds.append(seconds_of(START, model, args.library, digests))
    return f"{statistics.median(seconds) * 1000:.0f} ms"


def run_weights(args: argparse.Namespace) -> str:
    args.library = args.library or build_library()
    with tempfile.TemporaryDirectory(prefix="fencefs-weights-", dir=args.disk) as base:
        small, large = Path(base, "small"), Path(base, "large")
        for shard in write_model(small, SHARDS):
            shard.write_bytes(os.urandom(MIB) * SHARD_MIB)
        for shard in write_model(large, LARGE_SHARDS):
            shard.touch()
            os.truncate(shard, LARGE_BYTES // LARGE_SHARDS)
        run("sync", "--file-system", base)
        time.sleep(SETTLING_SECONDS)
        lines = [["First start, against one read of the files from the drive", time_first_start(small, True, args)],
                 ["First start, against one read of the files from the page cache", time_first_start(small, False, args)],
                 [f"Later start, with {LARGE_BYTES // 10**9} GB of weights", time_later_start(large, args)]]
    return f"""{markdown_table(["What the adapter adds", "Time"], lines)}

{about(args, True, "")}
- method: each time is the median of {args.rounds} rounds, in a new process that makes the adapters' calls, without an engine.
  The first start hashes {SHARDS} files of {SHARD_MIB} MiB on the machine's own drive. It takes turns with one thread that reads them,
  whose time is in brackets. The later start has {LARGE_SHARDS} sparse files, which an earlier process has hashed, and cold kernel caches.
"""
