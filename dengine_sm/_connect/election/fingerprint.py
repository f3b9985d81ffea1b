"""Describes and ranks the code that a process has loaded, so that the newest one hosts the node."""

from __future__ import annotations

import json
from collections.abc import Collection
from enum import IntEnum

import attrs

from dengine_sm._base.platform import boot_time_ns
from dengine_sm._connect.election import loaded_code
from dengine_sm._connect.target import Directory

CLASS = loaded_code.CLASS
FORMAT = "<format>"
"""The key of a custom machine's `snapshot_format` in `CodeFingerprint.modules`."""
Declarations = frozenset[tuple[str, str, bool]]
"""The indexes that a class declares: the names of the table and the index, and if it is unique."""


@attrs.frozen(kw_only=True)
class Description:
    """A machine of any kind, as the election and the membership files know it."""

    cls: type
    data_name: str
    """What all of its versions have in common."""
    version: int
    schema: str
    """A digest of the layout of its data."""
    defined_at: str
    """The file of its class, a colon, and the line if that is known."""
    deploys_at_start: bool
    """Whether a start runs its code on the log, and makes its version take effect."""
    methods: Collection[str] = ()
    """The names of its commands and queries."""
    programs: list[str] = attrs.field(factory=list)
    """See `loaded_code.program_names`."""
    schedules: dict[str, str] = attrs.field(factory=dict)
    indexes: Declarations = frozenset()
    marks: dict[str, str] = attrs.field(factory=dict)
    """Further items of `CodeFingerprint.modules`."""
    options: str = attrs.field(default="", repr=False)
    """Its settings, as far as the configuration's repr leaves them out."""
    query_advice: str = ""
    """Ends the warning that a host with other code runs this process's queries."""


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
    is_served: bool = False
    """Whether its process has called `serve()`."""

    @classmethod
    def from_json(cls, text: str | bytes) -> CodeFingerprint:
        """Decode what `to_json` returns in any release."""
        fields = json.loads(text)
        return cls(**{name: fields[name] for name in attrs.fields_dict(cls) if name in fields})

    def to_json(self) -> str:
        """Encode it as one line."""
        return json.dumps(attrs.asdict(self))

    def served(self) -> CodeFingerprint:
        """Return this code as the one that has called `serve()` last."""
        return attrs.evolve(self, is_served=True, loaded_ns=boot_time_ns())

    def is_edit_of(self, other: CodeFingerprint) -> bool:
        """Tell whether the two would run calls differently."""
        edits = loaded_code.differences(self.modules, other.modules)
        return self.version != other.version or bool(edits)

    def differs_from(self, other: CodeFingerprint) -> bool:
        """Tell whether this is an edit, or has other settings."""
        # A script that names just the directory has no settings of its own.
        return self.is_edit_of(other) or self.settings not in ("", other.settings)

    def is_newer_than(self, other: CodeFingerprint) -> bool:
        """Tell whether this is a later version, or differs and was loaded later."""
        if self.gives_way != other.gives_way:
            return self.gives_way < other.gives_way and self.is_edit_of(other)
        # The version comes next: an old worker that restarts must not displace a new one.
        if self.version != other.version:
            return self.version > other.version
        is_subclass = loaded_code.extends(self.modules, other.modules)
        if is_subclass or loaded_code.extends(other.modules, self.modules):
            return is_subclass
        return self.differs_from(other) and self.loaded_ns > other.loaded_ns

    def supersedes(self, other: CodeFingerprint) -> bool:
        """Tell whether this should host in place of the other.

        The first difference between the two processes decides:

        1. One has sent a command, and their code differs: that one hosts.
        2. One has a class with everything that is stored: that one, also during a rollback.
        3. The `version`: the higher one.
        4. Only added or overridden methods: the subclass.
        5. The configuration, or a module that both have loaded: the one that has started or called
           `serve()` later, even if its code is from an older branch.

        Without a difference, the host stays.
        """
        # Never true both ways, or two processes would take the node from each other forever.
        if not self.has_commanded:
            return False
        if not (other.has_commanded or self.gives_way) and self.is_edit_of(other):
            can_start = not other.is_deployed or not self.has_other_schema(other)
            return can_start or self.is_newer_than(other)
        return self.is_newer_than(other)

    def has_other_schema(self, other: CodeFingerprint) -> bool:
        """Tell whether the two classes differ in what they store."""
        return self._schema() != other._schema()

    def digest(self) -> str:
        """Return a digest of the code that is the same for all runs of a notebook's cell."""
        modules = self.modules | {CLASS: self._schema()}
        return loaded_code.digest(repr(sorted(modules.items())).encode())

    def _schema(self) -> str:
        return self.modules.get(CLASS, "").partition(" ")[0]


def fingerprint_of(machine: Description, directory: Directory) -> CodeFingerprint:
    """Read the loaded code, and add the configuration."""
    code = loaded_code.digests_of(machine.cls, machine.schema, machine.methods, machine.defined_at)
    modules, config = code | machine.marks, directory.config
    # The token and the backup's target are left out of the configuration's repr.
    settings = repr((config, config.server.root_token, config.backup.target)) + machine.options
    has_settings = directory.is_configured or config.backup.target or not config.node.run_tasks
    digest = loaded_code.digest(settings.encode()) if has_settings else ""
    return CodeFingerprint(
        machine.data_name, machine.version, boot_time_ns(), modules, digest, has_commanded=False
    )
