"""Fills the marked blocks of the README and the manual with measured figures."""

import os
import re
from collections.abc import Mapping

from benchlib import engine_page, large
from benchlib.engine_page import Measured, cell, ratio
from benchlib.engine_rows import COPYING, ESTIMATED, FENCEFS, HEADLINE, MANUAL, PLAIN, SIZES_KIB, Row, size_name
from benchlib.page import HEADINGS, markdown_table

PAGES = ("README.md", "docs/performance.md", "docs/library.md", "docs/adapters.md", "docs/dev/speed.md")
# The columns of the manual's table of large stores.
MILLIONS = (1, 10, 100)
# The columns of client/bench/table.py for each engine, with its defaults first; and the rows that the manual shows.
BACKENDS = (("vLLM `fs`", "`fs`, 32 threads"), ("SGLang `fast_file`", "`fast_file`, 32 readers"),
            ("LMCache `fs_native`", "`fs_native`, 32 workers", "the same, O_DIRECT"))
LIBRARY_ROWS = r"1 ms drive, \d+ x (128|768) KiB| x 2 MiB"
# The README's words for the calls that can be the slowest of all.
PLAIN_NAMES = {"SGLang create-unlink": "create and delete an empty file", "SGLang get 4 KiB": "load a cached file of 4 KiB",
               "SGLang lookup-missing": "look up a missing key", "SGLang stat": "look up a key"}
SIZES = [size_name(kib) for kib in SIZES_KIB]


def summary(measured: Measured) -> str:
    def figures(row: Row) -> str:
        plain = measured["rows"][str(row)][PLAIN][0]
        return f"**{cell(ratio(measured, row, FENCEFS))}** / {cell(ratio(measured, row, COPYING))} ({plain / 1000:.2f} ms)"

    lines = [[str(row).replace(f" {size_name(0)}", ""), *(figures(row._replace(kib=kib)) for kib in SIZES_KIB)]
             for rows in HEADLINE.values() for row in rows]
    return markdown_table(["Full store: **with passthrough** / without", *SIZES], lines)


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
    blocks = {"summary": summary, "method": engine_page.method, "estimate": estimate}
    return {name: block(measured) for name, block in blocks.items()}


def section_of(results: str, part: str) -> str:
    return results.partition(HEADINGS[part])[2].split("\n## ")[0]


def first_table(section: str) -> list[list[str]]:
    """The cells of a section's first table, with its head."""
    table = re.search(r"(?m)(^\|.*\n)+", section)
    lines = table[0].splitlines() if table else []
    return [[text.strip() for text in line[1:-1].split("|")] for line in lines if line.strip("|-: ")]


def first_table_blocks(results: str) -> dict[str, str]:
    """The manual gets the first table of these parts, and that of a large host without its targets."""
    blocks = {}
    for part in ("requests", "checksums", "weights"):
        if section := section_of(results, part).strip():
            blocks[part] = section.partition("\n\n")[0]
    if large_host := first_table(section_of(results, "large-host")):
        head, *rows = (cells[:3] for cells in large_host)
        blocks["large-host"] = markdown_table(head, rows)
    return blocks


def headline_block(results: str) -> dict[str, str]:
    """The README gets one size of the whole requests, SGLang's puts, and the slowest of all single calls."""
    requests, calls = (first_table(section_of(results, part)) for part in ("requests", "engines"))
    if not requests or not calls:
        return {}
    size = requests[0][2]
    lines = [[f"{cells[0]}, {size}", *re.findall(r"[\d.]+", cells[2])[:2]] for cells in requests[1:] if "library" not in cells[0]]
    lines += [["Put with SGLang's calls, 2 MiB", *cells[2:4]] for cells in calls if cells[0] == "SGLang put 2 MiB, 8 threads"]
    slowest = max(calls[1:], key=lambda cells: float(cells[2] or 0))
    work = slowest[0].partition(",")[0]
    lines.append([f"Slowest case: {PLAIN_NAMES.get(work, work)}", slowest[2], slowest[3] or "not measured"])
    return {"headline": markdown_table(["Work", "With passthrough", "Without"], lines)}


def library_block(results: str) -> dict[str, str]:
    """Each engine's backend at its defaults and at its best setting, beside the library."""
    table = first_table(section_of(results, "library"))
    if not table:
        return {}

    def line(by_heading: dict[str, str]) -> list[str]:
        def default_and_best(settings: tuple[str, ...]) -> str:
            times = [by_heading[setting] for setting in settings if by_heading[setting]]
            return f"{times[0]} / {min(times, key=lambda time: float(time.replace(',', '')))}"

        return [by_heading["Request"], *map(default_and_best, BACKENDS), by_heading["library, fencefs"]]

    lines = [line(dict(zip(table[0], cells, strict=True))) for cells in table[1:] if re.search(LIBRARY_ROWS, cells[0])]
    return {"library": markdown_table(["Milliseconds: defaults / best setting", *(settings[0] for settings in BACKENDS), "library"], lines)}


def large_block(results: str) -> dict[str, str]:
    """The manual's table of sizes, from the last run of the part `large`. Other sizes follow in proportion from the nearest one."""
    cells = first_table(section_of(results, "large"))
    table = {label: [float(text.replace(",", "")) for text in texts] for label, *texts in cells}
    if not table:
        return {}

    def figure(row: large.Row, keys: int) -> str:
        by_size = dict(zip(table["Keys"], table[f"{row.label}, {row.unit}"], strict=True))
        nearest = min(by_size, key=lambda size: max(size / keys, keys / size))
        text = amount(by_size[nearest] * keys / nearest, row.unit)
        return f"**{text}**" if nearest == keys else text

    lines = [[row.label, *(figure(row, millions * 10**6) for millions in MILLIONS)] for row in large.MANUAL]
    waits = max(wait for row in large.WAITS.values() for wait in table[f"{row.label}, {row.unit}"])
    head = ["Keys in the store", *(f"{millions} million" for millions in MILLIONS)]
    return {"large": f"""The figures come from `scripts/bench --parts large`, which stores empty values with names of 64 digits
on ext4, and measures with warm kernel caches. `benches/results/bench.md` describes the machine and the method, and has more rows.

Two cases take longer than the table shows. If a crash is followed by a reboot, the daemon's scan at its next start also has to read
the inode of each value's file from the drive. And large values take longer to delete than empty ones.

{markdown_table(head, lines)}

The benchmark also times one tenant's gets during each of these operations: another tenant's puts, a listing of that tenant's directory,
`fencefs status --check`, and that tenant's removal. In stores of up to {max(table["Keys"]):,.0f} keys, the longest of these gets
took {waits:,.0f} ms."""}


def amount(figure: float, unit: str) -> str:
    """Seconds or MiB, in a larger unit if there are many."""
    larger, factor, least = {"s": ("min", 60, 120), "MiB": ("GiB", 1024, 1024)}[unit]
    if figure >= least:
        figure, unit = figure / factor, larger
    return f"{figure:,.{1 if figure < 10 else 0}f} {unit}"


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
