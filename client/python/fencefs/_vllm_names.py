"""What decides the bytes of vLLM's chunks."""

import inspect
import os
from typing import Any

from fencefs import _namespace, _releases
from fencefs._cache import logger
from fencefs._namespace import Namespace, settings, weights

_MODEL = ("revision", "code_revision", "model_weights", "hf_config_path", "hf_overrides", "quantization", "quantization_config",
          "disable_sliding_window")


def namespace(mapper: Any, config: Any, chunk_bytes: int, tag: object, given: str | None) -> Namespace:
    """`mapper` is vLLM's FileMapper, which knows the model's name, the cache's data type, the groups and the parallelism."""
    legacy = f"{os.path.basename(mapper.base_path)}_r{mapper.rank}"
    facts = mapper.get_run_config() | {
        "version": _releases.installed("vllm"),
        "rank": mapper.rank,
        "chunk_bytes": chunk_bytes,
        # A canonical page does not depend on the device's layout, beyond the format that the mapper has.
        "layout": None if config.canonical_layout else config.kv_cache_layout,
    }
    # Too long for a log line: it names every layer.
    facts["kv_cache_groups"] = _namespace.digest(_namespace.describe({"groups": facts["kv_cache_groups"]}))
    if (whole := _engine_config()) is not None:
        facts |= _model_facts(whole)
    elif given is None and tag is None:
        logger.warning("vLLM's configuration was not found, so only a tag keeps other revisions and quantisations of the model apart")
    return _namespace.choose("vllm", config.model.name, facts, tag, given, legacy)


def _model_facts(whole: Any) -> dict[str, Any]:
    model, draft = whole.model_config, whole.speculative_config
    return {
        "weights": weights(model.model, model.revision),
        "model": settings(model, _MODEL) | settings(whole.load_config, ["load_format"]),
        "cache": settings(whole.cache_config, ["kv_cache_dtype_skip_layers", "sliding_window"]),
        "attention": settings(whole.attention_config, ["backend", "backend_per_kind"]),
        "draft": draft and settings(draft, ["method", "model", "revision", "quantization"]),
    }


def _engine_config() -> Any:
    """The VllmConfig of the scheduler that is creating the tier. vLLM hands a tier only an excerpt, so it is taken from the callers."""
    frame = inspect.currentframe()
    while frame is not None:
        if "vllm_config" in frame.f_code.co_varnames and hasattr(config := frame.f_locals.get("vllm_config"), "model_config"):
            return config
        frame = frame.f_back
    return None
