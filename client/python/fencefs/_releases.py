"""Which releases of the engines the adapters are tested with, and what an import into another one does."""

import contextlib
import dataclasses
import importlib.metadata
import inspect
import logging
import os
import re
from collections.abc import Callable, Iterator
from typing import Any

# Each is one release, as in pip's `==`: 0.36 is 0.36.0, and not 0.36.1.
TESTED = {"vllm": ("0.34", "0.35", "0.36"), "sglang": ("0.5.23", "1.0.1"), "lmcache": ("0.5.7.post1",)}
_OWN_BACKENDS = {"vllm": 'vLLM\'s own tier "fs"', "sglang": 'SGLang\'s own backend "fast_file"', "lmcache": 'LMCache\'s own "fs_native"'}
# Has the releases that were warned of. An engine's processes inherit it, and so do not repeat the warning.
_WARNED = "FENCEFS_UNTESTED_RELEASES"


def installed(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _release(version: str) -> str:
    """The version without trailing zeros, and without a label such as +cu130, which names a build of the same release."""
    return re.sub(r"(\.0)+$", "", version.partition("+")[0])


def is_untested(package: str) -> bool:
    """Whether the package is installed in a release that is not in TESTED."""
    version = installed(package)
    return version is not None and _release(version) not in map(_release, TESTED[package])


@contextlib.contextmanager
def needs(package: str, oldest: str) -> Iterator[None]:
    """Surrounds an adapter's imports of its engine. Gives their ImportError a message that tells the user what to do."""
    version = installed(package)
    problem = f"this adapter of fencefs needs {package} {oldest} or later, and {version or 'none'} is installed"
    advice = f"The tested releases are {', '.join(TESTED[package])}: install one of them, or use {_OWN_BACKENDS[package]} on the mount"
    # A build from a checkout without tags calls itself 0.0.0 or 0.1.dev, so only its imports can tell.
    if version is not None and [0, 2] <= _numbers(version) < _numbers(oldest):
        raise ImportError(f"{problem}. {advice}")
    try:
        yield
    except ImportError as error:
        if version is not None and _numbers(version) >= _numbers(oldest):
            problem = f"this adapter of fencefs does not fit {package} {version}"
        raise ImportError(f"{problem}: {error}. {advice}") from error


def try_untested(package: str, check_fit: Callable[[], None]) -> None:
    """In an untested release, calls `check_fit`, which raises ImportError for a misfit, and otherwise warns once."""
    if not is_untested(package):
        return
    with needs(package, TESTED[package][0]):
        check_fit()
    warn_if_untested(package)


def warn_if_untested(package: str) -> None:
    release, warned = f"{package}=={installed(package)}", os.environ.get(_WARNED, "").split()
    if is_untested(package) and release not in warned:
        os.environ[_WARNED] = " ".join([*warned, release])
        logging.getLogger("fencefs").warning(
            "the fencefs adapter is tested with %s %s, and not with %s. It is tried. If it fails, use %s on the mount",
            package, ", ".join(TESTED[package]), installed(package), _OWN_BACKENDS[package])


def _has(owner: Any, name: str) -> bool:
    is_field = dataclasses.is_dataclass(owner) and any(field.name == name for field in dataclasses.fields(owner))
    return is_field or hasattr(owner, name)


def require(owner: Any, *names: str) -> None:
    """The class has these attributes or fields. `a|b` asks for either."""
    for name in names:
        if not any(_has(owner, each) for each in name.split("|")):
            raise ImportError(f"{owner.__name__} has no {name.replace('|', ' or ')}")


def require_call(function: Any, *arguments: str, **keywords: object) -> None:
    """The function can be called with so many arguments and these keywords. The values do not matter."""
    try:
        inspect.signature(function).bind(*arguments, **keywords)
    except TypeError as error:
        raise ImportError(f"the parameters of {function.__qualname__} have changed ({error})") from None


def require_overrides(own: type, base: type) -> None:
    """`own` has all abstract methods of `base`, and each override takes as many arguments as the engine's method."""
    if missing := sorted(getattr(own, "__abstractmethods__", ())):
        raise ImportError(f"{base.__name__} has the new abstract method {missing[0]}")
    for name, method in vars(own).items():
        if inspect.isfunction(method) and not name.startswith("_") and inspect.isfunction(original := getattr(base, name, None)):
            parameters = inspect.signature(original).parameters.values()
            require_call(method, *(each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD),
                         **{each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY})
