"""Marks the tests of this folder for `make test-python`."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    if not item.get_closest_marker("one_python"):
        item.add_marker(pytest.mark.newest_python)
