"""Fixtures with real etcd members."""

from __future__ import annotations

import itertools
import sys
import tempfile
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))  # pytest's importlib mode does not
from etcd_machinery import members
from support.peers import local_peers

_PREFIXES = itertools.count()


def pytest_itemcollected(item):
    """Mark the kit on `peers` for `make test-peers`, except its check of whole nodes.

    That check calls etcd as the others do, and tests/cluster/test_faults.py has nodes there.
    """
    if item.path.name == "test_peers_conformance.py" and item.name != "test_clause[nodes]":
        item.add_marker(pytest.mark.newer_etcd)


@pytest.fixture(scope="module")
def three_members(tmp_path_factory):
    with members(tmp_path_factory.mktemp("etcd"), 3) as etcd:
        yield etcd


@pytest.fixture
def etcd(three_members):
    """Three members, with a prefix of its own for each test."""
    three_members.prefix = f"/log-{next(_PREFIXES)}/"
    return three_members


@pytest.fixture
def peers(tmp_path):
    """Three hosts of the log `peers`, before their `init`."""
    with local_peers(tmp_path) as hosts:
        yield hosts


@pytest.fixture
def open_directory():
    """A directory that all users may enter, which pytest's own are not."""
    with tempfile.TemporaryDirectory(prefix="dengine-sm-", dir="/tmp") as path:
        Path(path).chmod(0o755)
        yield Path(path)
