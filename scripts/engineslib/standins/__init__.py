"""Lets the released wheels, which have kernels only for CUDA, serve on a CPU.

A module for each engine replaces a few kernels by plain torch, and lifts the checks that refuse a CPU. It fits only the pinned
version. The schedulers, cache managers and storage code are the engines' own. Unlike on a GPU, a copy to or from host memory is never late.
"""

import importlib.machinery
import sys
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any

# By the name of a module: what changes it, just after it is imported.
Patches = Mapping[str, Callable[[Any], None]]


class _PatchingFinder:
    def __init__(self, patches: Patches) -> None:
        self.patches = patches

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> Any:
        spec: Any = importlib.machinery.PathFinder.find_spec(name, path) if name in self.patches else None
        if spec:
            execute = spec.loader.exec_module

            def execute_and_patch(module: ModuleType) -> None:
                execute(module)
                self.patches[name](module)

            spec.loader.exec_module = execute_and_patch
        return spec


def install(patches: Patches) -> None:
    sys.meta_path.insert(0, _PatchingFinder(patches))
