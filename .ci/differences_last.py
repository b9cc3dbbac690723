"""A pytest plugin for `scripts/test --compat`, which runs the tests in compat-differences.txt last.

Such a test fails before it has closed its cache. A later test that counts descriptors or threads would then fail too.
"""

from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    listed = set(Path(__file__).with_name("compat-differences.txt").read_text().split())
    items.sort(key=lambda item: f"{item.path.stem}::{item.name}" in listed)
