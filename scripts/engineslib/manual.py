"""The shell commands of the manual, so that the checks run what users read."""

import dataclasses
import json
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
MOUNTPOINT = "/mnt/cache"
# The value of the shell variable REVISION in the commands, unless a check sets another.
REVISION = "first"


def commands(page: str, heading: str | None = None) -> list[str]:
    """The commands in the `sh` blocks of a page, or in the first block after a heading."""
    text = (ROOT / page).read_text(encoding="utf-8")
    blocks = re.findall(r"^```sh\n(.*?)^```", text.partition(f"# {heading}\n")[2] if heading else text, re.MULTILINE | re.DOTALL)
    found, command = [], ""
    for line in "".join(blocks[:1] if heading else blocks).splitlines(keepends=True):
        command += line
        if not line.endswith("\\\n") and _is_complete(command):
            found.append(command.replace("\\\n", "").strip())
            command = ""
    assert found, f"{page} has no commands" + (f' under "{heading}"' if heading else "")
    return found


def command(page: str, marker: str) -> str:
    """The first command of the page that contains `marker`."""
    found = [command for command in commands(page) if marker in command]
    assert found, f"{page} has no command with {marker}"
    return found[0]


def table(page: str, heading: str) -> list[dict[str, str]]:
    """The rows of the first table after a heading, each by the names of the columns."""
    found = re.search(r"(^\|.*\n)+", (ROOT / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2], re.MULTILINE)
    assert found, f'{page} has no table under "{heading}"'
    columns, _, *rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in found[0].splitlines()]
    return [dict(zip(columns, row, strict=True)) for row in rows]


def retention_hint(page: str, engine: str) -> dict[str, Any]:
    """The members of a request's body that ask the engine for a retention of an hour."""
    (cell,) = [row["In the request's body"] for row in table(page, "Retaining a prompt") if row["Engine"] == engine]
    return dict(json.loads(f"{{{cell.strip('`')}}}"))


def router_settings(page: str, engine: str) -> dict[str, dict[str, Any]]:
    """What a router needs in the engine's JSON objects, by a member that each object has."""
    (row,) = [row for row in table(page, "Routers and metrics") if row["Engine"] == engine]
    return {member: json.loads(f"{{{row[f'Beside `{member}`'].strip('`')}}}") for member in ("path", "cpu_bytes_to_use")}


def tenants(command: str) -> list[str]:
    return re.findall(rf"{MOUNTPOINT}/([\w-]+)", command)


def _is_complete(command: str) -> bool:
    if here_document := re.match(r".*<<(\w+)\n", command):
        return command.endswith(f"\n{here_document[1]}\n")
    try:
        shlex.split(command, comments=True)
    except ValueError:
        return False
    return True


def _objects(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for member in value:
            yield from _objects(member)


@dataclasses.dataclass
class Command:
    """A server's command line. The words that are JSON objects are kept parsed."""

    variables: dict[str, str]
    words: list[Any]

    @classmethod
    def parse(cls, text: str, revision: str = REVISION) -> "Command":
        words = [word.replace("${REVISION:?}", revision) for word in shlex.split(text, comments=True) if word != "..."]
        variables = {}
        while match := re.fullmatch(r"([A-Z_]+)=(.*)", words[0]):
            variables[match[1]] = match[2]
            words.pop(0)
        return cls(variables, [json.loads(word) if word.startswith("{") else word for word in words])

    def update_json(self, member: str, values: Mapping[str, object]) -> None:
        """Sets `values` in the JSON objects that have `member`."""
        for each in _objects(self.words):
            if member in each:
                each.update(values)

    def arguments(self) -> list[str]:
        return [json.dumps(word) if isinstance(word, dict) else str(word) for word in self.words]
