"""Marks the tests of this folder for `make test-threads`."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.free_threaded)
