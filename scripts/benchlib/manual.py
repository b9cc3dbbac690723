"""Fills the marked blocks of the README and the manual with measured figures."""

import os
import re
from collections.abc import Mapping

from benchlib import engine_page
from benchlib.engine_page import Measured, cell, ratio
from benchlib.engine_rows import COPYING, ESTIMATED, FENCEFS, HEADLINE, MANUAL, PLAIN, SIZES_KIB, Row, size_name
from benchlib.page import HEADINGS, markdown_table

PAGES = ("README.md", "docs/performance.md", "docs/dev/speed.md")
SIZES = [size_name(kib) for kib in SIZES_KIB]


def summary(measured: Measured) -> str:
    def figures(row: Row) -> str:
        plain = measured["rows"][str(row)][PLAIN][0]
        return f"**{cell(ratio(measured, row, FENCEFS))}** / {cell(ratio(measured, row, COPYING))} ({plain / 1000:.2f} ms)"

    lines = [[str(row).replace(f" {size_name(0)}", ""), *(figures(row._replace(kib=kib)) for kib in SIZES_KIB)]
             for rows in HEADLINE.values() for row in rows]
    return markdown_table(["Full store: **with passthrough** / without", *SIZES], lines)


def headline(measured: Measured) -> str:
    """The README's table: the range of each operation over the engines."""

    def over_engines(rows: list[Row], kib: int, column: str) -> str:
        ratios = sorted(ratio(measured, row._replace(kib=kib), column) or 0 for row in rows)
        return " to ".join(dict.fromkeys(f"{figure:.1f}" for figure in ratios))

    lines = [[label if column == FENCEFS else f"the same {COPYING}", *(over_engines(rows, kib, column) for kib in SIZES_KIB)]
             for label, rows in HEADLINE.items() for column in (FENCEFS, COPYING)]
    kernel = re.findall(r"Linux \d+\.\d+", measured["about"])[0]
    return markdown_table([f"Full store, {kernel}", *SIZES], lines)


def estimate(measured: Measured) -> str:
    """What one event loop can serve if it has a processor to itself."""

    def line(row: Row) -> list[str]:
        microseconds = measured["event loop"][str(row)][FENCEFS][0]
        counted = measured["counts"].get(str(row), {}).get(FENCEFS)
        counts = [f"{sum(of.values()):.1f}" for of in counted.values()] if counted else ["", ""]
        rate = float(f"{1e6 / microseconds:.2g}")
        return [str(row).replace(", 8 threads", ""), *counts, f"{microseconds:,.0f}", f"{rate:,.0f}", f"{rate * row.kib * 1024 / 1e9:.1f}"]

    return markdown_table(["Work", "Requests", "System calls", "Event loop, us", "At most a second", "GB/s"], list(map(line, ESTIMATED)))


def is_complete(measured: Measured) -> bool:
    return all(str(row) in measured["rows"] for row in (*MANUAL, *ESTIMATED))


def engine_blocks(measured: Measured) -> dict[str, str]:
    blocks = {"headline": headline, "summary": summary, "method": engine_page.method, "estimate": estimate}
    return {name: block(measured) for name, block in blocks.items()}


def large_block(results: str) -> dict[str, str]:
    """Starts, removals and memory, as the page of results has them from the last run of each part."""

    def found(part: str, pattern: str) -> str:
        return str(re.findall(pattern, results.partition(HEADINGS[part])[2].split("\n## ")[0])[0])

    def median(part: str, label: str) -> str:
        seconds = found(part, label + r"\W+[\d.]+ / ([\d.]+)")
        return f"{float(seconds):.2f} s"

    def line(part: str, what: str, result: str) -> list[str]:
        return [what, result, found(part, r"versions: fencefs ([\w.]+)")]

    removed, filesystem = found("removal", r"method: ([\d,]+ keys of [\d,]+ bytes)"), found("removal", r"\| \| (\w+)")
    fenced, plain = (median("removal", f"{what}, store otherwise idle, s") for what in ("acknowledged", "the same tree"))
    at_rest = int(found("memory", r"empty store \| ([\d,]+)").replace(",", "")) / 1024
    a_key, records = found("memory", r"known to the kernel: (\d+)"), found("recovery", r"([\d,]+) records")
    growth = max(map(float, re.findall(r"([\d.]+) \|$", found("growth", r"(?s)\| tenants.*"), re.MULTILINE)))
    lines = [
        line("recovery", f"Start with {records} keys, after a clean stop", median("recovery", "start after a clean stop, s")),
        line("recovery", "The same after a crash", median("recovery", "start after an unclean stop, s")),
        line("removal", f"`remove-all` of {removed}", f"{fenced}; `rm -rf` and a sync on {filesystem} take {plain}"),
        line("memory", "The daemon's memory", f"{at_rest:.0f} MiB, plus {a_key} bytes and the name for each key"),
        line("growth", "Ten times as many keys, tenants or open files", f"at most {growth:.2f} times the processor time per operation"),
    ]
    return {"large": markdown_table(["What", "Result", "Version"], lines, text_columns=2)}


def without_machine(section: str) -> str:
    """The page names its machine once. The version stays, since the parts may be of different runs."""
    return re.sub(r"(?m)^- (machine|kernel|passthrough):.*\n", "", section)


def filled(text: str, by_name: Mapping[str, str]) -> str:
    """Replaces what stands between `<!-- NAME -->` and `<!-- /NAME -->`."""
    for name, block in by_name.items():
        before, begin, rest = text.partition(f"<!-- {name} -->")
        _, end, after = rest.partition(f"<!-- /{name} -->")
        if end:
            text = f"{before}{begin}\n\n{block.strip()}\n\n{end}{after}"
    return text


def write(root: str, by_name: Mapping[str, str]) -> None:
    for page in PAGES:
        path = os.path.join(root, page)
        with open(path, encoding="utf-8") as old:
            text = filled(old.read(), by_name)
        with open(path, "w", encoding="utf-8") as new:
            new.write(text)
