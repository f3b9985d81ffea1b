"""Explains the use of an instance whose `__init__` has not called `super().__init__()` yet.

A class is not checked in advance. A node runs `__init__` only for a new state or a new field, so a
class without that call can serve the data that it has.
"""

from __future__ import annotations

from dataclasses import is_dataclass
from itertools import takewhile
from typing import Self

import attrs

from dengine_sm.application._model.hidden_text import without_text


class MissingInitError(AttributeError):
    """An instance has no state yet. It is an `AttributeError`, so that `hasattr` answers False."""


class MissingScope:
    """The class attribute `__scope__`, which Python finds only if an instance has none."""

    def __set_name__(self, root: type, name: str) -> None:
        self._root = root

    def __get__(self, machine: object, owner: type) -> Self:
        if machine is None:
            return self

        before_root = takewhile(lambda base: base is not self._root, owner.__mro__)
        methods = [f"{base.__name__}.__init__" for base in before_root if "__init__" in vars(base)]
        text = (
            f"{owner.__name__} has no state before super().__init__() is called: make that call "
            f"the first statement of {' and of '.join(methods) or '__init__'}"
        )
        if is_dataclass(owner) or attrs.has(owner):
            text += ". If a decorator such as @dataclass writes it, remove that"
        raise MissingInitError(text)


def shown_failure(error: Exception, *, has_secrets: bool) -> BaseException:
    """Return an exception of `__init__`, without its text if that may quote a `Secret`."""
    is_safe = not has_secrets or isinstance(error, MissingInitError)
    return error if is_safe else without_text(error)
