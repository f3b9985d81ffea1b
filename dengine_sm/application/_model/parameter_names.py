"""Carries the names of a call's arguments, so that each reaches its parameter in other code.

The arguments of a call are an array, in the order of the caller's parameters. The last item after
the call is the CBOR map `{"parameters": [name, ...]}`. Releases up to 0.15.0 neither send nor read
that map, and bind the arguments by position.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dengine_sm._base.codec import encode, split_foreign

_KEY = "parameters"


def suffix(names: Sequence[str]) -> bytes:
    """Return the names of a method's parameters, encoded to follow a call."""
    return encode({_KEY: [*names]})


def names_in(suffix: bytes) -> tuple[str, ...] | None:
    """Return the names of the arguments from the bytes that follow an encoded call, or None.

    A malformed list of names raises TypeError.
    """
    with suppress(ValueError):
        while suffix:
            item, suffix = split_foreign(suffix)
            if type(item) is dict and _KEY in item:
                return _checked(item[_KEY])
    return None


def _checked(names: object) -> tuple[str, ...]:
    if type(names) is not list or not all(type(name) is str for name in names):
        raise TypeError("expected a list of the names of parameters after the call")
    if len(set(names)) < len(names):
        raise TypeError(f"expected each parameter once, observed {names!r:.200}")
    return tuple(names)
