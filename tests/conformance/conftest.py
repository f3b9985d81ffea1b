"""Setup for the tests of the kit."""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import cache

import pytest
from conformance.trials import SharedForkServer


@pytest.fixture(scope="session")
def fork_server():
    """Return the `server` of a `Trial`. Its process starts when a check first needs it."""
    with ExitStack() as stack:
        started = cache(lambda: stack.enter_context(closing(SharedForkServer())))
        yield lambda load: started().of(load)
