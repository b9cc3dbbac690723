"""Names the directory of an engine's values after everything that is known to decide their bytes."""

import dataclasses
import hashlib
import json
import logging
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from fencefs._cache import logger

# As the option `namespace`, these once asked for the names of those versions. As plain names they would mix all models.
_WITHDRAWN = ("0.2.0", "0.3.0", "0.4.0")


class Namespace(NamedTuple):
    name: str | None
    description: str | None
    """The text that the name is a digest of. None for a name that the operator gave."""


class Facts(NamedTuple):
    model: str | None
    """For the readable part of the name."""
    members: Mapping[str, Any]


def choose(engine: str, model: str | None, facts: Mapping[str, Any], tag: object, given: str | None) -> Namespace:
    """The namespace for `facts` and the options `tag` and `namespace` (`given`). Logs what it stands for."""
    if tag is not None and not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}")
    if given in _WITHDRAWN:
        raise ValueError(f'the names of version {given} are gone, since they could give the blocks of other weights: remove "namespace"')
    if given is not None:
        if tag is not None:
            raise ValueError("give either tag or namespace: a tag is part of the name that namespace replaces")
        log(engine, f"fencefs namespace {given}: set by the option namespace, so other models and layouts are not kept out of it")
        return Namespace(given, None)
    namespace = _derive(engine, model, facts, tag)
    log(engine, f"fencefs namespace {namespace.name}: {namespace.description}")
    return namespace


def _derive(engine: str, model: str | None, facts: Mapping[str, Any], tag: object) -> Namespace:
    description = describe({"engine": engine, **facts, "tag": tag})
    label = re.sub(r"[^\w.-]+", "_", model or "", flags=re.ASCII)[-48:].strip("_.")
    return Namespace("_".join(filter(None, (engine, label, digest(description)))), description)


class Naming:
    """The namespaces of one engine: at its start, and after updates of its weights. `options` are the adapter's."""

    def __init__(self, engine: str, options: Mapping[str, Any], facts: Facts, models: Iterable[object] = (),
                 doubts: Iterable[str | None] = (), engine_options: Mapping[str, Any] | None = None) -> None:
        """`models` are the paths whose files the facts stand for, and `doubts` say why the facts may not tell the weights.

        `engine_options` are those that the engine has set and the facts lack.
        """
        self.engine, self.models, self.doubts = engine, list(models), [cause for cause in doubts if cause]
        self._tag, self._given = options.get("tag"), options.get("namespace")
        self.is_derived, self.has_tag = self._given is None, self._tag is not None
        self._facts = Facts(facts.model, {**facts.members, "options": engine_options or None})

    def after(self, updates: str | None) -> Namespace:
        facts = {**self._facts.members, "updates": updates}
        return choose(self.engine, self._facts.model, facts, self._tag, self._given)


def warn_of_unknown(engine: str, cause: str) -> None:
    _logger(engine).warning("fencefs cannot tell when the weights change: %s. Give the adapter a new tag whenever they do, or clear "
                            "the tenant while no engine serves", cause)


def warn_of_private(engine: str, cause: str) -> None:
    _logger(engine).warning("fencefs cannot tell which weights the engine has: %s. So its derived namespace is one that no other "
                            "engine or later start shares", cause)


def warn_of_missing_tag(engine: str, cause: str) -> None:
    _logger(engine).warning('fencefs cannot tell which weights the engine has: %s. So it shares no values with other engines or later '
                            'starts. To share them, give the adapter a "tag" that you change whenever the weights change', cause)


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
