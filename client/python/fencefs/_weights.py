"""Tells weights apart: by their commit on the hub, or by samples of their files.

The samples of a safetensors file are its header and at least 512 bytes from the middle of every tensor. For 139,000 tensors, as Kimi K2
has, that takes 1.0 to 1.5 s, or 2 to 3 s with a cold page cache (sparse files, an idle virtual machine with an AMD EPYC processor).

Reading all weights would take too long. The identity also covers the whole of the model's configuration,
of its settings for quantisation and preprocessors, of its `.py` files, and of the KV scales that SGLang's
`--quantization-param-path` names. A change of any other file is not noticed.
"""

import collections
import contextlib
import hashlib
import os
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

_CONFIGS_0_3_0 = ("config.json", "hf_quant_config.json", "params.json")
_CONFIGS = (*_CONFIGS_0_3_0, "adapter_config.json", "model.safetensors.index.json", "quantize_config.json", "quant_config.json",
            "quantization_config.json", "preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json")
_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_TEXTS = (".json", ".py")
_PIECE_BYTES = 512
# Tensors whose names differ only in numbers are of one kind. A rare kind gets many pieces, since it may be several matrices in one.
_PIECES_PER_KIND, _MOST_PIECES_PER_TENSOR = 1024, 128
_PIECES_WITHOUT_HEADER = 1024
# The limit of the safetensors format.
_MOST_HEADER_BYTES = 100_000_000
# A tensor's name, start and end in the header. The JSON parser takes several times as long, which counts with 140,000 tensors.
_TENSOR = re.compile(rb'"([^"]*+)"\s*+:\s*+\{(?:[^"{}]*+"(?!data_offsets)[^"]*+")*+[^"{}]*+'
                     rb'"data_offsets"\s*+:\s*+\[\s*+(\d{1,19})\s*+,\s*+(\d{1,19})\s*+\]')
_FORMATS_OF_FILES = ("auto", "hf", "safetensors", "layered", "fastsafetensors", "instanttensor", "runai_streamer",
                     "runai_streamer_sharded", "sharded_state", "presharded")
# These read other files than a model's safetensors files, which may hold other weights.
_FORMATS_OF_PICKLES = ("pt", "npcache")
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
    return f"sampled {_sample(Path(model))}" if os.path.exists(model) else _commit(model, revision, config)


def identify_as_0_3_0(model: object, revision: str | None) -> str | None:
    if isinstance(model, str) and os.path.exists(model):
        return f"sampled {_sample_as_0_3_0(Path(model))}"
    return identify(model, revision)


def was_known_to_0_3_0(model: object) -> bool:
    """Whether version 0.3.0 knew as much of these weights: they are a hub's commit, or this host has no files of them."""
    if not isinstance(model, str) or not os.path.exists(model):
        return True
    return _is_snapshot(model) or not any(path.suffix in _SUFFIXES for path in _files(Path(model)))


def doubt(model: object, revision: str | None, load_format: object = None, config: str = "config.json") -> str | None:
    """Why `identify` may not tell these weights from others, or None if it does."""
    if load_format in _FORMATS_OF_PICKLES:
        if isinstance(model, str) and os.path.exists(model) and not _is_snapshot(model):
            return f"the load format {load_format} reads files that have no safetensors header"
    elif load_format not in (None, *_FORMATS_OF_FILES):
        return f"the load format {load_format} does not read them from the model's files"
    if not isinstance(model, str) or not os.path.exists(model):
        return None if identify(model, revision, config) else f"{model} is neither a path on this host nor in the hub's cache"
    if not _is_snapshot(model) and not any(path.suffix == ".safetensors" for path in _files(Path(model))):
        return f"{model} has no safetensors files"
    return None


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


def _files(model: Path) -> list[Path]:
    return sorted(path for path in model.iterdir() if path.is_file()) if model.is_dir() else [model]


def _identifying_files(model: Path) -> list[Path]:
    """The weights, the configuration and the model's own code. A path that names one file stands for that file."""
    return [path for path in _files(model) if path.suffix in (*_SUFFIXES, ".py") or path.name in _CONFIGS or path == model]


def _sample(model: Path) -> str:
    """Hashes pieces of every tensor, and the other files whole. Times are left out, since copies must agree."""
    hashed, files = hashlib.sha256(), _identifying_files(model)
    for path in (path for path in files if path.suffix in _TEXTS):
        # The engine does not use a file that is closed to it.
        with contextlib.suppress(PermissionError):
            hashed.update(path.read_bytes())
    tensors: dict[Path, list[tuple[bytes, int, int]]] = {}
    for path in (path for path in files if path.suffix not in _TEXTS):
        size = path.stat().st_size
        hashed.update(f"{size} ".encode())
        # A trainer's files beside the weights may be closed to the engine, which then does not load them either.
        with contextlib.suppress(PermissionError):
            header, tensors[path] = _read_header(path, size)
            hashed.update(header)
    kinds = collections.Counter(kind for each in tensors.values() for kind, _, _ in each)
    counts = {kind: max(1, min(_PIECES_PER_KIND // count, _MOST_PIECES_PER_TENSOR)) for kind, count in kinds.items()}
    for path, each in tensors.items():
        pieces = [piece for kind, start, end in each for piece in _spread(start, end, counts[kind])]
        hashed.update(_read(path, pieces or _spread(0, path.stat().st_size, _PIECES_WITHOUT_HEADER)))
    return hashed.hexdigest()[:16]


def _read_header(path: Path, size: int) -> tuple[bytes, list[tuple[bytes, int, int]]]:
    """The header of a safetensors file, and the kind, start and end of each tensor. Nothing for any other file."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if path.suffix != ".safetensors" or length > min(size - 8, _MOST_HEADER_BYTES):
            return b"", []
        header = file.read(length)
    data = 8 + length
    tensors = [(name.translate(None, b"0123456789"), data + int(start), data + int(end)) for name, start, end in _TENSOR.findall(header)]
    return (header, tensors) if all(0 <= start <= end <= size for _, start, end in tensors) else (b"", [])


def _spread(start: int, end: int, count: int) -> list[tuple[int, int]]:
    """The offset and length of a piece in the middle of each of `count` equal parts."""
    length = end - start
    if length <= count * _PIECE_BYTES:
        return [(start, length)] if length else []
    return [(start + length * (2 * part + 1) // (2 * count) - _PIECE_BYTES // 2, _PIECE_BYTES) for part in range(count)]


def _read(path: Path, pieces: list[tuple[int, int]]) -> bytes:
    with path.open("rb", buffering=0) as file:
        descriptor = file.fileno()
        # The kernel then fetches all pieces at once, and not one after another.
        with contextlib.suppress(OSError):
            for offset, length in pieces:
                os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_WILLNEED)
        return b"".join([os.pread(descriptor, length, offset) for offset, length in pieces])


def _sample_as_0_3_0(model: Path) -> str:
    """64 evenly spaced pieces of 4 KiB. They often miss the attention of a mixture of experts."""
    hashed, files = hashlib.sha256(), _files(model)
    sizes = {path: path.stat().st_size for path in files if path.suffix in _SUFFIXES}
    for path in files:
        if path.name in _CONFIGS_0_3_0:
            hashed.update(path.read_bytes())
    step = max(4096, sum(sizes.values()) // 64)
    offset = 0
    for path, size in sizes.items():
        hashed.update(f"{size} ".encode())
        with contextlib.suppress(PermissionError), path.open("rb", buffering=0) as file:
            for start in range(offset, size, step):
                hashed.update(os.pread(file.fileno(), 4096, start))
        offset = (offset - size) % step
    return hashed.hexdigest()[:16]
