"""Watches SGLang's scheduler for new weights, since SGLang does not tell a storage backend of them."""

import functools
import uuid
from typing import Any

from fencefs import _callers, _namespace, _weights
from fencefs._sglang_release import weight_updater
from fencefs._updates import Updates

# On SGLang's updater class: the result of `watch`, for a backend that is attached again.
_WATCHED = "fencefs_watched"


def watch(server: Any) -> tuple[str | None, Updates | None]:
    """What identifies the weights of this process's start, and their updates. `server` is SGLang's ServerArgs, or None."""
    if not getattr(server, "model_path", None):
        return None, None
    try:
        updater = weight_updater()
    except ImportError as error:
        _namespace.warn_of_unknown("sglang", f"updates in place are not seen, since {error}")
        return None, None
    if _WATCHED not in vars(updater):
        if server.hicache_storage_backend != "dynamic":
            _namespace.warn_of_unknown("sglang", "the backend was attached after the start, and has not seen earlier updates")
        ports = _callers.find("port_args", "instance_id")
        weights = _weights.identify(server.model_path, server.revision)
        updates = Updates("sglang", ports and ports.instance_id or uuid.uuid4().hex, server.model_path, weights)
        _wrap(updater, updates, server.revision)
        setattr(updater, _WATCHED, (weights, updates))
    watched: tuple[str | None, Updates] = getattr(updater, _WATCHED)
    return watched


def _wrap(updater: Any, updates: Updates, revision: str | None) -> None:
    flush, end = updater.flush_cache_after_weight_update, updater.end_weight_update
    from_disk = updater.update_weights_from_disk

    @functools.wraps(from_disk)
    def before_load(manager: Any, recv_req: Any) -> Any:
        """The scheduler binds this method at its start, and so does not call it for a backend that is attached later."""
        updates.begin(recv_req.model_path)
        return from_disk(manager, recv_req)

    @functools.wraps(flush)
    def after_update(manager: Any, recv_req: Any, success: bool, message: str) -> Any:
        """Every kind of update calls this once it has changed the weights. Only one from the disk has a path."""
        is_done, message = flush(manager, recv_req, success, message)
        model = getattr(recv_req, "model_path", None) if success else None
        updates.record(model, revision, model and recv_req.load_format, is_memory_empty=is_done and recv_req.flush_cache)
        return is_done, message

    @functools.wraps(end)
    def after_session(manager: Any, recv_req: Any) -> Any:
        """A trainer may also have written straight into the GPU's memory."""
        try:
            return end(manager, recv_req)
        finally:
            updates.record(None, None, None, is_memory_empty=False)

    updater.flush_cache_after_weight_update, updater.end_weight_update = after_update, after_session
    updater.update_weights_from_disk = before_load
