"""Encodes values as CBOR and decodes them; the only importer of cbor2.

Arrays, integers, byte strings, text and null come out in the core deterministic encoding (RFC 8949
§4.2). The rows, calls and effects of a `Machine` also have maps, which keep their insertion order,
and floats, which are not shortened: equal values may have different bytes there.
"""

from __future__ import annotations

import io
from typing import Any

import cbor2

_MALFORMED = (cbor2.CBORError, ValueError, TypeError, OverflowError, RecursionError)

encode = cbor2.dumps
"""Encode arrays, integers, bytes, text and None."""

decode_prefix = cbor2.loads
"""Decode the first item of bytes that were verified before; what follows it is ignored."""


def decode_pair(data: bytes) -> tuple[Any, Any]:
    """Decode the first two items of verified bytes; the second is None if there is only one."""
    stream = io.BytesIO(data)
    first = cbor2.load(stream)
    return first, cbor2.load(stream) if stream.tell() < len(data) else None


def split_first(data: bytes) -> tuple[Any, bytes]:
    """Decode the first item of untrusted bytes, and return it with the bytes that follow it."""
    stream = io.BytesIO(data)
    try:
        return cbor2.load(stream), data[stream.tell() :]
    except _MALFORMED as exc:
        raise ValueError(f"not CBOR: {exc}") from exc


def decode_any(data: bytes) -> Any:
    """Decode the first item of bytes that anybody may have written.

    Raises:
        ValueError: the bytes are not valid CBOR.
    """
    try:
        return cbor2.loads(data)
    except _MALFORMED as exc:
        raise ValueError(f"not CBOR: {exc}") from exc


def decode(data: bytes) -> Any:
    """Decode exactly one item that `encode` wrote.

    Raises:
        ValueError: the bytes are anything else.
    """
    value = decode_any(data)
    try:
        if cbor2.dumps(value) == data:
            return value
    except (cbor2.CBORError, ValueError, TypeError, RecursionError) as exc:
        raise ValueError(f"not CBOR that we write: {exc}") from exc
    raise ValueError("not one item in deterministic encoding")
