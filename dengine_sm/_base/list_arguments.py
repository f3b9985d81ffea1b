"""Refuses a single item where a method takes a list of them."""

from __future__ import annotations

from collections.abc import Iterable


def require_list(given: object, items: str, example: str) -> None:
    """Raise a `TypeError` that shows the right form, unless `given` is a collection of items.

    Bytes and text are iterable too, so without this check the error would blame their first item.

    Args:
        given: the caller's argument.
        items: what the list holds, such as "keys".
        example: a correct call.
    """
    is_one_value = isinstance(given, bytes | bytearray | memoryview | str)
    if is_one_value or not isinstance(given, Iterable):
        raise TypeError(f"expected a list of {items}, as in {example}, observed {given!r:.80}")
