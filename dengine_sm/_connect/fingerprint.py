"""Describes and ranks the code that a process has loaded, so that the newest one hosts the node."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from hashlib import sha256
from pathlib import Path

import attrs

from dengine_sm._base.platform import boot_time_ns
from dengine_sm._connect.custom_machine import AnyMachine, CustomMachine, class_of
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.application._internal import offer_of

_MAIN = ("__main__", "__mp_main__")
CLASS = "<class>"
"""The key of the schema's digest in `CodeFingerprint.modules`."""
FORMAT = "<format>"
"""The key of a custom machine's `snapshot_format` there."""
_METHODS = "<methods>"


class GivesWay(IntEnum):
    """Why a process leaves the node to other code. Of two processes, the lower value hosts."""

    NO = 0
    OUTDATED = 1
    """Its code was rolled back. It can still serve every call."""
    AWAITS_DEPLOY = 2
    """Its code cannot serve every call before it is deployed."""


@attrs.frozen
class CodeFingerprint:
    """The code that a process would run as the host. The field names are part of the wire."""

    data_name: str
    version: int
    loaded_ns: int
    """The time since boot. All processes of a computer share that clock, and it never goes back."""
    modules: dict[str, str]
    """A digest of each module's file."""
    settings: str
    """A digest of the configuration; empty without one."""
    gives_way: int = 0
    """A value of `GivesWay`."""
    has_commanded: bool = True
    """False while its process has only queried."""
    is_deployed: bool = False
    """Whether the host's schema has taken effect, so that other code may be unable to start."""

    def is_edit_of(self, other: CodeFingerprint) -> bool:
        """Tell whether the two would run calls differently."""
        # Only modules that both have loaded count: a script imports less than the service.
        return self.version != other.version or any(
            other.modules.get(name, own) != own for name, own in self.modules.items()
        )

    def is_newer_than(self, other: CodeFingerprint) -> bool:
        """Tell whether this is a later version, or differs and was loaded later."""
        if self.gives_way != other.gives_way:
            return self.gives_way < other.gives_way and self.is_edit_of(other)
        # The version comes next: an old worker that restarts must not displace a new one.
        if self.version != other.version:
            return self.version > other.version
        if self._extends(other) or other._extends(self):
            return self._extends(other)
        # A script that names just the directory has no settings of its own.
        differs = self.is_edit_of(other) or self.settings not in ("", other.settings)
        return differs and self.loaded_ns > other.loaded_ns

    def supersedes(self, other: CodeFingerprint) -> bool:
        """Tell whether this should host in place of the other."""
        # Never true both ways, or two processes would take the node from each other forever.
        if not self.has_commanded:
            return False
        if not (other.has_commanded or self.gives_way) and self.is_edit_of(other):
            can_start = not other.is_deployed or self._schema() == other._schema()
            return can_start or self.is_newer_than(other)
        return self.is_newer_than(other)

    def _extends(self, other: CodeFingerprint) -> bool:
        """Tell whether this is the same code with methods added or overridden."""
        own, others = ({*one.modules.get(_METHODS, "").split()} for one in (self, other))
        shared = self.modules.keys() & other.modules.keys()
        differing = {name for name in shared if self.modules[name] != other.modules[name]}
        return own > others and differing <= {_METHODS, _MAIN[0]}

    def _schema(self) -> str:
        return self.modules.get(CLASS, "").partition(" ")[0]


def schema_of(machine: AnyMachine) -> str:
    """Return a digest of the layout of a machine's data."""
    if isinstance(machine, CustomMachine):
        return _digest(machine.format.encode())
    return offer_of(machine)[machine.version].hex()


def has_file(machine: AnyMachine) -> bool:
    """Tell whether a class was defined in a file, and not in a notebook's cell or the like."""
    return os.path.isfile(machine.defined_at.rpartition(":")[0])


def fingerprint_of(machine: AnyMachine, directory: Directory) -> CodeFingerprint:
    """Read the machine's package, and the loaded modules that are not installed libraries."""
    cls = class_of(machine)
    package = cls.__module__.partition(".")[0]
    standard = sysconfig.get_path("stdlib") + os.sep
    modules = {}
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        top = name.partition(".")[0]
        with suppress(AttributeError, KeyError, OSError, TypeError):  # it has no file
            file = object.__getattribute__(module, "__dict__")["__file__"]  # loads no lazy module
            is_library = file.startswith(standard) or "-packages/" in file
            if top == package or not (is_library or top in (*_MAIN, "dengine_sm")):
                modules[_MAIN[0] if name in _MAIN else name] = _digest(Path(file).read_bytes())
    # The fields may come from an installed library. A notebook's cell has no file to compare, so
    # each run of it counts as an edit.
    is_known = has_file(machine) and (_MAIN[0] if package in _MAIN else cls.__module__) in modules
    modules[CLASS] = schema_of(machine) + ("" if is_known else f" {id(cls)}")
    # A script's subclass may add or override methods, in a module that the host has not loaded.
    methods = [*_classes_of(cls)]
    if isinstance(machine, CustomMachine):
        modules[FORMAT] = machine.format
    else:
        methods += machine.operations
    modules[_METHODS] = " ".join(sorted(methods))
    # The token and the backup's target are left out of the configuration's repr.
    backup = directory.config.backup.target
    settings = repr((directory.config, directory.config.server.root_token, backup)).encode()
    if isinstance(machine, CustomMachine):  # and so are the values of the options
        settings += repr(machine.section.options).encode()
    has_settings = directory.is_configured or backup or not directory.config.node.run_tasks
    digest = _digest(settings) if has_settings else ""
    return CodeFingerprint(
        machine.data_name, machine.version, boot_time_ns(), modules, digest, has_commanded=False
    )


def _classes_of(machine: type) -> Iterator[str]:
    """Name each base that defines something, by its file's content: it may run as `__main__`."""
    for cls in {*machine.__mro__} - {*Machine.__mro__}:
        members = vars(cls)["__body__"].members if "__body__" in vars(cls) else vars(cls)
        if any(not name.startswith("__") for name in members):
            source = b""
            with suppress(KeyError, OSError, TypeError):  # it has no file
                source = Path(vars(sys.modules[cls.__module__])["__file__"]).read_bytes()
            yield f"{cls.__qualname__}@{_digest(source)}"


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()[:16]
