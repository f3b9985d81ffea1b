from contextlib import ExitStack

import pytest

from dengine_sm import connect


@pytest.fixture
def served():
    """Return a function that connects a worker of the service, which ends with the test."""

    def served(*args, **options):
        connection = connect(*args, **options)
        stack.callback(connection.close)
        connection.serve()
        return connection

    with ExitStack() as stack:
        yield served
