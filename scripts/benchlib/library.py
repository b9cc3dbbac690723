"""The library beside the engines' own backends, through the engines' classes (the part `library`)."""

import argparse
import os
import subprocess
import sys

from benchlib.devices import ROOT, run
from benchlib.engine_clients import build_library
from benchlib.page import about

# The engines report their use unless told not to, so they also get no network.
NO_REPORTS = {"VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "LMCACHE_TRACK_USAGE": "false", "HF_HUB_OFFLINE": "1"}
ISOLATED = ("unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh")
BEGIN = "Milliseconds for one request"


def run_library(args: argparse.Namespace) -> str:
    """Runs client/bench/table.py. Without the engines it measures nothing, and the page keeps its section."""
    if args.environment is None:
        print("bench: the part library needs --environment, which `scripts/clients --environment DIR vllm-tier` makes", file=sys.stderr)
        return ""
    args.library = args.library or build_library()
    environment = os.environ | NO_REPORTS | {"PYTHONPATH": os.path.abspath(args.library), "PYTHONDONTWRITEBYTECODE": "1"}
    printed = run(*ISOLATED, os.path.join(args.environment, "bin", "python"), os.path.join(ROOT, "client", "bench", "table.py"),
                  f"--binary={args.binary}", f"--directory={args.disk}", f"--images={args.images}", f"--rounds={args.rounds}",
                  f"--request-mib={args.round_mib}", env=environment, stdout=subprocess.PIPE, timeout=7200).stdout
    # The engines log to the same output.
    return f"""{printed[printed.index(BEGIN):].strip()}

{about(args, True, "")}
- method: a load is the lookup and the read of one request after all caches are dropped. A put is timed until the call returns, so the
  buffered ones (`fast_file`, `fs_native` without O_DIRECT, `direct=False`) have only reached the page cache. The engines' backends run on
  plain ext4, at their defaults and with as many threads as the library has. The library runs as vLLM's tier, and fio reads its files at
  the same depth. The 1 ms drive is simulated in memory, on the same processors, and is formatted with `mkfs.ext4 -I 512`.
  The engines run as an ordinary user, and the mount has the README's options.
"""
