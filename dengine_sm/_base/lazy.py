"""Lets a package import its modules when their names are first used, so that tools start fast."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import Any


def import_on_use(package: str, *sources: str) -> None:
    """Make a package import its submodules, and the names in its `__all__`, at their first use.

    The package imports the same names under `TYPE_CHECKING`, for type checkers and for the manual.

    Args:
        package: the package's `__name__`.
        sources: the modules in `dengine_sm` that define the names in `__all__`. They are imported
            in this order until one has the name, so put the quickest imports first.
    """
    members = vars(sys.modules[package])

    def find(name: str) -> Any:
        for source in sources if name in members.get("__all__", ()) else ():
            if name in (source_members := vars(importlib.import_module(f"dengine_sm.{source}"))):
                members[name] = source_members[name]
                return source_members[name]
        is_module_name = name.isidentifier() and not name.startswith("__")
        if is_module_name and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    members["__getattr__"] = find
    members["__dir__"] = lambda: sorted({*members, *members.get("__all__", ())})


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
