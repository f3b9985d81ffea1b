"""Dates and times under freezegun, which is never imported here.

While freezegun freezes the clock, the names `date` and `datetime` refer to its subclasses, which
have no state of their own. That holds in all modules, also in this package, so a class that is kept
or compared goes through `plain_class`.
"""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")

_MODULE = "freezegun.api"
SPELLINGS = {f"{_MODULE}.FakeDate": "datetime.date", f"{_MODULE}.FakeDatetime": "datetime.datetime"}
"""Maps the name of each freezegun subclass in an annotation's `repr` to that of the plain class."""


def plain_class(cls: T) -> T:
    """Return `date` or `datetime` for freezegun's subclass, and anything else unchanged."""
    if isinstance(cls, type) and cls.__module__ == _MODULE:
        bases: list[Any] = [base for base in cls.__mro__ if base.__module__ == "datetime"]
        return bases[0] if bases else cls
    return cls
