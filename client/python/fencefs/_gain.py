"""Warns of set-ups in which the disk tier can save little or nothing."""

import os
from typing import Any

from fencefs import _namespace

# vLLM's default block. With fewer tokens, the cost of each file outweighs that of its bytes.
_LEAST_TOKENS = 16


def check_sglang(page_size: int | None) -> None:
    _check_value("sglang", page_size, "--page-size 64")


def check_vllm(spec: Any, chunks: int, whole: Any) -> None:
    """`spec` is vLLM's OffloadingSpec, `chunks` the capacity of its host tier, and `whole` its VllmConfig or None."""
    groups = getattr(spec.config, "groups", ())
    # Of a sliding window or a recurrent layer, a load needs only the last chunks.
    tokens = [group.tokens_per_block * spec.blocks_per_chunk for group in groups if not getattr(group, "sliding_window_size_in_chunks", 0)]
    if not tokens or whole is None:
        return
    _check_value("vllm", min(tokens), "--block-size 64")
    if (held := int(chunks / sum(1 / each for each in tokens))) < whole.model_config.max_model_len:
        _namespace.warn("vllm", f"vLLM loads no more of a prompt from fencefs than its host tier holds, which is {held} of the model's "
                        f"{whole.model_config.max_model_len} tokens. For longer prompts, raise cpu_bytes_to_use")
    if whole.cache_config.prefix_caching_hash_algo.startswith("xxhash") and "PYTHONHASHSEED" not in os.environ:
        _namespace.warn("vllm", "with xxhash, each start of vLLM has other keys, so no other engine or later start finds its values on "
                        "fencefs. Give all of them the same PYTHONHASHSEED, or use --prefix-caching-hash-algo sha256")


def _check_value(engine: str, tokens: int | None, advice: str) -> None:
    if tokens is not None and tokens < _LEAST_TOKENS:
        _namespace.warn(engine, f"with a page size of {tokens}, a prompt becomes so many small files on fencefs that loading it may be "
                        f"slower than computing it. Start the engine with {advice}")
