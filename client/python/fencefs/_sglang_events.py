"""The KV events of SGLang's backend."""

import array
import collections
import contextlib
from collections.abc import Mapping
from typing import Any

from fencefs import _namespace, _releases
from fencefs._residency import Residency


def owner(options: Mapping[str, Any]) -> str | None:
    """The `ownership` of the events. SGLang asks for the backend's name, and Dynamo drops the events of owners that it does not know."""
    has_owner = options.get("kv_events_ownership", True)
    if not isinstance(has_owner, bool):
        raise TypeError(f"kv_events_ownership must be true or false, not {has_owner!r}")
    if options.get("enable_kv_events") and "kv_events_ownership" not in options:
        _namespace.warn("sglang", "the KV events of the fencefs backend name it as their owner, so Dynamo's router ignores them. "
                        'Give the backend "kv_events_ownership": false for Dynamo, or true for a router that knows this owner')
    return options.get("backend_name", "fencefs") if has_owner else None


class Events:
    """A tag of `residency` is the BlockStored of a page, and for its loss the block's hash. Only the scheduler's thread calls this."""

    def __init__(self, residency: Residency[Any], ownership: str | None) -> None:
        self.residency = residency
        self._labels = {"medium": "DISK", "ownership": ownership}
        self._changes: collections.deque[tuple[bool, Any]] = collections.deque()
        # The BlockStored events of the last batch.
        self._handed_over: list[Any] = []
        self._may_pack = not _releases.is_untested("sglang")

    def pending(self) -> int:
        return len(self._changes) + self.residency.pending()

    def take(self) -> list[Any]:
        # Imported here because the module needs zmq and more, which a backend without events does not.
        import msgspec
        from sglang.srt.disaggregation.kv_events import BlockRemoved

        self._pack_tokens()
        self._changes.extend(self.residency.take())
        events = []
        removed: set[int] = set()
        while self._changes:
            is_present, tag = self._changes[0]
            if not is_present:
                removed.add(tag)
                events.append(BlockRemoved([tag], **self._labels))
            elif tag.block_hashes[0] in removed:
                # SGLang publishes only the net change of a batch, so it would swallow an announcement after a reset.
                break
            else:
                events.append(msgspec.structs.replace(tag, **self._labels))
                self._handed_over.append(events[-1])
            self._changes.popleft()
        return events

    def _pack_tokens(self) -> None:
        """SGLang's StorageEventReducer keeps each event until its page is gone, and publishes copies that it makes with `list`.

        An array of the tokens takes an eighth of the memory.
        """
        if self._may_pack:
            for event in self._handed_over:
                # With a draft model, the tokens may be pairs.
                with contextlib.suppress(TypeError, OverflowError):
                    event.token_ids = array.array("I", event.token_ids)
        self._handed_over.clear()
