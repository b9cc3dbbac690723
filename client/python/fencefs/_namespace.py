"""Names the directory of an engine's values after everything that is known to decide their bytes."""

import contextlib
import dataclasses
import hashlib
import json
import logging
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fencefs._cache import logger

LEGACY = "0.2.0"
"""As the option `namespace`: the names that this version of the adapters used."""

_WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_SAMPLES, _SAMPLE_BYTES = 64, 4096


class Namespace(NamedTuple):
    name: str | None
    description: str | None
    """The text that the name is a digest of. None for a name that the operator gave."""


def choose(engine: str, model: str | None, facts: Mapping[str, Any], tag: object, given: str | None, legacy: str) -> Namespace:
    """The namespace for `facts` and the options `tag` and `namespace` (`given`). Logs what it stands for."""
    if tag is not None and not isinstance(tag, str):
        raise TypeError(f"tag must be a str, not {type(tag).__name__}")
    if given is not None:
        if tag is not None:
            raise ValueError("give either tag or namespace: a tag is part of the name that namespace replaces")
        name = legacy if given == LEGACY else given
        log(engine, f"fencefs namespace {name}: set by the option namespace, so other models and layouts are not kept out of it")
        return Namespace(name, None)
    description = describe({"engine": engine, **facts, "tag": tag})
    label = re.sub(r"[^\w.-]+", "_", model or "", flags=re.ASCII)[-48:].strip("_.")
    name = "_".join(filter(None, (engine, label, digest(description))))
    log(engine, f"fencefs namespace {name}: {description}")
    return Namespace(name, description)


def log(engine: str, message: str) -> None:
    """vLLM and LMCache configure only their own loggers, and a message to ours would then be lost."""
    is_shown = logger.isEnabledFor(logging.INFO) and logger.hasHandlers()
    (logger if is_shown else logging.getLogger(f"{engine}.fencefs")).info("%s", message)


def describe(facts: Mapping[str, Any]) -> str:
    """One line of JSON that is equal in every process that has these facts."""
    return json.dumps(_plain(facts), sort_keys=True)


def digest(description: str, digits: int = 16) -> str:
    return hashlib.sha256(description.encode()).hexdigest()[:digits]


def settings(source: object, names: Iterable[str]) -> dict[str, Any]:
    """Those of the named attributes, and of all data types, that `source` has set. The engines add data types with most releases."""
    values = {name: getattr(source, name, None) for name in (*names, *(name for name in dir(source) if name.endswith("dtype")))}
    return {name: value for name, value in values.items() if value and not (name.endswith("dtype") and callable(value))}


def weights(model: object, revision: str | None) -> str | None:
    """What tells apart the weights that a model's name has had: the hub's commit, or a digest of samples of the local files."""
    if not isinstance(model, str):
        return None
    if os.path.exists(model):
        return f"sampled {_sample(Path(model))}"
    with contextlib.suppress(ImportError, ValueError):
        from huggingface_hub import try_to_load_from_cache

        # The engine has just fetched this file, to snapshots/COMMIT/config.json.
        if isinstance(config := try_to_load_from_cache(model, "config.json", revision=revision), str):
            return f"commit {Path(config).parent.name}"
    return None


def _sample(model: Path) -> str:
    """Hashes the configuration, and evenly spaced pieces of the weights. Times are left out, since copies must agree."""
    hashed = hashlib.sha256()
    files = sorted(path for path in model.iterdir() if path.is_file()) if model.is_dir() else [model]
    sizes = {path: path.stat().st_size for path in files if path.suffix in _WEIGHT_SUFFIXES}
    for path in files:
        if path.name in ("config.json", "hf_quant_config.json", "params.json"):
            hashed.update(path.read_bytes())
    step = max(_SAMPLE_BYTES, sum(sizes.values()) // _SAMPLES)
    offset = 0
    for path, size in sizes.items():
        hashed.update(f"{size} ".encode())
        # A trainer's files beside the weights may be closed to the engine, which then does not load them either.
        with contextlib.suppress(PermissionError), path.open("rb", buffering=0) as file:
            for start in range(offset, size, step):
                hashed.update(os.pread(file.fileno(), _SAMPLE_BYTES, start))
        offset = (offset - size) % step
    return hashed.hexdigest()[:16]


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
