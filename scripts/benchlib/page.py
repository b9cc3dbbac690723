"""The page: who measured on what, and its sections, each kept until it is measured again."""

import os
import platform
import subprocess
from collections.abc import Iterable

from benchlib.shapes import KEY_BYTES

INTRODUCTION = """# Results of scripts/bench

Written by `scripts/bench`; run it again rather than editing this page. Each section is one run, and names its machine and method.
[Performance](../../docs/performance.md) has the summary, and [speed.md](../../docs/dev/speed.md) explains the figures.
"""
HEADINGS = {
    "engines": "## The engines' puts and gets\n",
    "requests": "## Whole requests\n",
    "library": "## The library and the engines' backends\n",
    "checksums": "## The library's checksums\n",
    "weights": "## Hashing the weights\n",
    "neighbours": "## Neighbours\n",
    "large-host": "## A large host\n",
    "stock": "## An ordinary user on a stock kernel\n",
    "counts": "## Requests, system calls and waits\n",
    "growth": "## Ten times as many\n",
    "removal": "## Removal of a tenant\n",
    "recovery": "## Recovery\n",
    "memory": "## Memory\n",
    "large": "## Millions of keys\n",
    "retentions": "## Retentions\n",
    "outages": "## Outages\n",
    "day": "## A day in production\n",
    "age": "## An old mount\n",
}
# Other names that --parts accepts.
SUCCESSORS = {"values": "engines", "cold": "engines", "puts": "engines", "clear": "removal"}


def parts_of(names: Iterable[str]) -> list[str]:
    """The parts that these names select, each once."""
    return list(dict.fromkeys(SUCCESSORS.get(name, name) for name in names))


def first_line(*command):
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    except OSError:
        return "unknown"
    return (done.stdout + done.stderr).strip().splitlines()[0]


def machine():
    model = "unknown processor"
    with open("/proc/cpuinfo", encoding="utf-8") as info:
        for line in info:
            if line.startswith("model name"):
                model = line.split(":", 1)[1].strip()
                break
    with open("/proc/meminfo", encoding="utf-8") as info:
        memory = int(info.readline().split()[1]) >> 20
    return f"{model}, {os.cpu_count()} cores, {memory} GiB memory"


def idle_driver() -> str:
    """Decides how the daemon keeps processors awake, and so what a request costs."""
    try:
        with open("/sys/devices/system/cpu/cpuidle/current_driver", encoding="utf-8") as name:
            return name.read().strip()
    except OSError:
        return "none"


def about(args, passthrough, names=f"; file names of {KEY_BYTES} bytes"):
    formats = ", ".join(first_line(f"mkfs.{filesystem}", "-V") for filesystem in args.on)
    return f"""- machine: {machine()}
- kernel: Linux {platform.release()}, cpuidle driver: {idle_driver()}
- versions: {first_line(args.binary, '--version')}, {first_line('rustc', '--version')}, {formats}
- passthrough: {'on' if passthrough else 'off'}{names}"""


def markdown_table(head: list[str], rows: list[list[str]], text_columns: int = 0) -> str:
    """The first column and the last `text_columns` hold text, the others numbers."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    lines.insert(1, "|---" + "|---:" * (len(head) - 1 - text_columns) + "|---" * text_columns + "|")
    return "\n".join(lines)


def page(sections, old):
    """The page with these sections, and those of the old page that were not measured."""
    text = INTRODUCTION
    for part, heading in HEADINGS.items():
        kept = old.partition(f"\n{heading}\n")[2].split("\n## ")[0].rstrip("\n") + "\n"
        section = sections.get(part) or kept
        if section.strip():
            text += f"\n{heading}\n{section}"
    return text
