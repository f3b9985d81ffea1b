"""Places, a configuration and connections for the tests of custom machines.

A test module that uses `where` also imports `data`, and `url` from `support.urls`.
"""

from contextlib import ExitStack

import pytest

from dengine_sm import NodeConfig, connect
from dengine_sm.config import NodeSection, ServerSection, StateMachineSection


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture(params=["data", pytest.param("url", marks=pytest.mark.slow)])
def where(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def opened():
    with ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(connect(*args, **options))


def configured(data, **section):
    machine, server = StateMachineSection(**section), ServerSection(enabled=False)
    return NodeConfig(NodeSection(data_dir=data), state_machine=machine, server=server)
