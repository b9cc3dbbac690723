"""Fills the marked blocks of docs/performance.md and README.md with the figures of one run."""

import os
from collections.abc import Mapping
from typing import Any

from benchlib import engines
from benchlib.page import markdown_table
from benchlib.shapes import LMCACHE, SGLANG, VLLM
from benchlib.targets import DIRECT, FULL

Row = engines.Row

# The summary's lines: a row of the part `engines` at any size, and which of its mounts.
SUMMARY = {
    "vLLM cold get, 16 threads": (Row(VLLM, "cold get", 0, 16), "fencefs"),
    "SGLang cold get, 1 thread": (Row(SGLANG, "cold get", 0, 1), "fencefs"),
    "LMCache cold get, 16 threads": (Row(LMCACHE, "cold get", 0, 16), "fencefs"),
    "vLLM get, 8 threads": (Row(VLLM, "get", 0, 8), "fencefs"),
    "SGLang get from the page cache, 1 thread": (Row(SGLANG, "get", 0, 1), "fencefs"),
    "vLLM put, 8 threads": (Row(VLLM, "put", 0, 8), "fencefs"),
    "the same with `--direct-io native`": (Row(VLLM, "put", 0, 8), DIRECT),
    "the same into a full store": (Row(VLLM, "put", 0, 8), FULL),
    "SGLang put, 8 threads": (Row(SGLANG, "put", 0, 8), "fencefs"),
}
MACHINE_LINES = ("- machine:", "- kernel:", "- versions:", "- passthrough:")

def summary(measured: dict[str, Any]) -> str:
    def cell(row: Row, mount: str) -> str:
        figures = measured["rows"].get(str(row), {})
        if mount not in figures:
            return ""
        plain = figures["native"][0]
        return f"**{figures[mount][0] / plain:.2f}** ({plain / 1000:.2f} ms)"

    lines = [[label, *(cell(row._replace(kib=kib), mount) for kib in engines.SIZES_KIB)] for label, (row, mount) in SUMMARY.items()]
    return markdown_table(["Operation", *map(engines.size_name, engines.SIZES_KIB)], lines)

def headline(measured: dict[str, Any]) -> str:
    """The README's table: the range of each operation over the engines, on a mount with `--direct-io native`."""

    def cell(operation: str, kib: int) -> str:
        rows = [measured["rows"][str(row)] for row in engines.ROWS if (row.operation, row.kib) == (operation, kib)]
        # The option changes nothing for buffered writers and for readers, so not every row has that mount.
        ratios = [figures.get(DIRECT, figures["fencefs"])[0] / figures["native"][0] for figures in rows]
        least, most = f"{min(ratios):.1f}", f"{max(ratios):.1f}"
        return least if least == most else f"{least} to {most}"

    operations = {"Get from a disk with 1 ms reads": "cold get", "Get from memory": "get", "Put into memory": "put"}
    lines = [[label, *(cell(operation, kib) for kib in engines.SIZES_KIB)] for label, operation in operations.items()]
    return markdown_table(["Value size", *map(engines.size_name, engines.SIZES_KIB)], lines)

def blocks(measured: dict[str, Any] | None, neighbours: str | None, command: str) -> dict[str, str]:
    """The blocks that a run of `engines`, `neighbours` or both fills. No older figure stays beside a new summary."""
    if measured is None:
        return {} if neighbours is None else {"neighbours": f"From a separate run: `{command}`.\n\n{neighbours}"}
    beside = "This run did not measure them: `scripts/bench --parts engines neighbours` does."
    if neighbours is not None:
        beside = "\n".join(line for line in neighbours.splitlines() if not line.startswith(MACHINE_LINES))
    return {"headline": headline(measured), "summary": summary(measured), "method": engines.method(measured, command), "neighbours": beside}

def filled(text: str, by_name: Mapping[str, str]) -> str:
    """Replaces what stands between `<!-- NAME -->` and `<!-- /NAME -->`."""
    for name, block in by_name.items():
        before, begin, rest = text.partition(f"<!-- {name} -->")
        _, end, after = rest.partition(f"<!-- /{name} -->")
        if end:
            text = f"{before}{begin}\n\n{block.strip()}\n\n{end}{after}"
    return text

def write(root: str, by_name: Mapping[str, str]) -> None:
    for page in ("README.md", "docs/performance.md"):
        path = os.path.join(root, page)
        with open(path, encoding="utf-8") as old:
            text = filled(old.read(), by_name)
        with open(path, "w", encoding="utf-8") as new:
            new.write(text)
