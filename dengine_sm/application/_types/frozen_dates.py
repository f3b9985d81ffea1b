"""Supports dates and times in tests that use freezegun, without importing that library.

While freezegun freezes the clock, the names `date` and `datetime` refer to its subclasses, which
have no state of their own. It replaces the names in all modules, also in this package. So code
here passes a class through `plain_class` before keeping it or comparing it.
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
