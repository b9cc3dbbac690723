"""The table of results in benches/results/clients.md: a row a client, kept until that client is run again."""

import re
from collections.abc import Iterable, Mapping

BEGIN, END = "<!-- results: scripts/clients --write -->", "<!-- end of results -->"
HEAD = "| client | version | checks | what was seen | what a plain directory gave instead |\n|---|---|---|---|---|\n"
# PASS, FAIL, SKIP or DIFFERS; what was checked; the detail.
Result = tuple[str, str, str]


def row(name: str, version: str, results: list[Result]) -> str:
    counts = {kind: sum(result[0] == kind for result in results) for kind in ("PASS", "FAIL", "SKIP")}
    checks = f"{counts['PASS']} of {counts['PASS'] + counts['FAIL']} pass" if counts["PASS"] + counts["FAIL"] else "skipped"

    def told(kinds: tuple[str, ...]) -> str:
        return "; ".join(f"{f'**{kind}** ' if kind in ('FAIL', 'SKIP') else ''}{check}{detail and f' ({detail})'}"
                         for kind, check, detail in results if kind in kinds).replace("|", "/")
    return f"| `{name}` | {version} | {checks} | {told(('PASS', 'FAIL', 'SKIP'))} | {told(('DIFFERS',)) or 'the same'} |\n"


def with_rows(text: str, rows: Mapping[str, str], order: Iterable[str]) -> str:
    """The page with these rows, by name, in place of the old ones."""
    before, _, rest = text.partition(BEGIN)
    table, _, after = rest.partition(END)
    kept = {match[1]: match[0] for match in re.finditer(r"^\| `([^`]+)` \|.*\n", table, re.MULTILINE)}
    kept.update(rows)
    return f"{before}{BEGIN}\n{HEAD}{''.join(kept[name] for name in order if name in kept)}{END}{after}"
