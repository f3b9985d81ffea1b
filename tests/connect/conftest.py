"""Setup for the tests that call `connect` in their own process."""

import sys

import pytest

from dengine_sm._connect import loaded_code


class _SysWithout:
    """Stands for `sys`, but lists fewer modules."""

    def __init__(self, hidden):
        self._hidden = hidden

    def __getattr__(self, name):
        return getattr(sys, name)

    @property
    def modules(self):
        return {name: one for name, one in sys.modules.copy().items() if name not in self._hidden}


@pytest.fixture(autouse=True, scope="module")
def without_other_tests(request):
    """Count only the test modules that this one uses as code of its application.

    A connection hashes the file of each loaded module, and pytest loads hundreds of them.
    """
    used = {getattr(one, "__module__", None) for one in vars(request.module).values()}
    tests = {name for name in [*sys.modules] if name.rpartition(".")[2].startswith("test_")}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loaded_code, "sys", _SysWithout(tests - used - {request.module.__name__}))
        yield
