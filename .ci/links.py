"""Fails if a page links to a missing file or heading, or if a source file, message or alert names a missing page."""

import functools
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = (".github", "benches", "client", "csi", "docs", "mount-tests", "packaging", "scripts", "src")


def files() -> Iterator[Path]:
    """The project's own files. A source archive has no git to list them."""
    yield from ROOT.glob("*.md")
    for folder in FOLDERS:
        for directory, below, names in os.walk(ROOT / folder):
            if Path(directory).name in ("target", "__pycache__", "fixtures") or "pyvenv.cfg" in names:
                below.clear()
                continue
            below[:] = [name for name in below if not name.startswith(".")]
            for name in names:
                yield Path(directory, name)


def without_code(text: str) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", text)


@functools.cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"(?m)^#+ (.*)", without_code(page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(file: Path) -> Iterator[tuple[Path, str]]:
    """The target and the anchor of each link within the project."""
    text = file.read_text(encoding="utf-8", errors="replace")
    if file.suffix == ".md":
        for path, anchor in re.findall(r"\]\(([^\s:#)]*)#?([\w-]*)\)", without_code(text)):
            yield (file.parent / path if path else file), anchor
    elif "\0" not in text:
        for path, anchor in re.findall(r"\b(docs/[a-z/-]+\.md)#?([\w-]*)", text):
            yield ROOT / path, anchor


def dead_links() -> Iterator[str]:
    for file in filter(Path.is_file, files()):
        for target, anchor in links(file):
            name = os.path.relpath(target, ROOT)
            if not target.exists():
                yield f"{file.relative_to(ROOT)}: there is no file {name}"
            elif anchor and anchor not in anchors(target):
                yield f"{file.relative_to(ROOT)}: {name} has no heading #{anchor}"


if __name__ == "__main__":
    sys.exit("\n".join(sorted(set(dead_links()))) or None)
