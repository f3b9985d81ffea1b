"""Converts a parsed line or item of the file that `load` reads to an encoded put or delete."""

from __future__ import annotations

import base64
from typing import Literal

import attrs

from dengine_sm.config._structuring import structure
from dengine_sm.kv import Delete, Put, encode_command

_MAX_COMMAND_BYTES = 18 << 20
"""The size limit of a put. A delete has only the node's limit for requests."""
_MAX_NAMES = 100
"""The most names that an error lists. A whole export may be one object with millions of them."""


@attrs.frozen
class _Line:
    op: Literal["put", "delete"]
    key: str
    value: str | None = None
    ttl_ms: int | None = None
    key_base64: bool = False
    value_base64: bool = False
    t: float | None = None
    """The time of the operation. It is accepted but ignored, since the log has its own times."""


def command_of(fields: object) -> bytes:
    """Return the encoded command that a JSON value describes.

    Raises:
        ValueError, ConfigError, RecursionError: the value is not a valid put or delete.
    """
    if not isinstance(fields, dict):
        raise ValueError(f"expected a JSON object, observed {fields!r:.80}")
    if len(fields) > _MAX_NAMES:
        raise ValueError(f"expected a put or delete, observed an object with {len(fields)} names")
    line = structure(_Line, fields, where="")

    key = base64.b64decode(line.key, validate=True) if line.key_base64 else line.key.encode()
    if line.op == "delete":
        return encode_command(Delete(key))
    if line.value is None:
        raise ValueError('a put needs a value; write "value": "" for an empty one')

    is_base64 = line.value_base64
    value = base64.b64decode(line.value, validate=True) if is_base64 else line.value.encode()
    command = encode_command(Put(key, value, line.ttl_ms))
    if len(command) > _MAX_COMMAND_BYTES:
        advice = "Split them over several keys"
        raise ValueError(f"{len(command)} bytes do not fit into a request. {advice}")
    return command
