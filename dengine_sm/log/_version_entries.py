"""The entry that changes the version of a custom state machine.

It is a command with a reserved prefix, so every log and backup carries it, also a third party's.
A client's command may have any bytes: one that begins with the prefix is stored escaped.

    version entry     the prefix of 28 bytes, "version/1", CBOR [old, new]
    escaped command   the prefix, "=", the command
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dengine_sm._base.codec import decode, encode
from dengine_sm.log._envelopes import Envelope

_PREFIX = b"\xffdengine-sm " + bytes.fromhex("9d41c7e05b2af8366e13b4d97c08a25f")
_CHANGE, _ESCAPE = _PREFIX + b"version/1", _PREFIX + b"="


class VersionEntry(bytes):
    """A `Change` on its way to the log; its type tells it from a client's command."""

    __slots__ = ()


class Change(NamedTuple):
    """The values of `snapshot_format` before and after a version entry."""

    old: str
    new: str

    def pack(self) -> VersionEntry:
        """Return the entry."""
        return VersionEntry(_CHANGE + encode([*self]))


def escape(commands: list[bytes]) -> list[bytes]:
    """Return proposed commands as they are stored."""
    return [
        _ESCAPE + one if type(one) is bytes and one.startswith(_PREFIX) else one for one in commands
    ]


def reserved_in(stored: Sequence[bytes]) -> list[int]:
    """Return the positions of the version entries and the escaped commands."""
    return [
        at for at, one in enumerate(stored) if one.startswith(_PREFIX) and type(one) is not Envelope
    ]


def change_in(stored: bytes) -> Change | None:
    """Return what a version entry says; None for a command."""
    if stored.startswith(_CHANGE) and type(stored) is not Envelope:
        return Change(*decode(stored[len(_CHANGE) :]))
    return None


def first_change(stored: Iterable[bytes]) -> Change | None:
    """Return the first version entry, which also names the version of all before it."""
    return next(filter(None, map(change_in, stored)), None)


def unescape(stored: bytes) -> bytes:
    """Return the command of an entry that is no envelope; nothing for a version entry."""
    return b"" if stored.startswith(_CHANGE) else stored.removeprefix(_ESCAPE)
