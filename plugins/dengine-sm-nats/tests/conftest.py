"""Fixtures with real nats-servers."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.ports import reserved_ports

sys.path.insert(0, str(Path(__file__).parent))  # pytest's importlib mode does not
from nats_machinery import Servers

_STREAMS = itertools.count()


@pytest.fixture
def port() -> Iterator[int]:
    """The first of 40 ports that no other test takes."""
    with reserved_ports() as first:
        yield first


@pytest.fixture(scope="module")
def one_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with Servers(tmp_path_factory.mktemp("server"), 1) as servers:
        yield servers


@pytest.fixture
def server(one_server: Servers) -> Servers:
    """One server, with a stream of its own for each test."""
    one_server.stream = f"log-{next(_STREAMS)}"
    return one_server
