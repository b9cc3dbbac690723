"""Finds objects that vLLM does not hand to a tier or to any hook, among the variables of the functions that call them."""

import inspect
from typing import Any


def find(variable: str, member: str) -> Any:
    """The innermost caller's `variable` that has `member`, or None."""
    frame = inspect.currentframe()
    while frame is not None:
        code = frame.f_code
        if variable in (*code.co_varnames, *code.co_cellvars) and hasattr(found := frame.f_locals.get(variable), member):
            return found
        frame = frame.f_back
    return None
