"""A PostgreSQL server for tests, on a free port of the loopback interface."""

from __future__ import annotations

import hashlib
import hmac
import subprocess
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from dengine_sm_postgres._local import LocalServer, programs

from dengine_sm import ConfigError
from support.ports import free_port
from support.scratch import lasting_directory


def skip_without_postgres() -> None:
    pytest.importorskip("psycopg")
    try:
        programs()
    except ConfigError as exc:
        pytest.skip(str(exc))


def _quick_verifier(password):
    """Return a SCRAM verifier of one iteration; the usual 4,096 are half the cost of a login."""
    key = hashlib.pbkdf2_hmac("sha256", password.encode(), b"salt", 1)
    client, server = (hmac.digest(key, name, "sha256") for name in (b"Client Key", b"Server Key"))
    parts = b"salt", hashlib.sha256(client).digest(), server
    return "SCRAM-SHA-256$1:{}${}:{}".format(*(b64encode(one).decode() for one in parts))


@cache
def initialized() -> Path:
    """Return what initdb creates; copying that is far quicker."""
    skip_without_postgres()
    (server := LocalServer(lasting_directory(), free_port())).create()
    server.start()
    try:
        server.sql(f"ALTER ROLE dengine PASSWORD '{_quick_verifier(server.password)}'")
    finally:
        server.stop()
    return server.directory


def new_server(directory: Path, port: int) -> LocalServer:
    """Return a server with an empty database, ready to start."""
    subprocess.run(["cp", "-a", f"{initialized()}/.", directory], check=True)  # keeps the owner
    return LocalServer(directory, port)


@pytest.fixture(scope="module")
def postgres_dsn() -> Iterator[str]:
    """Start a server with an empty database; yield its connection string."""
    skip_without_postgres()
    # Not pytest's directory, which another user cannot enter.
    with tempfile.TemporaryDirectory(prefix="dengine-sm-postgres-") as root:
        server = new_server(Path(root), free_port())
        server.start()
        try:
            yield server.dsn()
        finally:
            server.stop()
