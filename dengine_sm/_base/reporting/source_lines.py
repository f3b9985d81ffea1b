"""Finds the file and line of a plugin's own code, for messages to its author."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from traceback import walk_tb
from types import FrameType

from dengine_sm._base.signatures import attribute, class_of

_NOT_PLUGINS = {"dengine_sm", "pluggy", "attr"}
_STDLIB = os.path.dirname(inspect.__file__)


def defined_at(owner: object, name: str) -> str:
    """Return ` (file:line)` of a plugin's method, or else of its class; empty if unknown."""
    for candidate in (attribute(owner, name), *class_of(owner).__mro__):
        if _is_plugin(_package(attribute(candidate, "__module__"))):
            # The candidate is skipped if its source code is not available.
            with suppress(OSError, TypeError, ValueError, SyntaxError):
                source = inspect.unwrap(candidate)
                return f" ({inspect.getfile(source)}:{inspect.getsourcelines(source)[1]})"
    return ""


def raised_at(error: BaseException) -> str:
    """Return ` (file:line)` where a plugin raised an error or its cause; empty if it did not."""
    errors = [error]
    while (cause := errors[-1].__cause__) is not None and all(cause is not seen for seen in errors):
        errors.append(cause)
    # The direct cause is searched first, and then the error itself. Deeper causes come last,
    # because they may have only the frames of a library.
    errors[:2] = reversed(errors[:2])
    return next(filter(None, (running_at(walk_tb(exc.__traceback__)) for exc in errors)), "")


def running_at(stack: Iterable[tuple[FrameType, int]]) -> str:
    """Return ` (file:line)` of the innermost frame of a plugin in a stack; empty if there is none.

    `stack` has pairs of a frame and its line number, and begins with the outermost frame.
    """
    places = {
        _package(frame.f_globals.get("__name__")): f" ({frame.f_code.co_filename}:{line})"
        for frame, line in stack
    }
    # The first package that was called is the plugin; later ones are its libraries.
    return next((place for package, place in places.items() if _is_plugin(package)), "")


def _is_plugin(package: str) -> bool:
    # An author's own module, such as mailbox.py, may have the name of a standard module.
    if package in sys.stdlib_module_names:
        file = str(attribute(sys.modules.get(package), "__file__"))
        return file.endswith(".py") and not file.startswith(_STDLIB)
    return package not in _NOT_PLUGINS


def _package(module: object) -> str:
    return str(module).partition(".")[0]
