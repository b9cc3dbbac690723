"""Warns of set-ups in which the disk tier can save little or nothing.

The values of a prompt of 32,768 tokens over all ranks, computed from the models' configurations for 16 bits. fp8 halves the sizes.

                            vLLM, blocks of 64      SGLang, pages of 64    SGLang, pages of 1    LMCache, chunks of 256
  Llama-3.1-8B              512 x 8 MiB             512 x 8 MiB            32,768 x 128 KiB      128 x 32 MiB
  Llama-3.1-70B, 8 ranks    512 x 20 MiB            4,096 x 2.5 MiB        262,144 x 40 KiB      1,024 x 10 MiB
  DeepSeek-V3, 8 ranks      512 x 4.3 MiB           512 x 4.3 MiB          32,768 x 69 KiB       128 x 17 MiB
  Qwen3-Next-80B, 4 ranks   105 x 15 MiB (of 320)   2,048 x 768 KiB        131,072 x 12 KiB      about 408 x 15 MiB

For Qwen3-Next, SGLang also stores states of 18 MiB. For Llama-70B, 30 TB in pages of 1 are 730 million files, and 8 GiB of vLLM's host
memory hold 26,176 tokens.
"""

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
