"""Abstract collections such as `Sequence[X]`. Each is stored and read back as a built-in one."""

from __future__ import annotations

import re
from collections import abc
from collections.abc import Callable
from typing import Any, get_origin

from dengine_sm.application._types import frozen_dates
from dengine_sm.application._types.scalars import with_class

CONCRETE: dict[Any, type] = {
    **dict.fromkeys((abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence), list),
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}
# In `typing`, the abstract set is `AbstractSet`; `typing.Set` is the built-in class.
_TYPING_NAMES = {cls: "AbstractSet" if cls is abc.Set else cls.__name__ for cls in CONCRETE}
_SPELLINGS = frozen_dates.SPELLINGS | {
    spelling: concrete.__name__
    for cls, concrete in CONCRETE.items()
    for spelling in (f"collections.abc.{cls.__name__}", f"typing.{_TYPING_NAMES[cls]}")
}


def concrete_origin(hint: Any) -> Any:
    """Return a hint's origin class, but `list` for `Sequence`, `dict` for `Mapping`, and so on."""
    origin = get_origin(hint)
    return CONCRETE.get(origin, origin)


def concrete_repr(hint: Any) -> str:
    """Return a hint's `repr`, with the names of the classes that its values are read back as.

    For example, `Sequence` becomes `list`, and freezegun's `FakeDate` becomes `datetime.date`.
    """
    return re.sub(r"[\w.]+", lambda name: _SPELLINGS.get(name[0], name[0]), repr(hint))


def is_allowed(cls: type, abstract: type) -> bool:
    """Tell whether instances of `cls` are accepted where `abstract` is the annotation.

    A `str` is refused, because text is almost never meant as a collection of characters. An
    iterator is refused, because it would be empty when a call is encoded again for a retry.
    """
    is_read_once = issubclass(cls, abc.Iterator) and not issubclass(cls, abc.Sized)
    return issubclass(cls, abstract) and not issubclass(cls, str) and not is_read_once


def abstract_checker(abstract: type) -> Callable[[Any], Any]:
    """Return a function that checks values against an abstract class such as `Sequence`.

    The function returns its argument if `is_allowed` accepts it, and otherwise raises TypeError.
    """
    concrete = CONCRETE[abstract]

    def check(value: Any) -> Any:
        if type(value) is concrete or is_allowed(type(value), abstract):
            return value
        text = f"expected {abstract.__name__}, observed {with_class(value)}"
        if isinstance(value, abc.Iterator):
            text += f"; it can be read only once, so put it into a {concrete.__name__}"
        elif isinstance(value, str) and concrete is list:
            text += "; for one item, put it into a list"
        raise TypeError(text)

    return check
