"""Plug-ins that vLLM and SGLang call as they start. The engines import an adapter only after they have loaded the model.

So the plug-ins check an untested release at once if the command line names the adapter. If it is
configured in a file or through Python, the check comes only after the model is loaded.
"""

import contextlib
import functools
import importlib
import os
import sys
from typing import Any

from fencefs import _releases, _vllm_requests
from fencefs._updates import note_before_load

_SGLANG_SCHEDULER = "sglang.srt.managers.scheduler"

sglang_launch: str | None = None
"""In a scheduler of SGLang: what is equal in all ranks that one launcher has started, and in no others."""


def _is_on_command_line(text: str) -> bool:
    return any(text in argument for argument in sys.argv[1:])


def _try_adapter(engine: str) -> None:
    """Imports an adapter that the command line names into an untested release, so that a misfit shows at once."""
    adapter = f"fencefs.{engine}"
    if _is_on_command_line(adapter) and _releases.is_untested(engine):
        try:
            importlib.import_module(adapter)
        except ImportError as error:
            # SGLang would log any other exception, and go on.
            raise SystemExit(str(error)) from error


def vllm() -> None:
    _try_adapter("vllm")
    if _is_on_command_line("fencefs.vllm") and _is_on_command_line("max_retain_seconds"):
        _vllm_requests.pass_retentions()
    # Without the hook, the adapter only takes more changes of the model's files for new weights.
    if "vllm" in sys.modules:
        with contextlib.suppress(ImportError):
            from vllm.v1.executor.abstract import Executor

            _note_vllm_models(Executor)


def _note_vllm_models(executor: Any) -> None:
    """The constructor of vLLM's executor loads the model. It runs in the process that then creates the tier."""
    construct = executor.__init__

    @functools.wraps(construct)
    def note_and_construct(self: Any, vllm_config: Any, *arguments: Any, **keywords: Any) -> None:
        if "fencefs.vllm" in str(getattr(vllm_config, "kv_transfer_config", None)):
            draft = getattr(vllm_config.speculative_config, "model", None)
            if draft != vllm_config.model_config.model:
                _note_if_local(draft)
            _note_if_local(vllm_config.model_config.model)
        construct(self, vllm_config, *arguments, **keywords)

    executor.__init__ = note_and_construct


def _note_if_local(path: object) -> None:
    if isinstance(path, str) and os.path.exists(path):
        note_before_load(path)


def sglang() -> None:
    _try_adapter("sglang")
    # A hook would import the scheduler into SGLang's other processes too.
    if _SGLANG_SCHEDULER in sys.modules and (hooks := sys.modules.get("sglang.srt.plugins.hook_registry")):
        hooks.HookRegistry.register(f"{_SGLANG_SCHEDULER}.Scheduler.__init__", _note_launch, hooks.HookType.BEFORE)


def _note_launch(*arguments: Any, **keywords: Any) -> None:
    """Is given the arguments of SGLang's scheduler, among them its ServerArgs and PortArgs."""
    global sglang_launch
    sglang_launch = next((each.instance_id for each in (*arguments, *keywords.values()) if getattr(each, "instance_id", None)), None)
    for each in (*arguments, *keywords.values()):
        if getattr(each, "hicache_storage_backend", None) == "dynamic":
            _note_sglang_models(each)


def _note_sglang_models(server: Any) -> None:
    # SGLang does not pin the commit of a hub's model, as vLLM does.
    note_before_load(server.model_path, server.revision)
    if (draft := getattr(server, "speculative_draft_model_path", None)) != server.model_path:
        note_before_load(draft, getattr(server, "speculative_draft_model_revision", None))
    _note_if_local(getattr(server, "quantization_param_path", None))
    if getattr(server, "lora_paths", None):
        with contextlib.suppress(ImportError, ValueError):
            from fencefs._sglang_release import start_loras

            for path in start_loras(server).values():
                _note_if_local(path)
