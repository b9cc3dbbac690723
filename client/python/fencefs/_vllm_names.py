"""What decides the bytes of vLLM's chunks."""

from collections.abc import Mapping
from typing import Any

from fencefs import _namespace, _options, _releases, _weights
from fencefs._namespace import Facts, Naming, settings
from fencefs._vllm_options import SECTIONS

OPTIONS = {
    "ModelConfig": ("revision", "code_revision", "model_weights", "hf_config_path", "hf_overrides", "quantization", "quantization_config",
                    "disable_sliding_window"),
    "LoadConfig": ("load_format",),
    "CacheConfig": ("kv_cache_dtype_skip_layers", "sliding_window"),
    "AttentionConfig": ("backend", "backend_per_kind"),
    "SpeculativeConfig": ("method", "model", "revision", "quantization"),
}
"""By vLLM's class: the options that are always in the name."""


def naming(mapper: Any, config: Any, whole: Any, weights: str | None, chunk_bytes: int, options: Mapping[str, Any]) -> Naming:
    """`mapper` is vLLM's FileMapper, which knows the model's name, the cache's data type, the groups and the parallelism.

    `whole` is the VllmConfig, if it was found, and `weights` identifies those of its model.
    """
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
        return Naming("vllm", options, Facts(config.model.name, given))
    model, draft = whole.model_config, whole.speculative_config
    given |= {
        "model": settings(model, OPTIONS["ModelConfig"]) | settings(whole.load_config, OPTIONS["LoadConfig"]),
        "cache": settings(whole.cache_config, OPTIONS["CacheConfig"]),
        "attention": settings(whole.attention_config, OPTIONS["AttentionConfig"]),
        "draft": draft and settings(draft, OPTIONS["SpeculativeConfig"]),
    }
    doubt = _weights.doubt(model.model, model.revision, given["model"].get("load_format"))
    # For a method without a model, such as "ngram", vLLM makes the draft's configuration that of the model.
    draft_config = getattr(draft, "draft_model_config", None) or draft
    draft_model = getattr(draft_config, "model", None)
    draft_format = getattr(getattr(draft, "draft_load_config", None), "load_format", None)
    draft_weights, draft_doubt = _weights.of_draft(draft_model, getattr(draft_config, "revision", None), draft_format, model.model,
                                                   model.revision)
    plain = given | {
        "weights": weights,
        "draft_weights": draft_weights,
        "model_name": _weights.plain_path(given.get("model_name")),
        "model": _weights.plain_options(given["model"]),
        "draft": draft and _weights.plain_options(given["draft"]),
    }
    return Naming("vllm", options, Facts(_weights.plain_path(config.model.name), plain), (model.model, draft_model), (doubt, draft_doubt),
                  _options.those_set(whole, SECTIONS, _without_effect(whole)) | _read_by_model(model))


def _without_effect(whole: Any) -> list[str]:
    """The options that vLLM has set by itself, or that cannot change the blocks of this model."""
    parallel, lora, draft = getattr(whole, "parallel_config", None), getattr(whole, "lora_config", None), whole.speculative_config
    is_without_effect = {
        "parallel_config.worker_cls": str(getattr(parallel, "worker_cls", None)).startswith("vllm."),
        "lora_config.lora_dtype": lora and lora.lora_dtype == whole.model_config.dtype,
        **{f"speculative_config.draft_{size}": getattr(draft, f"draft_{size}", None) == getattr(parallel, size, None)
           for size in ("tensor_parallel_size", "decode_context_parallel_size")},
        # A recurrent layer's state has room for the draft's tokens.
        "speculative_config.num_speculative_tokens": not getattr(whole.cache_config, "mamba_block_size", None),
    }
    return [path for path, is_so in is_without_effect.items() if is_so]


def _read_by_model(model: Any) -> dict[str, Any]:
    """What a model's own code makes of options that are harmless for other models. scripts/adapters finds such reads."""
    return _long_rope(model) | _image_room(model) | _temperature_tuning(model)


def _temperature_tuning(model: Any) -> dict[str, bool]:
    """Llama 4 scales its queries if the generation configuration says so, and by default with a long `max_model_len`.

    The name has either value, since earlier versions have stored the blocks of both under one name.
    """
    if getattr(getattr(model, "hf_text_config", None), "model_type", None) != "llama4_text":
        return {}
    generation = model.try_get_generation_config() | model.override_generation_config
    return {"attn_temperature_tuning": bool(generation.get("attn_temperature_tuning", model.max_model_len > 32768))}


def _long_rope(model: Any) -> dict[str, bool]:
    """With LongRoPE, a `max_model_len` beyond the length of the training selects other factors for all positions."""
    config = getattr(model, "hf_text_config", None)
    rope = getattr(config, "rope_parameters", None) or {}
    if "longrope" not in str(rope):
        return {}
    # vLLM's default is the length of the training if the configuration has it at its top level, and otherwise the longest.
    trained = getattr(config, "original_max_position_embeddings", None)
    is_long = model.max_model_len > (trained or rope.get("original_max_position_embeddings", 0))
    return {} if is_long == (trained is None) else {"long_rope": is_long}


def _image_room(model: Any) -> dict[str, int]:
    """Nemotron's models with dynamic resolution shrink images to fit `max_model_len`, and dots3 does so with videos.

    vLLM's hash of an image or video lacks its size.
    """
    config = getattr(model, "hf_config", None)
    vision = getattr(config, "vision_config", None)
    arguments = getattr(vision, "args", None)
    is_dynamic = isinstance(arguments, Mapping) and "min_num_patches" in arguments or getattr(config, "model_type", None) == "dots3_note"
    return {"model_config.max_model_len": model.max_model_len} if is_dynamic and model.original_max_model_len is not None else {}
