"""Encodes values as CBOR and decodes them; the only importer of cbor2.

Arrays, integers, byte strings, text and null come out in the core deterministic encoding (RFC 8949
§4.2). The rows, calls and effects of a `Machine` also have maps, which keep their insertion order,
and floats, which are not shortened: equal values may have different bytes there.

CBOR can refer to an earlier string or value, which `encode` never does. With such references, a few
hundred bytes describe a value that takes forever to hash or to encode. So every decoder here
refuses them, except `decode_logged_call`.

Python hashes numbers and tuples predictably, so a map with crafted keys takes quadratic time to
build. No command has such keys, because a call has each dict and set as an array. So the decoders
of a client's bytes, which are named `foreign`, accept only strings as keys and as items of a set.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from functools import partial
from typing import IO, Any, NoReturn

import cbor2

from dengine_sm._base.system.shortage import require_memory

_LARGE_BYTES = 32 << 10
_SPARE_BYTES = 2 << 20
_DECODED_PER_BYTE = 100
"""The most memory that a byte needs once it is decoded: an empty dict, and its place in a list."""
_MALFORMED = (cbor2.CBORError, ValueError, TypeError, OverflowError, RecursionError)

_REFUSED_TAGS = {25: "shared string", 30: "fraction", 35: "regular expression", 36: "MIME message"}
"""The tags that `encode` never gets to write, and whose decoding can take minutes.

cbor2 has a switch for shared values, but none for these.
"""


def _refuse_tag(name: str, *_: object) -> NoReturn:
    raise ValueError(f"a {name} is not allowed")


_GUARDS: dict[str, Any] = {
    "value_sharing": False,
    "semantic_decoders": {tag: partial(_refuse_tag, name) for tag, name in _REFUSED_TAGS.items()},
}

encode = cbor2.dumps
"""Encode a value as CBOR. For arrays, integers, bytes, text and None, that is deterministic."""

decode_prefix: Callable[[bytes | memoryview], Any] = partial(cbor2.loads, **_GUARDS)
"""Decode the first item of bytes that were verified before; what follows it is ignored."""

decode_next: Callable[[IO[bytes]], Any] = partial(cbor2.load, **_GUARDS)
"""Decode the next item of a binary stream."""

_FOREIGN_GUARDS: dict[str, Any] = _GUARDS | {"strict_hashable_types": True}
_load_foreign: Callable[[IO[bytes]], Any] = partial(cbor2.load, **_FOREIGN_GUARDS)
_loads_foreign: Callable[[bytes], Any] = partial(cbor2.loads, **_FOREIGN_GUARDS)


def encode_large(value: Any, size_bytes: int) -> bytes:
    """Encode a value of about `size_bytes`, or raise `MemoryError`.

    This checks for free memory first, because cbor2 aborts the process or panics when it runs out.
    With `RUST_BACKTRACE` set, the panic needs memory too. It then waits forever for a lock that it
    already holds, and keeps the GIL meanwhile.
    """
    if size_bytes >= _LARGE_BYTES:
        # The encoder's buffer grows by doubling, and is then copied.
        require_memory(3 * size_bytes + _SPARE_BYTES)
    return encode(value)


def decode_pair(data: bytes) -> tuple[Any, Any]:
    """Decode the first two items of verified bytes; the second is None if there is only one."""
    stream = io.BytesIO(data)
    first = decode_next(stream)
    return first, decode_next(stream) if stream.tell() < len(data) else None


def _split_with(load: Callable[[IO[bytes]], Any], data: bytes) -> tuple[Any, bytes]:
    stream = io.BytesIO(data)
    try:
        return load(stream), data[stream.tell() :]
    except _MALFORMED as exc:
        _refuse(data, exc)


def _decode_with(loads: Callable[[bytes], Any], data: bytes) -> Any:
    try:
        return loads(data)
    except _MALFORMED as exc:
        _refuse(data, exc)


split_first: Callable[[bytes], tuple[Any, bytes]] = partial(_split_with, decode_next)
"""Decode the first item of untrusted bytes, and return it with the bytes that follow it."""

decode_any: Callable[[bytes], Any] = partial(_decode_with, decode_prefix)
"""Decode the first item of bytes that anybody may have written; raise `ValueError` unless they are
valid CBOR.
"""

split_foreign: Callable[[bytes], tuple[Any, bytes]] = partial(_split_with, _load_foreign)
"""Do what `split_first` does, but for a client's bytes."""

decode_foreign: Callable[[bytes], Any] = partial(_decode_with, _loads_foreign)
"""Do what `decode_any` does, but for a client's bytes."""

decode_logged_call: Callable[[bytes], Any] = partial(_decode_with, cbor2.loads)
"""Do what `decode_any` does, but follow references.

A log of the format `machine NAME/1` holds calls as their clients encoded them. A call with
references has run then, so it has to run in a replay too.
"""


def _refuse(data: bytes, error: Exception) -> NoReturn:
    """Raise the right error for bytes that cbor2 has failed to decode.

    That is `MemoryError` if the bytes may be valid and memory is short, and otherwise `ValueError`.
    cbor2 reports both cases alike. They have to be told apart: if one host rejected a valid command
    for lack of memory, its state would diverge from that of the other hosts.
    """
    if isinstance(_first_cause(error), MemoryError):
        # This raises `MemoryError` only if memory is too short even for valid bytes of this length.
        # Bytes that need more than that must not be able to stop every host.
        require_memory(_DECODED_PER_BYTE * len(data) + _SPARE_BYTES)
    raise ValueError(f"not CBOR: {error}") from error


def _first_cause(error: BaseException) -> BaseException:
    return error if error.__cause__ is None else _first_cause(error.__cause__)


def decode(data: bytes, *, is_foreign: bool = False) -> Any:
    """Decode exactly one item that `encode` wrote; `is_foreign` is for a client's bytes.

    Raises:
        ValueError: the bytes are anything else.
    """
    try:
        value = _loads_foreign(data) if is_foreign else decode_prefix(data)
    except _MALFORMED as exc:
        _refuse(data, exc)

    try:
        if encode_large(value, len(data)) == data:
            return value
    except (cbor2.CBORError, ValueError, TypeError, RecursionError) as exc:
        raise ValueError(f"not CBOR that we write: {exc}") from exc
    raise ValueError("not one item in deterministic encoding")
