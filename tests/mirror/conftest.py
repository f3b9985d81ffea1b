import secrets
from contextlib import closing

import pytest
from mirror.destinations import Destination
from support.applications import program
from support.migrations import FILL, OLD, served
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm._mirror import follower


@pytest.fixture
def prompt(monkeypatch):
    """Let each round look for the causes of warnings."""
    monkeypatch.setattr(follower, "_REVIEW_S", 0)


@pytest.fixture
def old(data):
    served(code := program(OLD), data, FILL)
    return code


@pytest.fixture
def lite(tmp_path):
    with closing(Destination(tmp_path / "copy.sqlite")) as made:
        yield made


@pytest.fixture
def postgres(postgres_dsn):  # noqa: F811 - the fixture
    with closing(Destination(postgres_dsn, f"m{secrets.token_hex(4)}")) as made:
        yield made


@pytest.fixture(params=["lite", pytest.param("postgres", marks=pytest.mark.slow)])
def copy(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"
