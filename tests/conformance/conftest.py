"""Setup for the tests of the kit."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from functools import cache

import pytest
from conformance.trials import SharedForkServer


def pytest_itemcollected(item):
    """Leave the inherited checks that match a class's `repeats` to a longer run."""
    if (pattern := getattr(item.cls, "repeats", None)) and re.search(pattern, item.name):
        item.add_marker(pytest.mark.exhaustive)


@pytest.fixture(scope="session")
def fork_server():
    """Return the `server` of a `Trial`. Its process starts when a check first needs it."""
    with ExitStack() as stack:
        started = cache(lambda: stack.enter_context(closing(SharedForkServer())))
        yield lambda load: started().of(load)
