"""What decides the bytes of vLLM's chunks."""

import os
from collections.abc import Mapping
from typing import Any

from fencefs import _namespace, _releases, _weights
from fencefs._namespace import Facts, Naming, settings

OPTIONS = {
    "ModelConfig": ("revision", "code_revision", "model_weights", "hf_config_path", "hf_overrides", "quantization", "quantization_config",
                    "disable_sliding_window"),
    "LoadConfig": ("load_format",),
    "CacheConfig": ("kv_cache_dtype_skip_layers", "sliding_window"),
    "AttentionConfig": ("backend", "backend_per_kind"),
    "SpeculativeConfig": ("method", "model", "revision", "quantization"),
}
"""By vLLM's class: the options that are in the name."""


def naming(mapper: Any, config: Any, whole: Any, weights: str | None, chunk_bytes: int, options: Mapping[str, Any]) -> Naming:
    """`mapper` is vLLM's FileMapper, which knows the model's name, the cache's data type, the groups and the parallelism.

    `whole` is the VllmConfig, if it was found, and `weights` identifies those of its model.
    """
    legacy = f"{os.path.basename(mapper.base_path)}_r{mapper.rank}"
    given = mapper.get_run_config() | {
        "version": _releases.installed("vllm"),
        "rank": mapper.rank,
        "chunk_bytes": chunk_bytes,
        # A canonical page does not depend on the device's layout, beyond the format that the mapper has.
        "layout": None if config.canonical_layout else config.kv_cache_layout,
    }
    # Too long for a log line: it names every layer.
    given["kv_cache_groups"] = _namespace.digest(_namespace.describe({"groups": given["kv_cache_groups"]}))
    if whole is None:
        _namespace.warn_of_unknown("vllm", "vLLM's configuration was not found")
        facts = Facts(config.model.name, given)
        return Naming("vllm", options, legacy, facts, lambda: facts, was_right=False)
    model, draft = whole.model_config, whole.speculative_config
    given |= {
        "model": settings(model, OPTIONS["ModelConfig"]) | settings(whole.load_config, OPTIONS["LoadConfig"]),
        "cache": settings(whole.cache_config, OPTIONS["CacheConfig"]),
        "attention": settings(whole.attention_config, OPTIONS["AttentionConfig"]),
        "draft": draft and settings(draft, OPTIONS["SpeculativeConfig"]),
    }
    if cause := _weights.doubt(model.model, model.revision, given["model"].get("load_format")):
        _namespace.warn_of_unknown("vllm", cause)
    draft_model = (given["draft"] or {}).get("model")
    draft_weights = _weights.identify(draft_model, None) if draft_model != model.model and os.path.exists(draft_model or "") else None
    plain = given | {
        "weights": weights,
        "draft_weights": draft_weights,
        "model_name": _weights.plain_path(given.get("model_name")),
        "model": _weights.plain_options(given["model"]),
        "draft": draft and _weights.plain_options(given["draft"]),
    }
    return Naming("vllm", options, legacy, Facts(_weights.plain_path(config.model.name), plain),
                  lambda: Facts(config.model.name, given | {"weights": _weights.identify_as_0_3_0(model.model, model.revision)}),
                  was_right=draft_weights is None and _weights.was_known_to_0_3_0(model.model), sampled=(model.model, draft_model))
