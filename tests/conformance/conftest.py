"""Setup for the tests of the kit."""

from __future__ import annotations

import gc
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import cache
from types import FunctionType
from weakref import WeakSet

import pytest
from conformance.trials import SharedForkServer

from dengine_sm.conformance._subject import probes


@pytest.fixture(scope="session")
def fork_server():
    """Return the `server` of a `Trial`. Its process starts when a check first needs it."""
    with ExitStack() as stack:
        started = cache(lambda: stack.enter_context(closing(SharedForkServer())))
        yield lambda load: started().of(load)


@pytest.fixture(autouse=True, scope="module")
def _one_search_of_frozen_objects():
    """Search the frozen objects for functions once for each module, and not for each subject.

    With all tests loaded, that search takes half a second. Objects are frozen between modules.
    """
    by_path = defaultdict(WeakSet)

    def functions_of(paths):
        for one in gc.get_objects() if by_path else probes._all_functions():
            if type(one) is FunctionType:
                by_path[one.__code__.co_filename].add(one)
        return [one for path in paths for one in by_path[path]]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(probes, "_functions_of", functions_of)
        yield
