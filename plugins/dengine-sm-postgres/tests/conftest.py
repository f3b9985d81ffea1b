"""Fixtures with real PostgreSQL servers."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import pytest
from support.postgres import initialized

sys.path.insert(0, str(Path(__file__).parent))  # pytest's importlib mode does not
from postgres_machinery import Database, databases

_SCHEMAS = itertools.count()


@pytest.fixture(scope="session")
def template():
    return initialized()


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
