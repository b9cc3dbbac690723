"""Tells weights apart: by their commit on the hub, or by all bytes of their files.

The identity also covers the model's configuration, its settings for quantisation and preprocessors, its `.py` files, and the KV
scales that SGLang's `--quantization-param-path` names. A change of any other file is not noticed.
"""

import contextlib
import glob
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fencefs import _digests

_CONFIGS = ("config.json", "hf_quant_config.json", "params.json", "adapter_config.json", "quantize_config.json", "quant_config.json",
            "quantization_config.json", "preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json")
_INDEX = ".index.json"
_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_FORMATS_OF_FILES = ("auto", "hf", "safetensors", "layered", "fastsafetensors", "instanttensor", "runai_streamer",
                     "runai_streamer_sharded", "sharded_state", "presharded")
# These read the model's files too, but may choose other ones among them, or convert them.
_FORMATS_OF_OTHER_FILES = ("pt", "gguf", "mistral", "bitsandbytes")
# These copy the weights from another process that has loaded the model.
_FORMATS_OF_PEERS = ("remote_instance", "modelexpress", "model_share", "ipc_cache")


def plain_path(model: Any) -> Any:
    """A model's path or address without trailing slashes. What is no str stays as it is."""
    return model.rstrip("/") or model if isinstance(model, str) else model


def plain_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """An engine's options with plain paths, and with "auto" for each load format that leaves the weights as they are."""
    plain = {name: plain_path(value) for name, value in options.items()}
    if plain.get("load_format") in (*_FORMATS_OF_FILES, *_FORMATS_OF_PEERS):
        plain["load_format"] = "auto"
    return plain


def identify(model: object, revision: str | None, config: str = "config.json") -> str | None:
    """What tells apart the weights that a name or path has had. `config` is a file that the engine has fetched, if from the hub."""
    if not isinstance(model, str):
        return None
    return f"files {_digest(Path(model))}" if os.path.exists(model) else _commit(model, revision, config)


def doubt(model: object, revision: str | None, load_format: object = None, config: str = "config.json") -> str | None:
    """Why `identify` may not tell these weights from others, or None if it does."""
    if load_format not in (None, *_FORMATS_OF_FILES, *_FORMATS_OF_OTHER_FILES):
        return f"the load format {load_format} does not read them from the model's files"
    if not isinstance(model, str) or not os.path.exists(model):
        return None if identify(model, revision, config) else f"{model} is neither a path on this host nor in the hub's cache"
    if not _is_snapshot(model) and not any(path.suffix in _SUFFIXES for path in _identifying_files(Path(model))):
        return f"{model} has no files of weights"
    return None


def of_draft(draft: str | None, draft_revision: str | None, load_format: object, model: object,
             revision: str | None) -> tuple[str | None, str | None]:
    """The identity of a draft model whose files are not those of `model`, and the doubt about its weights."""
    if not draft:
        return None, None
    is_model = plain_path(draft) == plain_path(model) and (os.path.exists(draft) or draft_revision in (None, revision or "main"))
    cause = doubt(draft, revision if is_model else draft_revision, load_format)
    return None if is_model else identify(draft, draft_revision), cause and f"of the draft model, {cause}"


class FileTimes(NamedTuple):
    written: tuple[str, int, int, int]
    """The name, inode, size and modification time. A new owner, group or mode changes none of them."""
    ctime_ns: int


def file_times(model: str) -> list[FileTimes]:
    """Changes whenever a file that `identify` reads does. Empty for a model that is not local."""
    with contextlib.suppress(OSError):
        found = ((path.name, path.stat()) for path in _identifying_files(Path(model)))
        return [FileTimes((name, status.st_ino, status.st_size, status.st_mtime_ns), status.st_ctime_ns) for name, status in found]
    return []


def writes(times: list[FileTimes]) -> list[object]:
    return [each.written for each in times]


class Snapshot:
    """A model just before the engine loads it. Without one, a chmod cannot be told from `cp -p`: both set only a new ctime."""

    def __init__(self, model: str, revision: str | None = None) -> None:
        self.model = model
        self._revision = revision
        self._times = file_times(model)
        self._weights = self._identify()

    def has_same_files(self) -> bool:
        times = file_times(self.model)
        if times == self._times:
            return True
        return writes(times) == writes(self._times) and self._weights is not None and self._identify() == self._weights

    def has_branch_moved(self) -> bool:
        """Whether another process has fetched a new commit into the hub's cache."""
        return not os.path.exists(self.model) and self._weights not in (None, self._identify())

    def _identify(self) -> str | None:
        with contextlib.suppress(OSError):
            return identify(self.model, self._revision)
        return None


def changed_since(model: str, time_ns: int, snapshot: Snapshot | None = None) -> Path | None:
    """A file, link or directory of a local model that was written or put in its place after that time.

    Any new ctime counts, unless the files are still those of the `snapshot`.
    """
    # A hub's commit has the same bytes whenever it is fetched.
    if not os.path.exists(model) or _is_snapshot(model):
        return None
    root = Path(model).absolute()
    files = _identifying_files(root)
    # For weights in an object store, each start of an engine fetches the configuration into a directory.
    if root.is_dir() and not any(path.suffix in _SUFFIXES for path in files):
        return None
    paths = [*files, *_links([root, *files])]
    if snapshot is not None and snapshot.has_same_files():
        # The engine has read the configuration before the snapshot. A modification time alone may lie in the future.
        return _first_with(paths, lambda status: min(status.st_mtime_ns, status.st_ctime_ns) > time_ns)
    if changed := _first_with(paths, lambda status: status.st_ctime_ns > time_ns):
        return changed
    # A rename of a directory sets only its ctime. A new entry, such as a lock file, sets its mtime too.
    status = root.stat()
    return root if status.st_ctime_ns > time_ns and status.st_ctime_ns != status.st_mtime_ns else None


def _first_with(paths: list[Path], is_new: Callable[[os.stat_result], bool]) -> Path | None:
    return next((path for path in paths if is_new(path.lstat()) or path.is_file() and is_new(path.stat())), None)


def _links(paths: list[Path]) -> Iterator[Path]:
    """The symbolic links that the kernel follows to reach these absolute paths."""
    seen: set[Path] = set()
    while paths:
        path = paths.pop()
        for each in {path, *path.parents} - seen:
            seen.add(each)
            if each.is_symlink():
                yield each
                paths.append(Path(os.path.realpath(each.parent), each.readlink()))


def _is_snapshot(model: str) -> bool:
    """Offline, vLLM replaces the name of a hub's model by the directory of its commit."""
    return re.search(r"/snapshots/[0-9a-f]{40}/*$", model) is not None


def _commit(model: str, revision: str | None, config: str) -> str | None:
    with contextlib.suppress(ImportError, ValueError):
        from huggingface_hub import try_to_load_from_cache

        # vLLM pins the commit that it loads. Any other process may move the branch in the cache.
        revision = getattr(revision, "resolved", revision)
        # The file is snapshots/COMMIT/config.json.
        if isinstance(path := try_to_load_from_cache(model, config, revision=revision), str):
            return f"commit {Path(path).parent.name}"
    return None


def _identifying_files(model: Path) -> list[Path]:
    """The weights, the configuration and the model's own code. A path that names one file stands for all parts of that file."""
    if not model.is_dir():
        split = re.fullmatch(r"(.*-)\d+(-of-\d+\.gguf)", model.name)
        return sorted({model, *(model.parent.glob(f"{glob.escape(split[1])}*{split[2]}") if split else ())})
    files = {path for path in model.iterdir() if path.suffix in (*_SUFFIXES, ".py") or path.name in _CONFIGS or path.name.endswith(_INDEX)}
    files |= {model / name for index in files if index.name.endswith(_INDEX) for name in _indexed_names(index)}
    return sorted(path for path in files if path.is_file())


def _indexed_names(index: Path) -> set[str]:
    """The files that an index of tensors names, if some are in other directories."""
    # The engine cannot use an index that is unreadable or malformed either.
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        # Parsing takes long for a model with 140,000 tensors.
        if b"/" in (text := index.read_bytes()):
            return {name for name in json.loads(text)["weight_map"].values() if isinstance(name, str)}
    return set()


def _digest(model: Path) -> str:
    """Times are left out, since copies must agree."""
    digests = {}
    for path in _identifying_files(model):
        # A trainer's files beside the weights may be closed to the engine, which then does not load them either.
        with contextlib.suppress(PermissionError):
            digests[os.path.relpath(path, model)] = _digests.of_file(path)
    return hashlib.sha256(json.dumps(digests).encode()).hexdigest()[:32]
