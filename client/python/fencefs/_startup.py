"""Plug-ins that vLLM and SGLang call as they start. The engines import an adapter only after they have loaded the model."""

import importlib
import sys

from fencefs import _releases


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
