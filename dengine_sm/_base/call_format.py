"""Recognizes the encoded call of a `Machine`, which a server refuses for any other machine."""

from __future__ import annotations

from typing import Any

_FORMS: dict[tuple[Any, ...], bool] = {
    (int, str, list): False,
    (int, str, list, int, int): False,
    (int, str, list, str): True,
    (int, str, list, str, int, int): True,
    (int, str, list, str, str): True,
}
"""The types of the items in each valid form of an encoded call, and whether that form has the
`data_name` of the machine.
"""
LONGEST_KEY = 255
_VERSION_BITS = 128
"""The most bits in the version of a call. Error messages show the version, and Python refuses to
print a number with thousands of digits.
"""


def names_machine(item: Any) -> bool | None:
    """Tell whether a decoded call has a `data_name`, which is its fourth item.

    The result is None if `item` is not a call of a `Machine`.
    """
    is_named = _FORMS.get(tuple(map(type, item[:7]))) if type(item) is list else None
    if is_named is None or item[0].bit_length() > _VERSION_BITS:
        return None
    has_key = is_named and len(item) == 5
    return None if has_key and not 0 < len(item[4]) <= LONGEST_KEY else is_named
