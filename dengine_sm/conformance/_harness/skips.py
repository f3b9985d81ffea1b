"""The two reasons to leave a check out: its clause does not apply, or it could not be tested."""

from __future__ import annotations

from typing import NoReturn

import pytest

NOT_BOUND = "not bound: "
NOT_TESTED = "not tested: "
NOT_INJECTED = "the kit could not inject the fault: "
TO_TEST = "; to test it, "
IS_BROKEN = " is broken"


def not_bound(reason: str) -> NoReturn:
    """Skip the running check because its clause does not apply; the verdict can be `passed`."""
    pytest.skip(NOT_BOUND + reason)


def not_tested(reason: str, remedy: str) -> NoReturn:
    """Skip the running check although its clause applies; the verdict becomes `incomplete`.

    Args:
        reason: what is missing.
        remedy: what the author must do, in the imperative: "install strace".
    """
    pytest.skip(NOT_TESTED + reason + TO_TEST + remedy)


def not_injected(reason: str, remedy: str) -> NoReturn:
    """Skip the running check as not tested, because the kit's fault never reached the plugin.

    The verdict can still be `passed`, since the author can supply nothing that would help the kit.
    The verdict then names the clause as not tested.
    """
    not_tested(NOT_INJECTED + reason, remedy)
