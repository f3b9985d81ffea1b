"""Describes the code that a process has loaded, so that two processes can compare theirs."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any
from zipimport import zipimporter

MAIN = ("__main__", "__mp_main__")
CLASS = "<class>"
"""The key under which the result of `digests_of` has the digest of the schema."""
METHODS = "<methods>"
"""A special key among the modules' digests that `digests_of` returns.

Its value lists the machine's classes, commands and queries, so that processes notice a subclass
that adds or overrides methods.
"""


def digests_of(cls: type, schema: str, methods: Iterable[str], defined_at: str) -> dict[str, str]:
    """Return a digest of each loaded module that may affect a machine, by module name.

    These are the modules of the class's package, and all others that are not installed libraries.
    The result also has the keys `CLASS` and `METHODS`.

    Args:
        cls: the machine's class.
        schema: a digest of the layout of the machine's data.
        methods: the names of the machine's commands and queries.
        defined_at: the file and line that define the class.
    """
    package = cls.__module__.partition(".")[0]
    standard = sysconfig.get_path("stdlib") + os.sep
    modules = {}
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        top = name.partition(".")[0]
        with suppress(AttributeError, KeyError, OSError, TypeError):  # a module without a file
            file = object.__getattribute__(module, "__dict__")["__file__"]  # loads no lazy module
            is_library = file.startswith(standard) or "-packages/" in file or _is_frozen()
            if top == package or not (is_library or top in (*MAIN, "dengine_sm")):
                modules[MAIN[0] if name in MAIN else name] = digest(_source_in(file))
    # The fields may come from an installed library. A notebook's cell has no file to compare, so
    # each run of it counts as an edit.
    is_known = is_file(defined_at) and (MAIN[0] if package in MAIN else cls.__module__) in modules
    modules[CLASS] = schema + ("" if is_known else f" {id(cls)}")
    # A script's subclass may add or override methods, in a module that the primary worker has not
    # loaded.
    modules[METHODS] = " ".join(sorted([*_classes_of(cls), *methods]))
    return modules


def differences(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Return the names of the modules whose digests differ between two processes.

    Only modules that both have loaded count, because a script imports less than the service.
    """
    return [name for name, one in own.items() if other.get(name, one) != one]


def extends(own: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Tell whether the code `own` is the code `other` with methods added or overridden."""
    methods, others = ({*one.get(METHODS, "").split()} for one in (own, other))
    return methods > others and {*differences(own, other)} <= {METHODS, MAIN[0]}


def is_file(defined_at: str) -> bool:
    """Tell whether a class was defined in a file, and not in a notebook's cell or the like."""
    path = Path(defined_at.rpartition(":")[0])
    return _is_frozen() or any(map(os.path.isfile, (path, *path.parents)))  # or in a zip file


def _source_in(file: str) -> bytes:
    """Return the content of a module's file, which may be in a zip file.

    In a frozen program, such as one of PyInstaller, return the digest of the executable instead.
    """
    if _is_frozen():
        return _executable_digest()
    with suppress(NotADirectoryError):
        return Path(file).read_bytes()
    with suppress(ImportError):
        return zipimporter(os.path.dirname(file)).get_data(file)
    raise FileNotFoundError(file)


def _is_frozen() -> bool:
    return hasattr(sys, "frozen")  # PyInstaller and its like set this


@cache
def _executable_digest() -> bytes:
    return sha256(Path(sys.executable).read_bytes()).digest()


def program_names(machine: type[Any]) -> list[str]:
    """Return the names by which a later start of this process's program is recognized.

    Each name joins the script's name to that of the machine's class, or of an earlier version of
    that class.

    The folder and the arguments are left out, since a deploy may change them. An interactive
    interpreter has no name.
    """
    arguments = getattr(sys, "argv", None) or [""]
    script = Path(arguments[0])
    if hasattr(sys, "ps1") or script.name in ("", "-"):
        return []
    name = script.parent.name if script.stem == "__main__" else script.stem
    if name == "-c":
        name += " " + digest(repr(sys.orig_argv[-len(arguments) :][:1]).encode())
    own = [one for one in machine.__mro__ if vars(one).get("data_name") == machine.data_name]
    return sorted({f"{name}:{one.__name__}" for one in own})


def _classes_of(machine: type) -> Iterator[str]:
    """Yield a name for each class in a machine's MRO that defines members of its own.

    The name has a digest of the class's file in place of its module's name, because the same file
    may run as `__main__` in one process and be imported in another.
    """
    for cls in machine.__mro__:
        members = vars(cls)["__body__"].members if "__body__" in vars(cls) else vars(cls)
        is_ours = "__backend__" in vars(cls)  # `Machine` and `Part`, which differ between releases
        if not is_ours and any(not name.startswith("__") for name in members):
            source = b""
            with suppress(KeyError, OSError, TypeError):  # a module without a file
                source = _source_in(vars(sys.modules[cls.__module__])["__file__"])
            yield f"{cls.__qualname__}@{digest(source)}"


def digest(data: bytes) -> str:
    """Return a short hash."""
    return sha256(data).hexdigest()[:16]
