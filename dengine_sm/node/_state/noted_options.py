"""Refuses to run a plugin without an option that the data was written with.

A node or a tool is refused if it would run a custom machine, or open a state on a database server,
without a noted option. The default could give logged commands another meaning, or name another
database. On a shared log, only a replay of commands that ran with the option is refused, so that
hosts can change their options one at a time.

Data notes the options that had other values than their defaults: a directory in the file
`.options`, a shared log as `log/_option_notes.py` describes, and a backup file in its first header.
An option that is given counts, whatever its value. A name leaves the note when a service starts
with the default value, with a plugin that no longer declares the option, or with that name in
`forget_options`. The last needs a start that replays no command. A custom machine's directory keeps
its earlier notes, so that a restore of the past notes the options of that time.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import attrs

from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.codec import decode, encode
from dengine_sm._base.option_names import NotedOptions, options_from
from dengine_sm._base.system.shortage import suppress_unless_shortage
from dengine_sm.errors import ConfigError, StorageError
from dengine_sm.files import read_file, storage_errors, sync_path, write_file
from dengine_sm.node._backup.earlier_options import Period, add_period
from dengine_sm.node._state.data_directory import OPTIONS, stored_by
from dengine_sm.plugins._loader.load import DEFAULT_STORAGE, ON
from dengine_sm.plugins._loader.options import SetOptions
from dengine_sm.plugins._loader.source import MachineSource

_TO_GIVE = (
    "Set it under [state_machine.options], and give that configuration file as --target, or to "
    "connect."
)


class MissingOptionsError(ConfigError):
    """A node or a tool lacks an option that its data has noted."""


# The rule


def own_options(source: MachineSource) -> NotedOptions:
    """Return the options that a machine's configuration has changed from their defaults."""
    return NotedOptions(source.options.backend, source.options.changed)


def missing_in(options: SetOptions, noted: NotedOptions) -> NotedOptions:
    """Return the noted options that are not given, except those that their plugin has dropped."""
    names = noted.names - options.given
    if options.declared is not None:
        names &= options.declared
    return attrs.evolve(noted, names=names)


def is_custom(source: MachineSource) -> bool:
    """Tell whether the log has a machine's commands, whose meaning its options may change."""
    return traits_of(source.sample()).is_versioned_by_node


def _needed_by(source: MachineSource, noted: NotedOptions) -> NotedOptions:
    """Return the missing options on which a custom machine, or a state on a server, may depend."""
    missing = missing_in(source.options, noted)
    is_on_its_server = source.destroys and source.options.backend == noted.backend
    return missing if missing and (is_on_its_server or is_custom(source)) else NotedOptions()


def without_forgotten(source: MachineSource, noted: NotedOptions) -> NotedOptions:
    """Return a note without the names in `[state_machine] forget_options`."""
    return attrs.evolve(noted, names=noted.names - source.options.forgotten)


def require_options(source: MachineSource, noted: NotedOptions) -> None:
    """Raise `MissingOptionsError` unless a machine may open data with this note."""
    if missing := without_forgotten(source, _needed_by(source, noted)):
        risk = "name another database"
        when = ""
        if is_custom(source):
            risk = "give commands another meaning"
            when = " after a clean stop"

        raise MissingOptionsError(
            f"the data was written with {missing}, which this configuration lacks, and a default "
            f"could {risk}. {_TO_GIVE} To do without, give the default value once in that "
            f"section, or set {_forgetting(missing)}{when}. Nothing was changed"
        )


def require_options_to_replay(source: MachineSource, noted: NotedOptions) -> None:
    """Raise `MissingOptionsError` unless a machine may replay commands that ran with `noted`."""
    if (missing := missing_in(source.options, noted)) and is_custom(source):
        raise MissingOptionsError(
            f"the log has commands to replay that ran with {missing}, which this configuration "
            f"lacks, and a default could give them another meaning. {_TO_GIVE} To do without, "
            "start with the earlier options, let a snapshot cover the last command, as a clean "
            f"stop of all hosts or 'dengine-sm snapshot' does, and then set {_forgetting(missing)}"
        )


def _forgetting(missing: NotedOptions) -> str:
    return f"[state_machine] forget_options = {json.dumps(sorted(missing.names))}"


# The file `.options`


def options_in(data_dir: Path) -> NotedOptions:
    """Return the options that a directory has noted; none if its file is missing or damaged."""
    return _read(data_dir) or NotedOptions()


def noted_in(data_dir: Path) -> NotedOptions | None:
    """Return the note of the backend that has stored a directory's state; None if it has none."""
    noted = _read(data_dir)

    # In a directory whose backend 0.13.0 or earlier has switched, the file names the old backend.
    backend = stored_by(data_dir).rpartition(ON)[2]
    return noted if noted is not None and backend in ("", noted.backend) else None


def _read(data_dir: Path) -> NotedOptions | None:
    with suppress_unless_shortage(StorageError, ValueError):
        return options_from(decode(read_file(data_dir / OPTIONS)))
    return None


def write_options(data_dir: Path, options: NotedOptions, after_index: int = 0) -> None:
    """Replace a directory's note durably. A default backend, or none, leaves no file.

    A failure is ignored unless the note gains a name, so that a node can serve on a full disk.
    With `after_index`, the replaced note is kept for the log entries up to that index.
    """
    stored = _read(data_dir)
    if options == stored:
        return

    earlier = stored or NotedOptions()
    try:
        if options.names != earlier.names:
            add_period(data_dir, Period(after_index, earlier))
        _write(data_dir, options)
    except StorageError:
        if options.names - earlier.names:
            raise


def _write(data_dir: Path, options: NotedOptions) -> None:
    path = data_dir / OPTIONS
    if options.backend not in ("", *DEFAULT_STORAGE):
        write_file(path, encode(options.as_stored()))
    elif os.path.lexists(path):
        with storage_errors(path, "delete"):
            path.unlink()
            sync_path(data_dir)
