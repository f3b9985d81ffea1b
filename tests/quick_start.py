"""Shortens the start of the thousands of processes that the slow tests run.

`make` copies this module into the environment, where quick_exit.pth calls `install`. attrs compiles
the methods of each class again in every process, so `make bytecode` runs this module to store them.
"""

from __future__ import annotations  # `compile` inherits this, as it does in attrs

import gc
import marshal
import sys

_STORED = f"{sys.prefix}/attrs-methods.marshal"


def install():
    gc.set_threshold(10_000)  # conftest.py sets the same for pytest's own processes
    if _AttrsImport not in sys.meta_path:  # Python may read a .pth file twice
        sys.meta_path.insert(0, _AttrsImport)


class _AttrsImport:
    """Finds no module, but gives attrs the stored code when a program imports it."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "attr._next_gen" and "attr._make" in sys.modules:
            try:
                with open(_STORED, "rb") as file:
                    _compile_through(marshal.loads(file.read()))
            except (OSError, EOFError):
                pass  # attrs then compiles as usual


def _compile_through(stored):
    """Let attrs look up its code by the whole source, so that no entry can be outdated."""
    import re

    salt = re.compile(r" -?\d{10,},\n")  # `__hash__` has a random number, and any number will do

    def cached(source, *arguments):
        if (key := (salt.sub("", source), *arguments)) not in stored:
            stored[key] = marshal.dumps(compile(source, *arguments))
        return marshal.loads(stored[key])

    sys.modules["attr._make"].compile = cached


def _store():
    from contextlib import suppress
    from importlib import import_module
    from pathlib import Path
    from pkgutil import walk_packages

    import_module("attr")
    _compile_through(stored := {})
    for module in walk_packages(import_module("dengine_sm").__path__, "dengine_sm."):
        if not module.name.endswith("__main__"):
            with suppress(ImportError):  # an optional dependency is missing
                import_module(module.name)
    Path(_STORED).write_bytes(marshal.dumps(stored))


if __name__ == "__main__":
    _store()
