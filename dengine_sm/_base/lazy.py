"""Lets a package import its modules when their names are first used, so that tools start fast."""

from __future__ import annotations

import importlib
from typing import Any


class LazyModule:
    """A proxy that imports a module when one of its attributes is first read.

    It replaces an import that only type annotations need, so that `typing.get_type_hints` can still
    resolve them.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # tools such as doctest probe every global
            raise AttributeError(name)
        return getattr(importlib.import_module(self._name), name)
