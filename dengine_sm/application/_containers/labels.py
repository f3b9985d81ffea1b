"""Adds the field and the row to the message of an error about a wrong value."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from dengine_sm.application._types.base import NewerDataError

WRONG_VALUE = (TypeError, ValueError)
_MASK = "<secret>"
_SHOWN = re.compile(r"(?s)(?<=, observed ).*|^.*(?= takes \d+ bytes)|^(?!.*, observed ).*")
"""Matches the part of an error message that has to be masked if the value is secret. That part is
the text after ", observed ", or the text before " takes N bytes", or else the whole message.
"""


class Label(NamedTuple):
    """Adds the name of a machine's field to error messages; without a name, it changes nothing."""

    name: str = ""
    hides_keys: bool = False
    """Whether the field's keys, or the items of a set, are secret."""

    def add_field(self, error: Exception) -> None:
        """Name the field in an error."""
        self._add(error, self.name)

    def add_row(self, error: Exception, key: Any) -> None:
        """Name the field and a key or position in an error about a value."""
        self._add(error, f"{self.name}[{_MASK if self.hides_keys else f'{key!r:.80}'}]")

    def add_key(self, error: Exception, key: Any, *, is_set: bool = False) -> None:
        """Name the field in an error about a key, or about an item of a set.

        If the field's keys are secret, the key is also masked in the error's message.
        """
        if self.hides_keys and self._can_add(error):
            error.args = (_SHOWN.sub(_MASK, error.args[0]),)
        if is_set:
            self.add_field(error)
        else:
            self._add(error, "the key")
            self.add_row(error, key)

    def _can_add(self, error: Exception) -> bool:
        is_text = [*map(type, error.args)] == [str]
        return bool(self.name) and is_text and not isinstance(error, NewerDataError)

    def _add(self, error: Exception, place: str) -> None:
        if self._can_add(error):
            error.args = (f"{place}: {error.args[0]}",)


UNNAMED = Label()
