"""Finds the options of an engine that belong in its name: all that are set, unless they are declared harmless."""

import contextlib
import dataclasses
import functools
import json
import typing
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, NamedTuple

from fencefs import _namespace


class Section:
    """The fields of one class of an engine's configuration, or the members of an option that is a JSON object.

    always: The name has these whatever their value, either as they are or through what follows from them.
    when_set: The name has these if they differ from their defaults. So it does with a field that is not declared at all.
    harmless: These cannot change a block, or only by rounding, as the size of a batch does. Some follow from other fields.
    """

    def __init__(self, always: str = "", when_set: str = "", harmless: str = "") -> None:
        self.harmless = frozenset(harmless.split())
        self.left_out = self.harmless | frozenset(always.split())
        self.declared = self.left_out | frozenset(when_set.split())


# By the name of the field that holds each section. The whole configuration has the name "".
Sections = Mapping[str, Section]


class _Field(NamedTuple):
    name: str
    # Is called only for the few fields that need it, since an engine's factory may do much.
    default: Callable[[], Any] = lambda: None
    annotation: Any = None


def those_set(config: object, sections: Sections, ignored: Container[str] = ()) -> dict[str, Any]:
    """The options that the name needs, by their dotted paths. `ignored` has the paths of those that do not matter in this engine."""
    # The name's description is logged, and an option's text may be a secret.
    return {path: value if isinstance(value, int | float) else _namespace.digest(_text(value))
            for path, value in _changed(config, sections, "", "") if path not in ignored}


def undeclared(kind: type, sections: Sections, name: str = "") -> list[str]:
    """The fields of an engine's class, and of its sections, that no list has."""
    found = []
    for field in _fields(kind):
        if field.name in sections:
            found += [path for inner in _classes(field.annotation) for path in undeclared(inner, sections, field.name)]
        elif field.name not in sections[name].declared:
            found.append(f"{kind.__name__}.{field.name}")
    return found


def _changed(config: Any, sections: Sections, name: str, prefix: str) -> Iterator[tuple[str, Any]]:
    if isinstance(config, str):
        with contextlib.suppress(ValueError):
            config = json.loads(config)
    if config is None:
        return
    values: Mapping[str, Any]
    if fields := _fields(type(config)):
        values = {field.name: getattr(config, field.name, None) for field in fields}
    else:
        values = config if isinstance(config, Mapping) else getattr(config, "__dict__", {"value": config})
        fields = [_Field(member) for member in values]
    for field in fields:
        value = values[field.name]
        if field.name in sections:
            yield from _changed(value, sections, field.name, f"{prefix}{field.name}.")
        elif field.name not in sections[name].left_out and _text(value) != _text(field.default()):
            yield f"{prefix}{field.name}", value


def _text(value: object) -> str:
    return _namespace.describe({"value": value})


def _fields(kind: Any) -> list[_Field]:
    """Those of a dataclass, as vLLM's are, or of a msgspec Struct, as SGLang's is. Any other class has none."""
    if dataclasses.is_dataclass(kind):
        fields, missing = dataclasses.fields(kind), dataclasses.MISSING
    elif hasattr(kind, "__struct_fields__"):
        import msgspec

        fields, missing = msgspec.structs.fields(kind), msgspec.NODEFAULT
    else:
        return []
    return [_Field(field.name, functools.partial(_default, field, missing), field.type) for field in fields]


def _default(field: Any, missing: object) -> Any:
    if field.default_factory is not missing:
        return field.default_factory()
    # A pydantic Field holds the default.
    if hasattr(field.default, "get_default"):
        return field.default.get_default(call_default_factory=True, validated_data={})
    return None if field.default is missing else field.default


def _classes(annotation: Any) -> list[type]:
    """The classes with fields in an annotation such as `LoRAConfig | None`."""
    if isinstance(annotation, type):
        return [annotation] if _fields(annotation) else []
    return [kind for argument in typing.get_args(annotation) for kind in _classes(argument)]
