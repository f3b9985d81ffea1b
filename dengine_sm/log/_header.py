"""The header of a shared log, which says whose data it holds, and for which setting it was created.

The header is a `state` record. The first header after the newest published snapshot counts, so the
log's order decides between nodes that start together. Nodes repeat the header after each snapshot
mark, because the records before a snapshot get trimmed.

A *seed* is a run of `dengine-sm move` or `cluster seed`, which fills a new log with a snapshot. The
header has three fields:

    name     the snapshot format up to its slash, such as `machine Shop` or `kv`; for a custom
             machine without a format, `class NAME`
    place    a setting that suggests separate data, such as `search_path=staging`; or empty
    origin   what began the log: `node`, `seed`, or `earlier` if it had data before its header,
             as the logs that 0.4.0 began have
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import attrs

from dengine_sm._base.format_names import (
    check_readable,
    is_built_in,
    is_older,
    newest_built_in,
    rename_advice,
)
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.signatures import offered
from dengine_sm.errors import CommitLogError, ConfigError, StorageFormatError
from dengine_sm.log._records import Header, Origin, format_in, header_in
from dengine_sm.log.store import LogStore, Place, Record, SupportsOwnLogHint, SupportsPlace

UNNAMED = "class "
"""The prefix before the class name in the header of a custom machine without a `snapshot_format`.
"""


@attrs.frozen
class MachineDescription:
    """The state machine of the node that opens a log, as far as the header's checks need it."""

    formats: Sequence[str]
    """The snapshot formats that the machine reads; it writes the first one."""
    class_name: str
    may_create: bool = True
    start_timeout_s: float | None = None
    """How long its node waits for the servers at a start; None for the log's usual timeout."""

    @property
    def name(self) -> str:
        """The name of this machine in a log's header."""
        return name_in(self.formats[0]) or UNNAMED + self.class_name

    def reads(self, name: str) -> bool:
        """Tell whether a log whose header has this name holds the data of this machine."""
        return name == self.name or name in map(name_in, self.formats)

    def is_too_old_for(self, format: str) -> bool:
        """Tell whether the snapshot format `format` is from a later release, and so is too new.

        This concerns only this package's own formats, such as that of the key-value store. For a
        custom machine's format, the result is False.
        """
        return bool(newest_built_in(format)) and is_older(self.formats[0], format)

    def refuses(self, format: str) -> bool:
        """Tell whether the node will refuse a snapshot in `format`, such as a newer one."""
        try:
            check_readable(Path(), format, self.formats)
        except StorageFormatError:
            return True
        return False


class Found(NamedTuple):
    """The result of `find_header`, which searches a shared log for its header.

    The header is the record that says which application's data the log holds.
    """

    header: Header | None
    first_format: str
    """The snapshot format in the first `format` record that was read; empty without one. A log
    that 0.4.0 wrote has such a record and no header, so this format tells which application that
    log belongs to.
    """
    is_empty: bool
    """Whether there is neither a snapshot nor a record of a node."""
    end: Place
    """The last record that `find_header` has read."""


def name_in(format: str) -> str:
    """Return the name in a snapshot format, without its version."""
    return format.partition("/")[0]


def place_of(store: LogStore) -> str:
    """Return the setting by which a store's user may mean separate data; empty without one.

    An example is `search_path=staging` in a PostgreSQL URL. The log's header records this setting,
    to notice processes that share one log by mistake.
    """
    with_place = offered(store, SupportsPlace)
    return with_place.place if with_place is not None else ""


async def find_header(
    read: Callable[[Place], Awaitable[Sequence[Record]]], start: int | None, tail: int
) -> Found:
    """Read the records after the position `start`, up to the first header, but at most to `tail`.

    `start` is the position of the newest published snapshot, or None without a snapshot.
    """
    place = Place(start or 0)
    format = ""
    is_empty = start is None
    while place.position < tail:
        for record in await read(place):
            place = Place(*record[:2])
            if header := header_in(record):
                # A seed writes its header just before it publishes the snapshot. So with only that
                # header, the log has no data yet.
                return Found(header, format, is_empty and header.origin == Origin.SEED, place)
            format = format or format_in(record)
            is_empty = is_empty and record.kind == "barrier"

    return Found(None, format, is_empty, place)


def header_for(found: Found, machine: MachineDescription, store: LogStore, format: str) -> Header:
    """Return the header to write into a log that has none.

    `format` is the format of the log's newest published snapshot, or empty without one.
    """
    name = name_in(format or found.first_format) or machine.name
    return Header(name, place_of(store), Origin.NODE if found.is_empty else Origin.EARLIER)


def refuse_empty(found: Found, store: LogStore) -> None:
    """Raise `CommitLogError` if the shared log exists, but has no data yet.

    For example, `dengine-sm cluster seed` may have created the log, and not yet filled it.
    """
    if found.is_empty:
        raise CommitLogError(
            f"{store.name} has no data yet, and beginning it is forbidden here; check the URL, "
            "finish the 'dengine-sm move' or 'cluster seed' into it, or let a service create it",
            is_lasting=True,
        )


def check_name(header: Header, machine: MachineDescription, store: LogStore, format: str) -> None:
    """Refuse a log whose header names another application than this node's machine.

    If it is uncertain that the application is another one, this only logs a warning. `format` is
    the format of the newest published snapshot, or empty without one.

    Raises:
        ConfigError: the log holds the data of another application.
    """
    # A custom machine may have been renamed. The header gets the new name only at the next
    # snapshot, so the name in the newest snapshot's format is accepted too.
    if machine.reads(header.name) or (format and machine.reads(name_in(format))):
        return

    name = name_in(format) or header.name
    own_name = machine.name
    text = f"{store.name} holds the data of {name!r}, but this process runs {own_name!r}. "
    text += f"To give it a log of its own, {own_log_hint(store)}"
    is_certain = bool(format) or header.origin != Origin.EARLIER
    text += rename_advice(f"{name}/", f"{own_name}/")
    if not (is_built_in(f"{name}/") or is_built_in(f"{own_name}/")):
        if name == UNNAMED:  # a seed does not know the machine's class
            return
        if name.startswith(UNNAMED):
            text += ". Only a snapshot_format tells a renamed class from another application"
            is_certain = False
        else:
            # Without a snapshot, the log has only the name, and not the version.
            text += rename_advice(format or f"{name}/1", machine.formats[0])
            text += "" if format else ", with the version that it had"

    if is_certain:
        raise ConfigError(text)

    warn_once("dengine_sm.log", "%s", text)


def check_place(header: Header, store: LogStore) -> None:
    """Refuse to open a log with a setting that suggests that the user expects other data.

    For example, the log was created with `search_path=staging`, and this process has
    `search_path=production`, which selects the same log. That setting is called the *place*.

    The places also differ if only the process or only the header has one.

    For a log that 0.4.0 began, this only warns. Its header has the place of whichever process added
    the header later, so a refusal could lock out the log's owner.

    Raises:
        ConfigError: the places differ.
    """
    if (place := place_of(store)) == header.place:
        return

    is_earlier = header.origin == Origin.EARLIER
    sharing = f"give this URL {header.place}"
    if not header.place:
        sharing = f"remove {_setting(place)} from this URL"

    text = (
        f"{store.name} {'is also used' if is_earlier else 'was created'} with "
        f"{header.place or 'no ' + _setting(place)}, but this URL has "
        f"{place or 'no ' + _setting(header.place)}, which selects the same log. For separate "
        f"data, {own_log_hint(store)}; to share the data, {sharing}"
    )
    if not is_earlier:
        raise ConfigError(text)

    warn_once("dengine_sm.log", "%s", text)


def _setting(place: str) -> str:
    return place.partition("=")[0]


def own_log_hint(store: object) -> str:
    """Return how an application gets a log of its own, as the end of a sentence."""
    hinting = offered(store, SupportsOwnLogHint)
    if hinting is None:
        return "name another log in its URL or [log.options]"
    return hinting.own_log_hint
