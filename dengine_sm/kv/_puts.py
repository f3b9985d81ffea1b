"""Rewrites the puts of old clients, before they are appended to the log.

In the old command set `kv/1`, a put without a time to live ends with null. `kv/3` leaves that field
out, and `decode_command` rejects the old form.

`decode_command` must go on rejecting it. The logs of the second 0.1 preview (commit 6286cdb) hold
such entries as rejected, and a replay would otherwise apply them.
"""

from __future__ import annotations

from contextlib import suppress
from operator import itemgetter

from dengine_sm._base.codec import decode, encode

_FOUR_ITEMS = 0x84
_PUT_OR_SESSION = (b"\x84\x01", b"\x84\x05")
_NULL = 0xF6
"""CBOR's encoding of null. A put of the old command set `kv/1` ends with this byte, so a command
with another last byte needs no conversion.
"""
_FIRST = itemgetter(0)
_LAST = itemgetter(-1)


def upgrade(command: bytes) -> bytes:
    """Re-encode a put of `kv/1`, alone or in a session, as `kv/3`; leave other commands alone."""
    if command.startswith(_PUT_OR_SESSION) and command[-1] == _NULL:
        with suppress(ValueError):
            match decode(command):
                case [1, bytes(), bytes(), None] as put:
                    return encode(put[:3])
                case [5, session, sequence, [1, bytes(), bytes(), None] as put]:
                    return encode([5, session, sequence, put[:3]])
    return command


def upgrade_all(commands: list[bytes]) -> list[bytes]:
    """Re-encode the `kv/1` puts in a batch; a batch that cannot contain any is not decoded."""
    with suppress(IndexError):  # an empty command
        if _FOUR_ITEMS not in map(_FIRST, commands) or _NULL not in map(_LAST, commands):
            return commands
    return [*map(upgrade, commands)]
