"""A PostgreSQL server for tests, on a free port of the loopback interface."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from dengine_sm_postgres._local import LocalServer, programs

from dengine_sm import ConfigError
from support.ports import free_port


def skip_without_postgres() -> None:
    pytest.importorskip("psycopg")
    try:
        programs()
    except ConfigError as exc:
        pytest.skip(str(exc))


@pytest.fixture(scope="module")
def postgres_dsn() -> Iterator[str]:
    """Start a server with an empty database; yield its connection string."""
    skip_without_postgres()
    # Not pytest's directory, which another user cannot enter.
    with tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as root:
        server = LocalServer(Path(root), free_port())
        server.create()
        server.start()
        try:
            yield server.dsn()
        finally:
            server.stop()
