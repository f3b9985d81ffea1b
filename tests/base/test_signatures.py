"""`offered` finds the optional protocols of logs, engines and machines."""

from types import SimpleNamespace
from typing import Protocol

import pytest

from dengine_sm._base.signatures import offered


class SupportsPolling(Protocol):
    is_polling: bool

    def hurry(self) -> None: ...


class Wrapper:
    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)


def test_an_owner_of_all_members_is_returned_also_if_it_forwards_them():
    log = SimpleNamespace(is_polling=False, hurry=print)
    wrapper = Wrapper(log)

    assert offered(log, SupportsPolling) is log
    assert offered(wrapper, SupportsPolling) is wrapper


@pytest.mark.parametrize(
    "owner",
    [
        None,
        SimpleNamespace(hurry=print),
        SimpleNamespace(is_polling=True),
        SimpleNamespace(is_polling=True, hurry=None),
    ],
)
def test_a_member_that_is_missing_or_none_withdraws_the_offer(owner):
    assert offered(owner, SupportsPolling) is None
