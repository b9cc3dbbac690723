"""Keeps blocks that vLLM got from other engines off the disk, since those engines may have other weights."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

from fencefs import _namespace

# These bring back only what this engine has computed, or what its secondary tiers have.
_OWN_CONNECTORS = ("OffloadingConnector", "SimpleCPUOffloadConnector", "HiSparseConnector")
# About 30 MB.
_MOST_BLOCKS = 1 << 18
_ADVICE = 'If all engines that share blocks always have the same weights, give the fencefs tier "peers_have_same_weights": true'


class Peers:
    """Knows the requests that depend on another connector's blocks. `core` is vLLM's engine core, which has no scheduler yet.

    What vLLM computes after such a block is as doubtful as the block, also in a later request that finds it in memory.
    A block's hash covers all tokens before it, so all these requests have the hash of the first block that was brought.
    """

    def __init__(self, core: Any, config: Any, tokens_per_hash: int) -> None:
        self._core, self._tokens_per_hash = core, tokens_per_hash
        self._is_watching = False
        self._requests: dict[str, Any] = {}
        self._first_blocks: set[bytes] = set()
        # Each request, and the number of its first such block, until that block is full and has a hash.
        self._unhashed: list[tuple[Any, int]] = []
        connectors = list(_connectors(getattr(config, "kv_transfer_config", None)))
        self._others = sorted({each["kv_connector"] for each in connectors} - set(_OWN_CONNECTORS))
        if self._others:
            _namespace.warn("vllm", f"fencefs stores no prompt of which {' or '.join(self._others)} has brought blocks, since they may "
                            f"come from other weights. {_ADVICE}")
        tiers = [tier for each in connectors for tier in each.get("kv_connector_extra_config", {}).get("secondary_tiers", ())]
        unseen = [f"the tier {tier.get('type')}" for tier in tiers if tier.get("module_path") != "fencefs.vllm"]
        if encoder := getattr(getattr(config, "ec_transfer_config", None), "ec_connector", None):
            unseen.append(encoder)
        if unseen:
            _namespace.warn("vllm", f"fencefs cannot tell what {' or '.join(unseen)} brings from what this engine computes, and stores "
                            f"both under this engine's weights. Keep engines with other weights away from it. {_ADVICE}")

    def begin(self, request: Any) -> None:
        """Call it before the scheduler gets the request."""
        if not self._others:
            return
        if not self._is_watching:
            self._is_watching = True
            self._watch(self._core.scheduler.get_kv_connector())
        # A request with streaming input comes again for each part, and the scheduler extends the first object.
        self._requests.setdefault(request.request_id, request)

    def end(self, request_id: str) -> None:
        self._requests.pop(request_id, None)
        self._take_hashes()

    def is_own(self, request_id: str) -> bool:
        """Whether this engine's weights have computed all blocks of the request."""
        if not self._others:
            return True
        self._take_hashes()
        request = self._requests.get(request_id)
        return request is not None and len(self._first_blocks) < _MOST_BLOCKS and self._first_blocks.isdisjoint(request.block_hashes)

    def _watch(self, connector: Any) -> None:
        if hasattr(connector, "sub_connectors"):
            for each in connector.sub_connectors:
                self._watch(each)
        elif type(connector).__name__ not in _OWN_CONNECTORS:
            connector.get_num_new_matched_tokens = functools.partial(self._match, connector.get_num_new_matched_tokens)

    def _match(self, match: Callable[..., Any], request: Any, num_computed_tokens: int) -> Any:
        """An offer counts as a load, although vLLM may choose another connector."""
        offer = match(request, num_computed_tokens)
        if offer[0]:
            self._unhashed.append((request, num_computed_tokens // self._tokens_per_hash))
            self._take_hashes()
        return offer

    def _take_hashes(self) -> None:
        unhashed, self._unhashed = self._unhashed, []
        for request, block in unhashed:
            if block >= len(request.block_hashes):
                if request.request_id in self._requests:
                    self._unhashed.append((request, block))
            elif len(self._first_blocks) < _MOST_BLOCKS:
                self._first_blocks.add(request.block_hashes[block])
                if len(self._first_blocks) == _MOST_BLOCKS:
                    _namespace.warn("vllm", f"other connectors have brought blocks of {_MOST_BLOCKS} prompts, which is more than fencefs "
                                    f"keeps apart, so it stores nothing until vLLM restarts. {_ADVICE}")


def _connectors(config: Any) -> Iterator[dict[str, Any]]:
    """The settings of each connector. `config` is vLLM's KVTransferConfig, or an entry of a MultiConnector."""
    if config is None:
        return
    settings = config if isinstance(config, dict) else vars(config)
    if nested := settings.get("kv_connector_extra_config", {}).get("connectors"):
        for each in nested:
            yield from _connectors(each)
    else:
        yield settings
