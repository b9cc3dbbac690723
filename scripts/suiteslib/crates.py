"""Suites that are crates: built once, into a directory of the script's own."""

import os
import re
import subprocess
from pathlib import Path

VERSIONS = Path(__file__).resolve().parents[2] / ".ci/tool-versions.sh"


def program(args, name):
    return os.path.join(args.tools, "bin", name)


def install(args, name):
    [pinned] = re.findall(rf"\[{name}\]=([\d.]+)", VERSIONS.read_text())
    if not os.path.exists(program(args, name)) or pinned not in version(args, name):
        print(f"building {name}", flush=True)
        target = os.path.join(args.tools, "target")
        subprocess.run(["cargo", "install", "--locked", "--debug", "--root", args.tools, "--target-dir", target, f"{name}@{pinned}"],
                       check=True, timeout=1800)


def version(args, name):
    said = subprocess.run([program(args, name), "--version"], check=True, capture_output=True, text=True, timeout=20)
    return said.stdout.strip()
