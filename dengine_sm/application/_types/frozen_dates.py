"""Dates and times under freezegun, which is never imported here.

While it freezes the clock, `date` and `datetime` name subclasses without state of their own. That
holds in all modules, also in ours, so a class that is kept or compared goes through `plain_class`.
"""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")

_MODULE = "freezegun.api"
SPELLINGS = {f"{_MODULE}.FakeDate": "datetime.date", f"{_MODULE}.FakeDatetime": "datetime.datetime"}
"""How the `repr` of an annotation names each subclass, and the plain class."""


def plain_class(cls: T) -> T:
    """Return `date` or `datetime` for freezegun's subclass, and anything else unchanged."""
    if isinstance(cls, type) and cls.__module__ == _MODULE:
        bases: list[Any] = [one for one in cls.__mro__ if one.__module__ == "datetime"]
        return bases[0] if bases else cls
    return cls
