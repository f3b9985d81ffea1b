"""Runs a test on each binding of RocksDB that is installed."""

from __future__ import annotations

from types import ModuleType

import pytest


@pytest.fixture(params=["on_python_rocksdb", "on_rocksdict"])
def binding_module(request, monkeypatch) -> ModuleType:
    """Make `RocksDBEngine` use one binding, and return its module."""
    module = pytest.importorskip(f"dengine_sm_rocksdb.{request.param}", exc_type=ImportError)
    monkeypatch.setattr("dengine_sm_rocksdb.Database", module.Database)
    monkeypatch.setattr("dengine_sm_rocksdb.Cursor", module.Cursor)
    return module


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests of this folder for `make test-python`."""
    item.add_marker(pytest.mark.newest_python)
