"""Turns the import of an adapter into a release of its engine that is too old into an error that names the release needed."""

import contextlib
import importlib.metadata
import re
from collections.abc import Iterator


def installed(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


@contextlib.contextmanager
def needs(package: str, oldest: str) -> Iterator[None]:
    """Surrounds an adapter's imports of its engine."""
    version = installed(package)
    problem = f"this adapter of fencefs needs {package} {oldest} or later, and {version or 'none'} is installed"
    # A build from a checkout without tags calls itself 0.0.0 or 0.1.dev, so only its imports can tell.
    if version is not None and [0, 2] <= _numbers(version) < _numbers(oldest):
        raise ImportError(problem)
    try:
        yield
    except ImportError as error:
        raise ImportError(f"{problem}: {error}") from error
