"""`scripts/replay --alternatives`: vLLM's own tier on a plain directory, on one with a cleaner, and on a mount."""

import argparse
import contextlib
import dataclasses
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator

from benchlib import recipe
from benchlib.user import USER, give_directory
from clientslib.engine_checks import MODEL, Driver
from clientslib.install import Environment

from replaylib import cleaner
from replaylib.hits_plot import Series, draw

DEFAULT_SIZE_PERCENT = 5
# The engine runs as an ordinary user. It may read everything, because its Python may be installed in root's home.
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups",
           "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")


@contextlib.contextmanager
def disk(parent: str, size_bytes: int, atime: str) -> Iterator[str]:
    """Mounts a new ext4, formatted as in the guide."""
    with tempfile.NamedTemporaryFile(dir=parent) as image, tempfile.TemporaryDirectory(dir=parent) as top:
        image.truncate(size_bytes)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", "-I", "512", "-b", "4096", image.name], check=True)
        subprocess.run(["mount", "-o", f"loop,{atime}", image.name, top], check=True)
        try:
            yield top
        finally:
            subprocess.run(["umount", "--lazy", top], check=True)


@contextlib.contextmanager
def mount(binary: str, drive: str, parent: str, options: list[str]) -> Iterator[str]:
    """Mounts a store on `drive` with the README's recipe."""
    with tempfile.TemporaryDirectory(dir=parent) as mountpoint:
        recipe.mount(binary, os.path.join(drive, "store"), mountpoint, *options)
        try:
            yield mountpoint
        finally:
            subprocess.run([binary, "umount", mountpoint], check=True)


@dataclasses.dataclass
class Player:
    python: str
    log: str
    value_bytes: int
    prompts: list[list[int]]

    def play(self, name: str, top: str, cleaner_target: int | None = None) -> Series:
        series = Series(name, [len(blocks) for blocks in self.prompts])
        directory = os.path.join(top, "default")
        give_directory(directory)
        driver = Driver(self.python, "vllm-tier", directory, self.log, MODEL, {}, self.value_bytes, max(series.blocks), launcher=AS_USER)
        try:
            driver.finish()
            for number, blocks in enumerate(self.prompts, 1):
                answer = driver.ask(prompt=[str(block) for block in blocks])
                if "error" in answer or answer["wrong"]:
                    sys.exit(f"replay: {name}: prompt {number} failed: {answer}")
                series.hits.append(answer["hits"])
                series.failed_puts += not answer["stored"]
                if cleaner_target and number % cleaner.PERIOD == 0:
                    cleaner.clean(directory, cleaner_target)
        finally:
            driver.kill()
        return series


def compare(args: argparse.Namespace, binary: str, prompts: list[list[int]]) -> Iterator[Series]:
    capacity = int(len({block for blocks in prompts for block in blocks}) * (args.size or DEFAULT_SIZE_PERCENT) / 100)
    value_bytes = args.value_kib << 10
    size_bytes = capacity * value_bytes
    target = cleaner.best_target(prompts, capacity)
    print(f"{len(prompts)} prompts on disks of {size_bytes >> 20} MiB; the cleaner leaves its disk {target} % full", file=sys.stderr)
    environment = Environment(args.environment)
    environment.engines()
    with tempfile.TemporaryDirectory(prefix="fencefs-replay-", dir=args.mount) as base:
        # The engine looks keys up with access(2), which ignores its capability.
        os.chmod(base, 0o755)
        player = Player(environment.python, os.path.join(base, "engine.log"), value_bytes, prompts)
        with disk(base, size_bytes, "noatime") as top:
            yield player.play("Plain directory", top)
        with disk(base, size_bytes, "strictatime") as top:
            yield player.play("Directory with a cleaner", top, target)
        with disk(base, size_bytes, "noatime") as top, mount(binary, top, base, args.mount_arg) as mountpoint:
            yield player.play("fencefs", mountpoint)


def run(args: argparse.Namespace, binary: str, prompts: list[list[int]]) -> None:
    if os.geteuid() != 0:
        sys.exit("replay: --alternatives needs root, to make its disks")
    played = []
    for series in compare(args, binary, prompts):
        print(f"{series.name}: {series.summary()}", file=sys.stderr if args.json else sys.stdout, flush=True)
        played.append(series)
    if args.json:
        print(json.dumps({"series": [dataclasses.asdict(series) for series in played]}))
    if args.plot:
        with open(args.plot, "w", encoding="utf-8") as picture:
            picture.write(draw(played))
