"""The figures of the part `engines` as text."""

from typing import Any

from benchlib import peers
from benchlib.engine_rows import COLUMNS, COPYING, DEFAULTS, FENCEFS, MERGERFS, OTHER, PASSTHROUGH_HP, PLAIN, ROWS, TARGETS, Row, Target
from benchlib.page import markdown_table
from benchlib.slow_disk import READ_US, SYNC_US

MOST_KEYS = 480
# Many times what 8 writers have in flight, or their temporary files would be evicted.
FULL_MIB = 256
# Enough to make the store's shards, and in vLLM's layout over 1,024 directories, from where on new ones get no records.
STANDING_KEYS = 1100
COUNTED = (FENCEFS, DEFAULTS, OTHER)
# Background requests, such as for the status, may add this much to a count.
COUNT_SLACK = 0.05

Measured = dict[str, Any]


def ratio(measured: Measured, row: Row, column: str, against: str = PLAIN, table: str = "rows") -> float | None:
    """Of two columns' medians, if both were measured."""
    figures = measured[table].get(str(row), {})
    return float(figures[column][0] / figures[against][0]) if column in figures and against in figures else None


def cell(figure: float | None) -> str:
    return "" if figure is None else f"{figure:.2f}"


def microseconds(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 10 else f"{figure:.1f}"


def progress(measured: Measured, row: Row) -> str:
    ratios = [f"{name} {figure:.2f}" for name in COLUMNS if (figure := ratio(measured, row, name))]
    return f"{row}: plain {microseconds(measured['rows'][str(row)][PLAIN][0])} us, {', '.join(ratios)}"


def verdict(measured: Measured, target: Target) -> list[str]:
    """A line of the table of targets."""
    row, most, column, against, what = target
    if what == "requests":
        counted = measured["counts"].get(str(row), {}).get(column)
        figure, limit = counted and sum(counted[what].values()), most + COUNT_SLACK
    else:
        figure, limit = ratio(measured, row, column, against), most
        other = "ext4" if against == PLAIN else against
        what = f"{what}{f' {column}' if column != FENCEFS else ''}, against {other}"
    return [f"{row}: {what}", cell(figure), f"{most:g}", "not measured" if figure is None else "met" if figure <= limit else "NOT MET"]


def targets(measured: Measured) -> str:
    lines = [verdict(measured, target) for target in TARGETS]
    return markdown_table(["figure", "measured", "at most", "target"], lines, text_columns=1)


def times(measured: Measured, table: str) -> str:
    rows = [row for row in ROWS if str(row) in measured[table]]
    columns = [name for name in COLUMNS if any(name in measured[table][str(row)] for row in rows)]
    lines = [[str(row), microseconds(measured[table][str(row)][PLAIN][0]),
              *(cell(ratio(measured, row, name, table=table)) for name in columns)] for row in rows]
    return markdown_table(["work", "ext4, us a value", *columns], lines)


def event_loop(measured: Measured) -> str:
    columns = (FENCEFS, COPYING, DEFAULTS)
    lines = [[str(row), *(microseconds(figures[name][0]) if name in figures else "" for name in columns)]
             for row in ROWS if (figures := measured["event loop"].get(str(row)))]
    return markdown_table(["work", *columns], lines)


def counts(measured: Measured) -> str:
    lines = [[row if name == FENCEFS else f"{row}, {name}", *(f"{sum(of.values()):.1f}" for of in counted.values()),
              *(", ".join(f"{call} {n:.1f}" for call, n in of.items() if n >= 0.05) for of in counted.values())]
             for row, by_column in measured["counts"].items() for name, counted in by_column.items()]
    return markdown_table(["work", "requests", "system calls", "which requests", "which system calls"], lines, text_columns=2)


def method(measured: Measured) -> str:
    """Of the rows in the manual."""
    return f"""- The **vLLM** rows imitate vLLM's `fs` tier. It uses O_DIRECT, and spreads its files over 4,096 directories
  with 256 subdirectories each. Few of these exist yet during the run, so most puts also create one or two directories.
- The **SGLang** rows imitate SGLang's backends `file` and `fast_file`. They use buffered I/O, and keep all files in one directory.
  SGLang's gets are therefore served from the page cache, except in the rows that say "cold".
- The load comes from the same client that `fencefs bench` uses. For a put, the client checks whether the key exists, creates
  a temporary file, writes the value in one call, closes the file, and renames it to the key.
  Each file name consists of 64 hexadecimal digits and the engine's prefix or suffix.
- The clients run as an ordinary user, and reach their tenant through the mountpoint.
  fencefs is mounted with `{" ".join(measured["options"])}`.
- Puts go into a full store of {FULL_MIB} MiB, so fencefs has to evict. On plain ext4, a thread of the client deletes the oldest
  files during the puts, so that both sides pay for eviction.
- Cold gets read from a simulated drive on which each read takes {READ_US / 1000:g} ms. The kernel's caches are dropped before each round.
  The other gets and the puts use a loop device whose image file is in memory.
- Each time is the median of {measured["rounds"]} rounds. In each round, plain ext4 and the mounts take their turns in a random order.
  A turn moves {measured["round_mib"]} MiB, but at most {MOST_KEYS} values. A turn of cold gets can be shorter.
{measured["about"]}"""


def section(measured: Measured) -> str:
    missing = "; ".join(str(row) for row in ROWS if str(row) not in measured["rows"])
    pending = f"\nNo figure yet: {missing}.\n" if missing else ""
    listed = f" of {measured['listed']:,} keys" if "listed" in measured else ""
    return f"""Time as a multiple of plain ext4's on the same device; less is better. A store is full unless its row says "with room".

{times(measured, "rows")}
{pending}
{method(measured)}
- **LMCache** (`fs_native` with O_DIRECT): one directory.
- **library**: the Python package with `direct=False`, in jobs of 128 values, against `fs_native`'s buffered calls on ext4.
- **bare FUSE** is `floor.c`, which checks nothing. **passthrough_hp** is libfuse's example: {measured.get(PASSTHROUGH_HP, "not run")}.
- **mergerfs**: {measured.get(MERGERFS, "not run")}, with `-o {peers.MERGERFS_OPTIONS}`.
- **overwrite** puts a key that exists. **mmap** gets a value through a map, and **pread** in reads of 4 KiB.
- **stat** and **lookup-missing** repeat their names, so the kernel's cache can answer. **create-unlink** makes and deletes an empty file.
- **readdir** lists a directory{listed} that has just changed, and **readdir-again** one that has not. Their time is for each name.
- Cold puts use the simulated drive too, where a sync takes {SYNC_US / 1000:g} ms. Rows that say XFS run on XFS and are compared with it.
- The real drive is the machine's own, with {measured["real drive"]}. Its rows include a sync at the end of each round.
- Puts begin beside {STANDING_KEYS:,} small values. Before a buffered round, a scratch file of its size is written and deleted.
- load of the machine before: {measured["load"]:.1f}
- command: `scripts/bench --parts engines --rounds {measured["rounds"]} --round-mib {measured["round_mib"]} --seed {measured["seed"]}`

### Targets

{targets(measured)}

### Processor time

Of the client and the server together, as a multiple of ext4's. Kernel threads and the simulated drive are left out.

{times(measured, "processor")}

### The event loop

Microseconds of processor time a value, polling included.

{event_loop(measured)}

### Counts

For each value, from kernel trace events. System calls are those of all the daemon's threads, without polling.

{counts(measured)}
"""
