"""Mounts a store with the options of the README's recipe, for a tenant `default` that belongs to the clients' user."""

import functools
import json
import os
import shlex
import time

from benchlib.devices import mount_help, run
from benchlib.user import USER
from engineslib import manual

DRIVE_OPTIONS = ("--require-drive", "--serve-without-drive")
LONGEST_START = 60


@functools.cache
def options_of(binary: str) -> dict[str, list[str]]:
    """The README's options with their values, as far as this version has them."""
    known = mount_help(binary)
    words = shlex.split(manual.command("README.md", "--require-drive"))
    options: dict[str, list[str]] = {}
    for word in words[words.index("--preset") :]:
        if word.startswith("--"):
            options[word] = []
        else:
            options[next(reversed(options))].append(word)
    if "--preset" not in known:
        # The supervisor's journal costs a write for each directory, so both sides of a comparison need one.
        options = {"--direct-io": ["native"], "--defer-temp-files": [], "--supervise": []}
    return {option: values for option, values in options.items() if option in known}


def words_of(options: dict[str, list[str]]) -> list[str]:
    return [word for option, values in options.items() for word in (option, *values)]


def command(binary: str, store: str, mountpoint: str, *more: str) -> list[str]:
    """The mount command. Its file of tenants is written beside the store."""
    drive = run("findmnt", "--noheadings", "--output=TARGET", "--target", os.path.dirname(store), capture_output=True).stdout.strip()
    tenants = f"{store}.toml"
    with open(tenants, "w", encoding="utf-8") as file:
        file.write(f'default = {{ owner = "{USER}", mode = "0700" }}\n')
    own = {"--require-drive": [drive], "--tenants": [tenants]}
    options = {option: own.get(option, values) for option, values in options_of(binary).items()}
    if drive == "/":
        options = {option: values for option, values in options.items() if option not in DRIVE_OPTIONS}
    # A sealed mountpoint could not be deleted afterwards.
    unsealed = ["--no-seal-mountpoint"] if "--preset" in options else []
    return [binary, "mount", store, mountpoint, *words_of(options), *unsealed, *more]


def mount(binary: str, store: str, mountpoint: str, *more: str) -> None:
    """Returns when the store serves."""
    run(*command(binary, store, mountpoint, *more))
    wait_until_ready(mountpoint, LONGEST_START)
    os.chown(os.path.join(mountpoint, "default"), USER, USER)


def wait_until_ready(mountpoint: str, seconds: float) -> None:
    """With `--max-wait`, a stand-in serves until the store is ready."""
    deadline = time.monotonic() + seconds
    while state_of(mountpoint) != "ready":
        if time.monotonic() > deadline:
            raise OSError(f"{mountpoint} is not ready after {seconds} s")
        time.sleep(0.05)


def state_of(mountpoint: str) -> str:
    with open(os.path.join(mountpoint, ".fencefs", "status"), encoding="utf-8") as status:
        return str(json.load(status)["state"])
