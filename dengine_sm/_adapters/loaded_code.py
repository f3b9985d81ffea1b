"""Describes the code that a process has loaded, so that two processes can compare theirs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from dengine_sm._adapters.traits import is_machine_class
from dengine_sm._base.module_digests import MAIN, Loaded, digest, is_frozen, loaded

CLASS = "<class>"
"""The key under which the result of `digests_of` has the digest of the schema."""
METHODS = "<methods>"
"""A special key among the modules' digests that `digests_of` returns.

Its value lists the machine's classes, commands and queries, so that processes notice a subclass
that adds or overrides methods.
"""


def digests_of(
    cls: type, files: Mapping[str, Loaded], schema: str, methods: Iterable[str], defined_at: str
) -> dict[str, str]:
    """Return a digest of each loaded module that may affect a machine, by module name.

    The result also has the keys `CLASS` and `METHODS`.

    Args:
        cls: the machine's class.
        files: the result of `modules_of` for that class.
        schema: a digest of the layout of the machine's data.
        methods: the names of the machine's commands and queries.
        defined_at: the file and line that define the class.
    """
    package = cls.__module__.partition(".")[0]
    modules = {name: file.digest for name, file in files.items()}

    # The schema is compared too, because the fields may come from an installed library, whose
    # modules have no digest here. A class in a notebook's cell has no file to compare. Its `id` is
    # added instead, so that each run of the cell counts as an edit.
    is_known = is_file(defined_at) and (MAIN[0] if package in MAIN else cls.__module__) in modules
    modules[CLASS] = schema + ("" if is_known else f" {id(cls)}")

    # A script's subclass may add or override methods, in a module that the primary worker has not
    # loaded.
    modules[METHODS] = " ".join(sorted([*_classes_of(cls), *methods]))
    return modules


def replaced_code_loaded_ns(cls: type, files: Mapping[str, Loaded]) -> int | None:
    """Return when a machine's module was loaded, if any file of its code was replaced since.

    The result is None if the files still have the loaded code, or if the class has no file.
    """
    own_module = loaded(cls.__module__)
    is_replaced = any(file.is_replaced() for file in files.values())
    return own_module.read_ns if own_module and is_replaced else None


def differences(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Return the names of the modules whose digests differ between two processes.

    Only modules that both have loaded count, because a script imports less than the service.
    """
    return [name for name, own_digest in own.items() if other.get(name, own_digest) != own_digest]


def extends(own: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Tell whether the code `own` is the code `other` with methods added or overridden."""
    methods, other_methods = ({*digests.get(METHODS, "").split()} for digests in (own, other))
    return methods > other_methods and {*differences(own, other)} <= {METHODS, MAIN[0]}


def is_file(defined_at: str) -> bool:
    """Tell whether a class was defined in a file, and not in a notebook's cell or the like."""
    path = Path(defined_at.rpartition(":")[0])
    # The parents are tested too, because the module may be inside a zip file.
    return is_frozen() or any(map(os.path.isfile, (path, *path.parents)))


def _classes_of(machine: type) -> Iterator[str]:
    """Yield a name for each class in a machine's MRO that defines members of its own.

    The name has a digest of the class's file in place of its module's name, because the same file
    may run as `__main__` in one process and be imported in another.
    """
    for cls in machine.__mro__:
        body = vars(cls).get("__body__")
        members = vars(cls) if body is None else body.members
        # Only `Machine` and `Part` themselves have no body, and they differ between releases.
        is_ours = body is None and is_machine_class(cls)
        if not is_ours and any(not name.startswith("__") for name in members):
            module = loaded(cls.__module__)
            yield f"{cls.__qualname__}@{module.digest if module else digest(b'')}"
