"""Describes a public name in one line, as the files in `api/` record it.

To record a release: python tests/releases/api_lines.py MODULE... > tests/releases/api/RELEASE.txt
"""

import enum
import functools
import importlib
import inspect
import re
import sys
from contextlib import suppress

MARKS = {
    "POSITIONAL_ONLY": "/",
    "POSITIONAL_OR_KEYWORD": "",
    "KEYWORD_ONLY": ":",
    "VAR_POSITIONAL": "*",
    "VAR_KEYWORD": "**",
}


@functools.cache
def members(cls):
    found = set()
    for base in cls.__mro__:
        if base.__module__.startswith("dengine_sm"):
            found |= {*vars(base), *inspect.get_annotations(base)}
            with suppress(KeyError, OSError, TypeError):
                found.update(re.findall(r"self\.(\w+)", inspect.getsource(vars(base)["__init__"])))
    return found


def resolve(path):
    module, _, name = path.partition(":")
    name, _, member = name.partition(".")
    thing = getattr(importlib.import_module(module), name)
    if not member:
        return thing
    return getattr(thing, member, None) if member in members(thing) else getattr(thing, member)


def signature_of(thing):
    parameters = inspect.signature(thing).parameters.values()
    return inspect.Signature([one for one in parameters if one.name != "self"])


def describe(path):
    """Return `path(parameter, optional=) < base of an exception`."""
    thing, line = resolve(path), path
    is_called = not isinstance(thing, enum.EnumType) and not getattr(thing, "_is_protocol", False)
    if is_called and (inspect.isclass(thing) or inspect.isfunction(thing)):
        with suppress(ValueError):
            words = [
                MARKS[one.kind.name] + one.name + "=" * (one.default is not one.empty)
                for one in signature_of(thing).parameters.values()
            ]
            line += f"({','.join(words)})"
    if inspect.isclass(thing) and issubclass(thing, Exception):
        line += "".join(f" < {base.__name__}" for base in thing.__mro__[1:-2])
    return line


if __name__ == "__main__":
    for module_name in sys.argv[1:]:
        for public in importlib.import_module(module_name).__all__:
            print(describe(owner := f"{module_name}:{public}"))
            inner = members(resolve(owner)) if inspect.isclass(resolve(owner)) else ()
            for one in sorted(name for name in inner if not name.startswith(("_", "test_"))):
                print(describe(f"{owner}.{one}"))
