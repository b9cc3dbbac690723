"""Turns OpenAI's `prompt_cache_retention` into the adapter's hint. vLLM's HTTP server accepts that member, but passes it to no tier."""

import functools
import pkgutil
from collections.abc import Callable
from typing import Any

from fencefs import _namespace
from fencefs._retention import HINT

_REQUESTS = ("chat_completion.protocol:ChatCompletionRequest", "completion.protocol:CompletionRequest",
             "responses.protocol:ResponsesRequest")
_DAY_SECONDS = 24 * 3600


def pass_retentions() -> None:
    for name in _REQUESTS:
        try:
            request = pkgutil.resolve_name(f"vllm.entrypoints.openai.{name}")
            request.to_sampling_params = _with_hint(request.to_sampling_params)
        except (ImportError, AttributeError) as error:
            _namespace.warn("vllm", f"fencefs cannot see the prompt_cache_retention of a {name.partition(':')[2]}: {error}")


def _with_hint(convert: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(convert)
    def to_sampling_params(request: Any, *arguments: Any, **keywords: Any) -> Any:
        # The only other value, "in_memory", asks for nothing.
        if getattr(request, "prompt_cache_retention", None) == "24h":
            request.kv_transfer_params = {HINT: _DAY_SECONDS} | (request.kv_transfer_params or {})
        return convert(request, *arguments, **keywords)

    return to_sampling_params
