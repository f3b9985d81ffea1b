import secrets
from contextlib import closing

import pytest
from mirror.destinations import Destination
from support.postgres import postgres_dsn  # noqa: F401 - a fixture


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
