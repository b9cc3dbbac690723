"""Watches SGLang's radix tree, since SGLang tells a storage backend neither of a reset nor of the end of a request."""

import functools
from collections.abc import Callable
from typing import Any, Self

from fencefs import _callers


class Tree:
    """Wraps public methods of a UnifiedRadixCache. All calls come on the scheduler's thread, in the same order in all TP ranks."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._originals: dict[str, Any] = {}

    @classmethod
    def of_caller(cls) -> Self | None:
        """The tree that is attaching a backend, at the engine's start or later."""
        for variable in ("self", "cache"):
            cache = _callers.find(variable, "write_backup_storage")
            if hasattr(cache, "tree_core"):
                return cls(cache)
        return None

    def after_reset(self, listener: Callable[[], None]) -> None:
        self._wrap("reset", listener)

    def after_request(self, listener: Callable[[Any], None]) -> None:
        """Calls `listener` with each request that has ended and left its pages in the tree."""
        def released(req: Any, *, checkpointed: bool) -> None:
            # An aborted turn of a streaming session has a placeholder instead of a node's number.
            if checkpointed and isinstance(req.last_node, int):
                listener(req)

        def inserted(req: Any, **_: Any) -> None:
            # A streaming session keeps its requests, and leaves only its first prompt in the tree.
            released(req, checkpointed=getattr(req.session, "streaming", False))

        self._wrap("on_release", released)
        if hasattr(self._cache, "checkpoint_into_tree"):
            self._wrap("checkpoint_into_tree", inserted)

    def close(self) -> None:
        for name, method in self._originals.items():
            setattr(self._cache, name, method)
        self._originals.clear()

    def pages_of(self, request: Any) -> list[str]:
        """The keys of the request's prompt and answer, in order."""
        core = self._cache.tree_core
        return [*core.get_prefix_hash_values(request.last_node), *core.get_hash_values(request.last_node)]

    def put_again(self, request: Any, before_put: Callable[[list[str]], None]) -> None:
        """Has SGLang put the request's pages that it has had in host memory for some time. It otherwise puts a page only once."""
        core = self._cache.tree_core
        if not self._can_put_again():
            return
        # The host memory of these nodes is not filled yet. SGLang puts them as soon as it is.
        copying = {node for write in self._cache.ongoing_write_through.values() for node in write.publish_node_ids}
        nodes = []
        node = request.last_node
        while node is not None and not core.is_root(node):
            if core.is_backuped(node) and node not in copying:
                nodes.append(node)
            node = core.get_parent_node_id(node)
        for node in reversed(nodes):
            before_put(core.get_hash_values(node))
            self._cache.write_backup_storage(node)

    def _can_put_again(self) -> bool:
        cache = self._cache
        # 0.5.23 cannot name a node's parent.
        if not hasattr(cache.tree_core, "get_parent_node_id") or not hasattr(cache, "ongoing_write_through"):
            return False
        # Pipeline stages must start the same puts, but finish their copies at different steps.
        return getattr(cache, "pp_size", None) == 1 and getattr(cache, "buffer_pipeline", None) is None

    def _wrap(self, name: str, listener: Callable[..., None]) -> None:
        method = self._originals[name] = getattr(self._cache, name)

        @functools.wraps(method)
        def call_and_tell(*arguments: Any, **keywords: Any) -> Any:
            result = method(*arguments, **keywords)
            listener(*arguments, **keywords)
            return result

        setattr(self._cache, name, call_and_tell)
