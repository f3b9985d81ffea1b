"""Fixtures with real PostgreSQL servers."""

from __future__ import annotations

import hashlib
import hmac
import itertools
import sys
from base64 import b64encode
from pathlib import Path

import pytest
from dengine_sm_postgres._local import LocalServer
from support.ports import reserved_ports

sys.path.insert(0, str(Path(__file__).parent))  # pytest's importlib mode does not
from postgres_machinery import Database, databases, server_directory

_SCHEMAS = itertools.count()


def quick_verifier(password):
    """Return a SCRAM verifier of one iteration; the usual 4,096 are half the cost of a login."""
    key = hashlib.pbkdf2_hmac("sha256", password.encode(), b"salt", 1)
    client, server = (hmac.digest(key, name, "sha256") for name in (b"Client Key", b"Server Key"))
    parts = b"salt", hashlib.sha256(client).digest(), server
    return "SCRAM-SHA-256$1:{}${}:{}".format(*(b64encode(one).decode() for one in parts))


@pytest.fixture(scope="session")
def template():
    """What initdb creates; copying that is far quicker."""
    with server_directory() as directory, reserved_ports() as port:
        (server := LocalServer(directory, port)).create()
        server.start()
        try:
            server.sql(f"ALTER ROLE dengine PASSWORD '{quick_verifier(server.password)}'")
        finally:
            server.stop()
        yield directory


@pytest.fixture(scope="module")
def one_database(template):
    with databases(standbys=0, template=template) as database:
        yield database


@pytest.fixture
def database(one_database: Database) -> Database:
    """One server, with a schema of its own for each test."""
    one_database.schema = f"log_{next(_SCHEMAS)}"
    return one_database


@pytest.fixture
def pair(template):
    """A primary with a synchronous standby."""
    with databases(standbys=1, template=template) as database:
        yield database
