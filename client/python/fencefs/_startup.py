"""Plug-ins that vLLM and SGLang call as they start. The engines import an adapter only after they have loaded the model."""

import importlib
import sys
from typing import Any

from fencefs import _releases

_SGLANG_SCHEDULER = "sglang.srt.managers.scheduler"

sglang_launch: str | None = None
"""In a scheduler of SGLang: what is equal in all ranks that one launcher has started, and in no others."""


def _try_adapter(engine: str) -> None:
    """Imports an adapter that the command line names into an untested release, so that a misfit shows at once."""
    adapter = f"fencefs.{engine}"
    if any(adapter in argument for argument in sys.argv[1:]) and _releases.is_untested(engine):
        try:
            importlib.import_module(adapter)
        except ImportError as error:
            # SGLang would log any other exception, and go on.
            raise SystemExit(str(error)) from error


def vllm() -> None:
    _try_adapter("vllm")


def sglang() -> None:
    _try_adapter("sglang")
    # A hook would import the scheduler into SGLang's other processes too.
    if _SGLANG_SCHEDULER in sys.modules and (hooks := sys.modules.get("sglang.srt.plugins.hook_registry")):
        hooks.HookRegistry.register(f"{_SGLANG_SCHEDULER}.Scheduler.__init__", _note_launch, hooks.HookType.BEFORE)


def _note_launch(*arguments: Any, **keywords: Any) -> None:
    """Is given the arguments of SGLang's scheduler, among them its PortArgs."""
    global sglang_launch
    sglang_launch = next((each.instance_id for each in (*arguments, *keywords.values()) if getattr(each, "instance_id", None)), None)
