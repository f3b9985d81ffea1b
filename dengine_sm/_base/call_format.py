"""Recognizes the encoded call of a `Machine`.

A server that runs another state machine uses this to refuse a call that was not meant for it.
"""

from __future__ import annotations

from typing import Any

_FORMS: dict[tuple[Any, ...], bool] = {
    (int, str, list): False,
    (int, str, list, int, int): False,
    (int, str, list, str): True,
    (int, str, list, str, int, int): True,
    (int, str, list, str, str): True,
}
"""The valid layouts of a call of a `Machine`, which is sent as a list such as
`[version, method name, arguments]`. Each key has the types of the list's items. Its value says
whether the fourth item is the `data_name`, which identifies the machine.
"""
LONGEST_KEY = 255
"""The most characters in the idempotency key of a call."""
GUARDED_SESSION = 1 << 61
"""A session of a `Machine` with an id from this one on is closed to all users but its owner."""
_VERSION_BITS = 128
"""The most bits in the version of a call. Error messages show the version, and Python refuses to
print a number with thousands of digits.
"""


def names_machine(item: Any) -> bool | None:
    """Tell whether a call of a `Machine` says which machine it is meant for.

    `item` is a decoded request. A call is a list, and its optional fourth item is the machine's
    `data_name`. The result is None if `item` is no valid call: its items have the wrong types, its
    version is too large, or its idempotency key is empty or too long.
    """
    is_named = _FORMS.get(tuple(map(type, item[:7]))) if type(item) is list else None
    if is_named is None or item[0].bit_length() > _VERSION_BITS:
        return None
    has_key = is_named and len(item) == 5
    return None if has_key and not 0 < len(item[4]) <= LONGEST_KEY else is_named
