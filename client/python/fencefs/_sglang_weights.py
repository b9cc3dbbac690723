"""Watches SGLang's scheduler for new weights, since SGLang does not tell a storage backend of them."""

import functools
import inspect
import uuid
from collections.abc import Callable
from typing import Any

from fencefs import _namespace, _startup, _weights
from fencefs._sglang_release import weight_updater
from fencefs._updates import Updates

# On SGLang's updater class: the result of `watch`, for a backend that is attached again.
_WATCHED = "fencefs_watched"
# The updater's methods that are known to leave the weights as they are. Any other public one ends the name.
_HARMLESS_CALLS = ("destroy_weights_update_group", "get_weights_by_name", "init_weights_update_group", "record_weight_version_after_update",
                   "resume_memory_occupation", "save_remote_model", "save_sharded_model")
_READING_CHECKS = ("snapshot", "compare", "checksum", "raw_checksum")
# How SGLang's message begins if an update from the disk has failed before its first tensor, and how it ends after a rollback.
_NOT_BEGUN = ("Failed to get model loader", "Failed to get weights iterator")
_ROLLED_BACK = " back to original weights."


def watch(server: Any, trusts_peers: bool) -> tuple[str | None, Updates | None]:
    """What identifies the weights of this process's start, and their updates. `server` is SGLang's ServerArgs, or None."""
    if not getattr(server, "model_path", None):
        return None, None
    weights, updates = _watch_updater(server)
    if not trusts_peers:
        _distrust_peers(server, updates)
    return weights, updates


def _watch_updater(server: Any) -> tuple[str | None, Updates]:
    try:
        updater = weight_updater()
    except ImportError as error:
        updates = Updates("sglang", _launch(server), None, None)
        updates.keep_private(f"updates in place are not seen, since {error}")
        return None, updates
    if _WATCHED not in vars(updater):
        weights = _weights.identify(server.model_path, server.revision)
        updates = Updates("sglang", _launch(server), server.model_path, weights)
        if server.hicache_storage_backend != "dynamic":
            updates.doubts.append("the backend was attached after the start, and has not seen earlier updates")
        if getattr(server, "weight_cache_mode", None) == "client":
            updates.doubts.append("--weight-cache-mode client takes them from another process")
        _Calls(server, updates).wrap(updater)
        setattr(updater, _WATCHED, (weights, updates))
    watched: tuple[str | None, Updates] = getattr(updater, _WATCHED)
    return watched


def _launch(server: Any) -> str:
    if _startup.sglang_launch is None and getattr(server, "tp_size", 1) > 1:
        _namespace.warn("sglang", "SGLang has not run the plug-in fencefs, so the ranks share no pages in a namespace that only this "
                        "engine uses, and a model with MLA finds none there. If SGLANG_PLUGINS is set, add fencefs to it")
    return _startup.sglang_launch or uuid.uuid4().hex


def _distrust_peers(server: Any, updates: Updates) -> None:
    if getattr(server, "disaggregation_mode", None) == "decode" or getattr(server, "enable_pd_role_switch", False):
        updates.keep_private('a decode server gets its pages from prefill servers, and "peers_have_same_weights" is not true')
    elif getattr(server, "language_only", False) or getattr(server, "enable_mm_global_cache", False):
        _namespace.warn("sglang", "fencefs cannot tell the embeddings that other servers bring from this engine's own, and stores their "
                        "pages under this engine's weights. If these servers always have the same weights, give the fencefs backend "
                        '"peers_have_same_weights": true')


class _Calls:
    """Wraps the public methods of SGLang's updater. Each wrapper is given the method, the updater and the method's arguments.

    The scheduler binds the methods at its start. For a backend that is attached later, only those that the updater calls itself are seen.
    """

    def __init__(self, server: Any, updates: Updates) -> None:
        self._server, self._updates = server, updates
        self._has_flushed = False
        self._batches: int | None = None

    def wrap(self, updater: type) -> None:
        wrappers: dict[str, Callable[..., Any]] = {
            "update_weights_from_disk": self._from_disk, "flush_cache_after_weight_update": self._flush,
            "release_memory_occupation": self._release, "check_weights": self._check}
        for name, method in inspect.getmembers(updater, inspect.isfunction):
            if not name.startswith("_") and name not in _HARMLESS_CALLS:
                setattr(updater, name, _wrapped(method, wrappers.get(name, self._unknown)))

    def _unknown(self, call: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Also a call that fails may have changed some tensors."""
        try:
            return call(*arguments, **keywords)
        finally:
            self._updates.record_unknown()

    def _from_disk(self, call: Callable[..., Any], manager: Any, recv_req: Any) -> Any:
        self._updates.begin(recv_req.model_path)
        self._has_flushed, message = False, ""
        try:
            result = call(manager, recv_req)
            message = getattr(result, "message", "")
            return result
        finally:
            # A rollback reads the files of the old path again.
            is_unchanged = message.startswith(_NOT_BEGUN) or (
                message.endswith(_ROLLED_BACK) and self._updates.are_files_unchanged(self._server.revision))
            if not (self._has_flushed or is_unchanged):
                self._updates.record_unknown()

    def _flush(self, call: Callable[..., Any], manager: Any, recv_req: Any, success: bool, message: str) -> Any:
        """Every kind of update calls this once it has changed the weights. Only one from the disk has a path."""
        is_done, message = call(manager, recv_req, success, message)
        model = getattr(recv_req, "model_path", None) if success else None
        self._note_batches(manager)
        self._updates.record(model, self._server.revision, model and recv_req.load_format, is_memory_empty=is_done and recv_req.flush_cache)
        self._has_flushed = True
        return is_done, message

    def _release(self, call: Callable[..., Any], manager: Any, recv_req: Any) -> Any:
        result = call(manager, recv_req)
        if "weights" in manager.offload_tags and self._server.enable_memory_saver and not self._server.enable_weights_cpu_backup:
            self._note_batches(manager)
            self._updates.discard()
        return result

    def _note_batches(self, manager: Any) -> None:
        """The backend hears nothing of a short request, but may later be given the pages that discarded weights have made for it."""
        batches = getattr(getattr(manager, "scheduler", None), "forward_ct", None)
        if batches != self._batches:
            self._updates.serve()
        self._batches = batches

    def _check(self, call: Callable[..., Any], manager: Any, recv_req: Any) -> Any:
        """The action "reset_tensors" fills the weights with random numbers."""
        return call(manager, recv_req) if recv_req.action in _READING_CHECKS else self._unknown(call, manager, recv_req)


def _wrapped(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(method, *arguments, **keywords)

    return call
