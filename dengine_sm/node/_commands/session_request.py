"""Encodes the request for a session of a custom machine, and the node's refusal of that request.

The request names its sender's version, so that the node can refuse another version.

    request    an envelope with session id 0 and sequence number 0, whose command is the bytes
               `_SPEAKS` followed by a CBOR list of formats
    refusal    a `Refusal` whose value is the bytes `_RUNS` followed by the node's format

The formats are the sender's `snapshot_format` and its `same_commands_as`. The command in a session
request is never logged.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dengine_sm._base.codec import decode, encode
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._state.session_table import Refusal

_SPEAKS = b"\xffspeaks "
_RUNS = b"runs "


def request_for(formats: Sequence[str]) -> Envelope:
    """Return the session request of a sender whose commands have these formats."""
    return Envelope.of(0, 0, _SPEAKS + encode([*formats]))


def formats_in(command: bytes) -> list[str]:
    """Return the versions of the machine that the sender of a session request has named.

    They are the sender's `snapshot_format`, followed by its `same_commands_as`. The list is empty
    for a `Client` or an HTTP caller, which names no version.
    """
    if command.startswith(_SPEAKS):
        with suppress(ValueError, TypeError):
            return [*map(str, decode(command.removeprefix(_SPEAKS)))]
    return []


def refusal_by(format: str) -> Refusal:
    """Return the result with which a node refuses a session to a sender of another version.

    The result includes `format`, the node's own `snapshot_format`, for the sender's error message.
    """
    return Refusal(0, Outcome.REJECTED, _RUNS + format.encode())


def refusing_format(refusal: ApplyResult) -> str:
    """Return the format of the node that has refused a session request with `refusal_by`."""
    return (refusal.value or b"").removeprefix(_RUNS).decode(errors="replace")
