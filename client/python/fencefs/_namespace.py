"""Names the directory of an engine's values after everything that is known to decide their bytes."""

import dataclasses
import hashlib
import json
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from fencefs._cache import Directories, logger

LEGACY, PREVIOUS, WITHOUT_OPTIONS = "0.2.0", "0.3.0", "0.4.0"
"""As the option `namespace`: the names that these versions of the adapters used."""

DERIVED = (None, PREVIOUS, WITHOUT_OPTIONS)
"""The values of the option `namespace` with which the name follows from the engine."""

_LOOKUP_SECONDS = 10.0


class Namespace(NamedTuple):
    name: str | None
    description: str | None
    """The text that the name is a digest of. None for a name that the operator gave."""


class Facts(NamedTuple):
    model: str | None
    """For the readable part of the name."""
    members: Mapping[str, Any]


def choose(engine: str, model: str | None, facts: Mapping[str, Any], tag: object, given: str | None, legacy: str) -> Namespace:
    """The namespace for `facts` and the options `tag` and `namespace` (`given`). Logs what it stands for."""
    if tag is not None and not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}")
    if given not in DERIVED:
        if tag is not None:
            raise ValueError("give either tag or namespace: a tag is part of the name that namespace replaces")
        name = legacy if given == LEGACY else given
        log(engine, f"fencefs namespace {name}: set by the option namespace, so other models and layouts are not kept out of it")
        return Namespace(name, None)
    namespace = _derive(engine, model, facts, tag)
    log(engine, f"fencefs namespace {namespace.name}: {namespace.description}")
    return namespace


def _derive(engine: str, model: str | None, facts: Mapping[str, Any], tag: object) -> Namespace:
    description = describe({"engine": engine, **facts, "tag": tag})
    label = re.sub(r"[^\w.-]+", "_", model or "", flags=re.ASCII)[-48:].strip("_.")
    return Namespace("_".join(filter(None, (engine, label, digest(description)))), description)


class Naming:
    """The namespaces of one engine: at its start, and after updates of its weights. `options` are the adapter's."""

    def __init__(self, engine: str, options: Mapping[str, Any], legacy: str, facts: Facts, previous: Callable[[], Facts],
                 was_right: bool, sampled: Iterable[object] = (), engine_options: Mapping[str, Any] | None = None) -> None:
        """`previous` gives the facts as version 0.3.0 saw them. If they were right, values that are stored under them stay in use.

        `sampled` are the models, and the like, whose files the facts stand for. `engine_options` are those that the engine has
        set and the facts lack.
        """
        self.sampled = list(sampled)
        self._engine, self._tag, self._given, self._legacy = engine, options.get("tag"), options.get("namespace"), legacy
        self.is_derived = self._given in DERIVED
        self._facts = facts
        if self._given == PREVIOUS:
            self._facts = previous()
            warn_of_unknown(engine, f'the names of "{PREVIOUS}" can miss a fine-tune, and know no LoRA adapter')
        elif self._given is None and engine_options:
            self._facts = Facts(facts.model, {**facts.members, "options": engine_options})
        elif self.is_derived and was_right:
            old = previous()
            name = _derive(engine, *old, self._tag).name or ""
            if name != _derive(engine, *facts, self._tag).name and _is_on_a_drive(options.get("path", ()), name):
                self._facts = old
        if self._given in (PREVIOUS, WITHOUT_OPTIONS) and engine_options:
            warn(engine, f'the fencefs names of "{self._given}" lack {", ".join(engine_options)}. Give the adapter a new tag whenever one '
                 "of these options changes")

    def after(self, updates: str | None) -> Namespace:
        facts = {**self._facts.members, "updates": updates}
        return choose(self._engine, self._facts.model, facts, self._tag, self._given, self._legacy)


def _is_on_a_drive(path: Directories, name: str) -> bool:
    found: list[bool] = []
    directories = [os.path.join(each, name) for each in ([path] if isinstance(path, str | os.PathLike) else path)]
    # On a thread, since a daemon may not answer.
    lookup = threading.Thread(target=lambda: found.append(any(map(os.path.isdir, directories))), name="fencefs-names", daemon=True)
    lookup.start()
    lookup.join(_LOOKUP_SECONDS)
    return any(found)


def warn_of_unknown(engine: str, cause: str) -> None:
    _logger(engine).warning("fencefs cannot tell when the weights change: %s. Give the adapter a new tag whenever they do, or clear "
                            "the tenant while no engine serves", cause)


def warn_of_private(engine: str, cause: str) -> None:
    _logger(engine).warning("fencefs cannot tell which weights the engine has: %s. So its derived namespace is one that no other "
                            "engine or later start shares", cause)


def warn(engine: str, message: str) -> None:
    _logger(engine).warning("%s", message)


def log(engine: str, message: str) -> None:
    _logger(engine).info("%s", message)


def _logger(engine: str) -> logging.Logger:
    """vLLM and LMCache configure only their own loggers, and a message to ours would then be lost."""
    is_shown = logger.isEnabledFor(logging.INFO) and logger.hasHandlers()
    return logger if is_shown else logging.getLogger(f"{engine}.fencefs")


def describe(facts: Mapping[str, Any]) -> str:
    """One line of JSON that is equal in every process that has these facts."""
    return json.dumps(_plain(facts), sort_keys=True)


def digest(description: str, digits: int = 16) -> str:
    return hashlib.sha256(description.encode()).hexdigest()[:digits]


def settings(source: object, names: Iterable[str]) -> dict[str, Any]:
    """Those of the named attributes, and of all data types, that `source` has set. The engines add data types with most releases."""
    values = {name: getattr(source, name, None) for name in (*names, *(name for name in dir(source) if name.endswith("dtype")))}
    return {name: value for name, value in values.items() if value and not (name.endswith("dtype") and callable(value))}


def _plain(value: Any) -> Any:
    """`value` in JSON's types, without None members, addresses, or the order of a set."""
    if value is None or isinstance(value, str | int | float):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {str(name): _plain(member) for name, member in value.items() if member is not None}
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=str)
    if isinstance(value, list | tuple):
        return [_plain(member) for member in value]
    return re.sub(r" at 0x[0-9a-f]+", "", str(value)).removeprefix("torch.")
