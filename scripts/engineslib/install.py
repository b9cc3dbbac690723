"""What whole engines need beyond their storage classes: the servers' dependencies, some programs, and a real model."""

import os
import sys

from clientslib.install import Environment, program, run

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DYNAMO = {"ai-dynamo": "1.6.1", "ai-dynamo-runtime": "1.6.1"}
REQUIREMENTS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "requirements.txt")
DOWNLOAD = """
import sys, huggingface_hub
huggingface_hub.snapshot_download(sys.argv[1], local_dir=sys.argv[2], allow_patterns=["*.json", "*.txt", "model.safetensors"],
                                  ignore_patterns=["*/*"])
"""


def servers(environment: Environment) -> None:
    program("ip", "iproute2")
    environment.engines()
    with open(REQUIREMENTS, encoding="ascii") as lines:
        environment.need(dict(line.strip().split("==") for line in lines if not line.startswith("#")), "--no-deps")


def check_tools() -> None:
    """The programs that the checks and the manual's commands call."""
    program("curl")
    program("setfattr", "attr")
    program("mkfs.ext4", "e2fsprogs")
    # SGLang compiles its hash function at its first start.
    program("g++")
    if not os.path.exists("/usr/include/openssl/sha.h"):
        program("libssl-dev")


def real_model(environment: Environment) -> str:
    """Downloads the model once, and returns its directory."""
    directory = os.path.join(environment.directory, "smollm")
    if not os.path.exists(directory):
        print(f"engines: downloading {REAL_MODEL}", file=sys.stderr)
        run(environment.python, "-c", DOWNLOAD, REAL_MODEL, f"{directory}.partial")
        os.rename(f"{directory}.partial", directory)
    return directory
