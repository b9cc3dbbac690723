"""Watches vLLM's engine core for new weights and for LoRA adapters, since vLLM tells a tier of neither.

After an `update_config` that changes more than the model's path, every update gives a private namespace.
So it does after a call that may have changed the model, even if the weights are reloaded.
A `tag` excuses a function that is passed to `apply_model` or `collective_rpc`.
"""

import contextlib
import functools
import os
import re
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from fencefs import _callers, _namespace, _weights
from fencefs._updates import Updates
from fencefs._vllm_loras import Loras
from fencefs._vllm_peers import Peers

# The workers' methods that are known to leave the weights and the model as they are. Any other one ends the name.
_HARMLESS_CALLS = frozenset("""
    check_health checkpoint_prepare checkpoint_restore compile_or_warm_up_model compute_weight_checksums execute_dummy_batch
    flush_aux_output get_compilation_match_table get_encoder_timing_stats get_kv_cache_layer_configs get_kv_connector_handshake_metadata
    get_model_inspection get_supported_kv_cache_layouts get_supported_tasks has_incomplete_weight_update init_weight_transfer_engine
    list_loras notify_kv_cache_ready pin_lora probe_forward profile release_late_interaction_query_cache remove_lora reset_encoder_cache
    reset_mm_cache save_sharded_state save_tensorized_model set_kv_cache_reclaimable shutdown shutdown_weight_transfer_engine
    supports_draft_weight_updates synchronize_device wake_up
""".split())
# The names of methods and functions that are updates of the weights.
_CHANGES_WEIGHTS = re.compile(r"_*(update|reload|load|reset|sync)_\w*(weights\w*|weight|params?)|finish_weight_update")

def _wrap(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Keeps the method's signature, by which the engine core decodes the arguments."""
    return functools.update_wrapper(functools.partial(wrapper, method), method)

def _only_model(overrides: Any) -> str | None:
    """The model that the argument of `update_config` names, if it changes nothing else."""
    match overrides:
        case {"model_config": {"model": str(model), **other_options}, **other_sections} if not (other_options or other_sections):
            return model
    return None

class EngineWeights:
    """Made while vLLM creates the tier. It wraps public methods of the engine core that is doing so.

    vLLM has no hook that gives a tier the core or the configuration, so they are taken from the callers' variables.
    """

    def __init__(self, spec: Any, has_lora_suffixes: bool, has_tag: bool, trusts_peers: bool) -> None:
        """`spec` is vLLM's OffloadingSpec."""
        self.config = _callers.find("vllm_config", "model_config")
        self.identity: str | None = None
        self.updates: Updates | None = None
        self._has_lora_suffixes = has_lora_suffixes
        self._has_tag = has_tag
        self._warned_calls: set[str] = set()
        self._loras = Loras(has_tag)
        # By the id of each request with a LoRA adapter: vLLM's LoRARequest, and the suffix.
        self._suffixes: dict[str, tuple[Any, Future[str | None]]] = {}
        self._running: set[str] = set()
        self._has_blocks = False
        self._peers: Peers | None = None
        # What the workers would load again. The model is None once their configuration is not known any more.
        self._model: str | None = None
        self._revision: str | None = None
        if self.config is not None:
            self._model, self._revision = self.config.model_config.model, self.config.model_config.revision
            self.identity = _weights.identify(self._model, self._revision)
        core = _callers.find("self", "preprocess_add_request")
        self._is_blind = core is None or self.config is None
        if self._is_blind:
            cause = f"vLLM's {'configuration' if self.config is None else 'engine core'} was not found, so updates and options are not seen"
            # A program that drives the tier with a stand-in for the spec has no engine, and so no weights.
            if has_tag or not hasattr(spec, "get_manager"):
                _namespace.warn_of_unknown("vllm", cause)
            else:
                self.updates = Updates("vllm", uuid.uuid4().hex, None, None)
                self.updates.keep_private(f"{cause}, and the adapter has no tag")
            return
        self.updates = Updates("vllm", uuid.uuid4().hex, self._model, self.identity)
        # Under a MultiConnector, `self.config` is a copy that names only one connector.
        if not trusts_peers and hasattr(core, "vllm_config"):
            self._peers = Peers(core, core.vllm_config, spec.config.cache.tokens_per_hash)
        wrappers: dict[str, Callable[..., Any]] = {
            "collective_rpc": self._call_workers, "sleep": self._sleep, "add_lora": self._add_lora, "add_request": self._add_request}
        for name, wrapper in wrappers.items():
            if hasattr(core, name):
                setattr(core, name, _wrap(getattr(core, name), wrapper))

    def may_store(self, request_id: str) -> bool:
        """False if the request's blocks may come from the weights of another engine."""
        return self._peers is None or self._peers.is_own(request_id)

    def is_hashing(self, request_id: str) -> bool:
        """Whether `suffix` would wait for the digest of the request's LoRA adapter."""
        return request_id in self._suffixes and not self._suffixes[request_id][1].done()

    def suffix(self, request_id: str) -> str | None:
        """What follows the request's keys in their names. None if they must stay off the disk."""
        return self._suffixes[request_id][1].result() if request_id in self._suffixes else ""

    def close(self) -> None:
        self._loras.close()

    def check_lora(self, request_id: str) -> None:
        """Call it before a put. A worker may have read the request's LoRA adapter after the request came, and found other files."""
        if request_id in self._suffixes:
            lora = self._suffixes[request_id][0]
            self._suffixes[request_id] = (lora, self._loras.suffix(lora))

    def begin(self, request_id: str) -> None:
        self._running.add(request_id)
        self._has_blocks = True

    def end(self, request_id: str) -> None:
        self._running.discard(request_id)
        self._suffixes.pop(request_id, None)
        if self._peers is not None:
            self._peers.end(request_id)

    def set_has_blocks(self, has_blocks: bool) -> None:
        """Whether vLLM's memory has blocks: true after a put, false after a reset."""
        self._has_blocks = has_blocks
        if self._is_blind and not has_blocks and self.updates is not None:
            # A reset is then the only sign of an update.
            self.updates.record_unknown()

    def _call_workers(self, call: Callable[..., Any], method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None) -> Any:
        assert self.updates is not None
        options = kwargs or {}
        if method == "reload_weights" and not args and options.keys() <= {"weights_path"}:
            with self._reloading(options.get("weights_path")):
                return call(method, timeout, args, kwargs)
        if method == "update_config":
            # Until the call has succeeded, the workers may have either configuration.
            is_known, self._model = self._model is not None, None
            if is_known and (model := _only_model(args[0] if args else options.get("overrides"))):
                result = call(method, timeout, args, kwargs)
                self._model = model
                return result
        is_update = _CHANGES_WEIGHTS.fullmatch(method if isinstance(method, str) else getattr(method, "__name__", ""))
        if not is_update and self._keeps_name(method):
            return call(method, timeout, args, kwargs)
        try:
            return call(method, timeout, args, kwargs)
        finally:
            # Also a call that fails may have changed some tensors. Any but an update may have changed what no reload restores.
            if is_update:
                self.updates.record_unknown()
            else:
                self.updates.keep_private()

    @contextlib.contextmanager
    def _reloading(self, path: str | None) -> Iterator[None]:
        assert self.updates is not None
        if self._model is not None:
            if path is not None:
                self._model, self._revision = path, None
            self.updates.begin(self._model)
        model = None
        try:
            yield
            model = self._model
        finally:
            self.updates.record(model, self._revision, self.config.load_config.load_format, not (self._has_blocks or self._running))

    def _keeps_name(self, method: Any) -> bool:
        """A caller's function that runs in the workers may change the weights, or only read them. A tag vouches for what it does."""
        if isinstance(method, str) and method in _HARMLESS_CALLS:
            return True
        is_function = method == "apply_model" or not isinstance(method, str)
        call = "a function that was passed to apply_model or collective_rpc" if is_function else f"the workers' method {method}"
        if call not in self._warned_calls:
            self._warned_calls.add(call)
            if is_function and self._has_tag:
                _namespace.warn_of_unknown("vllm", f"{call} may change them")
            else:
                _namespace.warn_of_private("vllm", f"{call} may change them" + is_function * ", and the adapter has no tag")
        return is_function and self._has_tag

    def _sleep(self, call: Callable[..., Any], level: int = 1, *others: Any, **options: Any) -> Any:
        """Level 2 discards the weights, and nothing forces the caller to load them again."""
        assert self.updates is not None
        if level < 2:
            return call(level, *others, **options)
        updates, result = self.updates, call(level, *others, **options)
        # With a future, the sleep begins when the running requests have ended.
        if isinstance(result, Future):
            result.add_done_callback(lambda _: updates.discard())
        else:
            updates.discard()
        return result

    def _add_lora(self, call: Callable[..., Any], lora_request: Any) -> Any:
        if not self._has_lora_suffixes:
            return call(lora_request)
        # Local files may change while the workers read them. An adapter from a hub is not here before that.
        if os.path.exists(os.path.expanduser(lora_request.lora_path)):
            self._loras.suffix(lora_request)
        is_added = call(lora_request)
        self._loras.suffix(lora_request)
        return is_added

    def _add_request(self, call: Callable[..., Any], request: Any, *others: Any, **options: Any) -> Any:
        if request.lora_request is not None and self._has_lora_suffixes:
            self._suffixes[request.request_id] = (request.lora_request, self._loras.suffix(request.lora_request))
        if self._peers is not None:
            self._peers.begin(request)
        return call(request, *others, **options)
