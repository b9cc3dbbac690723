"""Watches vLLM's engine core for new weights and for LoRA adapters, since vLLM tells a tier of neither."""

import contextlib
import dataclasses
import functools
import os
import re
import uuid
from collections.abc import Callable
from typing import Any

from fencefs import _callers, _namespace, _weights
from fencefs._cache import logger
from fencefs._updates import Updates

# The workers' methods that change weights, and the names that trainers give to those of their worker extensions.
_CHANGES_WEIGHTS = re.compile(r"_*(update|reload|load|reset|sync)_\w*(weights\w*|weight|params?)|finish_weight_update")
_LORA_CONFIG = "adapter_config.json"


@dataclasses.dataclass
class _Lora:
    times: object
    weights: str | None
    suffix: str | None


def _wrap(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Keeps the method's signature, by which the engine core decodes the arguments."""
    return functools.update_wrapper(functools.partial(wrapper, method), method)


class EngineWeights:
    """Made while vLLM creates the tier. It wraps three public methods of the engine core that is doing so."""

    def __init__(self, has_lora_suffixes: bool, has_tag: bool) -> None:
        self.config = _callers.find("vllm_config", "model_config")
        self.identity: str | None = None
        self.updates: Updates | None = None
        self._has_lora_suffixes, self._has_tag = has_lora_suffixes, has_tag
        self._has_warned_of_functions = False
        self._loras: dict[tuple[str, str], _Lora] = {}
        # By the id of each request with a LoRA adapter: vLLM's LoRARequest, and the suffix.
        self._suffixes: dict[str, tuple[Any, str | None]] = {}
        self._running: set[str] = set()
        self._has_blocks = False
        if self.config is None:
            return
        self._model, self._revision = self.config.model_config.model, self.config.model_config.revision
        self.identity = _weights.identify(self._model, self._revision)
        if (core := _callers.find("self", "preprocess_add_request")) is None:
            _namespace.warn_of_unknown("vllm", "vLLM's engine core was not found, so updates in place and LoRA adapters are not seen")
            return
        if self.config.parallel_config.worker_extension_cls:
            _namespace.warn_of_unknown("vllm", "a worker extension may change them by a method whose name does not say so")
        self.updates = Updates("vllm", uuid.uuid4().hex, self._model, self.identity)
        core.collective_rpc = _wrap(core.collective_rpc, self._call_workers)
        core.add_lora = _wrap(core.add_lora, self._add_lora)
        core.add_request = _wrap(core.add_request, self._add_request)

    def suffix(self, request_id: str) -> str | None:
        """What follows the request's keys in their names. None if they must stay off the disk."""
        return self._suffixes.get(request_id, (None, ""))[1]

    def check_lora(self, request_id: str) -> None:
        """Call it before a put. A worker may have read the request's LoRA adapter after the request came, and found other files."""
        if request_id in self._suffixes:
            lora = self._suffixes[request_id][0]
            self._suffixes[request_id] = (lora, self._suffix_of(lora))

    def begin(self, request_id: str) -> None:
        self._running.add(request_id)
        self._has_blocks = True

    def end(self, request_id: str) -> None:
        self._running.discard(request_id)
        self._suffixes.pop(request_id, None)

    def set_has_blocks(self, has_blocks: bool) -> None:
        """Whether vLLM's memory has blocks: true after a put, false after a reset."""
        self._has_blocks = has_blocks

    def _call_workers(self, call: Callable[..., Any], method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None) -> Any:
        name = method if isinstance(method, str) else getattr(method, "__name__", "")
        is_function = method == "apply_model" or not isinstance(method, str)
        if not (_CHANGES_WEIGHTS.fullmatch(name) or is_function and self._moves_after_function()):
            return call(method, timeout, args, kwargs)
        assert self.updates is not None
        options, model = kwargs or {}, None
        if is_from_files := method == "reload_weights" and not args and options.keys() <= {"weights_path"}:
            if options.get("weights_path") is not None:
                self._model, self._revision = options["weights_path"], None
            self.updates.begin(self._model)
        try:
            result = call(method, timeout, args, kwargs)
            model = self._model if is_from_files else None
            return result
        finally:
            # An update that fails may have changed some tensors.
            self.updates.record(model, self._revision, self.config.load_config.load_format, not (self._has_blocks or self._running))

    def _moves_after_function(self) -> bool:
        """A caller's function that runs in the workers may change the weights, or only read them. A tag vouches for what it does."""
        if not self._has_warned_of_functions:
            self._has_warned_of_functions = True
            cause = "a function that was passed to apply_model or collective_rpc may change them"
            if self._has_tag:
                _namespace.warn_of_unknown("vllm", cause)
            else:
                _namespace.warn_of_private("vllm", f"{cause}, and the adapter has no tag")
        return not self._has_tag

    def _add_lora(self, call: Callable[..., Any], lora_request: Any) -> Any:
        name, path = lora_request.lora_name, os.path.expanduser(lora_request.lora_path)
        before = _weights.file_times(path)
        is_added = call(lora_request)
        if self._suffix_of(lora_request) and _weights.file_times(path) != before:
            self._keep_off_disk(name, path)
        return is_added

    def _add_request(self, call: Callable[..., Any], request: Any, *others: Any, **options: Any) -> Any:
        if request.lora_request is not None:
            self._suffixes[request.request_id] = (request.lora_request, self._suffix_of(request.lora_request))
        return call(request, *others, **options)

    def _suffix_of(self, request: Any) -> str | None:
        """vLLM's keys have only a LoRA adapter's name and path."""
        if not self._has_lora_suffixes:
            return ""
        name, path = request.lora_name, os.path.expanduser(request.lora_path)
        times, known = _weights.file_times(path), self._loras.get((name, path))
        if known is not None and (known.times == times or known.suffix is None):
            return known.suffix
        weights, cause = None, f"the files at {path} cannot be read"
        with contextlib.suppress(OSError):
            weights, cause = _weights.identify(path, None, _LORA_CONFIG), _weights.doubt(path, None, config=_LORA_CONFIG) or ""
        if known is None:
            suffix = f".{_namespace.digest(weights)}" if weights else ""
            known = self._loras[name, path] = _Lora(times, weights, suffix)
            if weights:
                _namespace.log("vllm", f"fencefs keys that end in {suffix}: the LoRA adapter {name} at {path}, {weights}")
            if cause:
                _namespace.warn_of_unknown("vllm", f"of the LoRA adapter {name}, {cause}")
        elif weights != known.weights:
            self._keep_off_disk(name, path)
        known.times = times
        return known.suffix

    def _keep_off_disk(self, name: str, path: str) -> None:
        """A worker reads the files again whenever it has dropped the adapter, and vLLM keeps the old blocks under the same keys."""
        self._loras[name, path].suffix = None
        logger.warning("the files of the LoRA adapter %s at %s have changed, so its requests do not use the disk tier until vLLM "
                       "restarts: load new weights from a new path", name, path)
