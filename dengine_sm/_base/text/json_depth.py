"""The depth of JSON, measured in linear time and without parsing it.

A parser recurses, and the depth at which it raises `RecursionError` depends on the Python and on
the caller's stack. The *outline* of JSON is what stands outside its strings.

`reject_deep_json` runs when a log is replayed, so no result here may change, even for malformed
JSON.
"""

from __future__ import annotations

import codecs
from itertools import accumulate

MOST_LEVELS = 64
"""The deepest nesting of JSON arrays and objects, counting the outermost one."""
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Turns an opening bracket into 1, and a closing one into -1, as signed bytes."""
_OTHERS = bytes(set(range(256)) - set(b"[{]}"))
_SLICE_BYTES = 2**16
"""JSON is split at its quotes slice by slice, because each piece takes about 100 bytes."""


def as_utf8(data: bytes) -> bytes:
    """Return JSON in UTF-8, if `json.loads` would read it as UTF-16 or UTF-32; else `data`.

    In those encodings, a byte of any character may look like a quote or a bracket.
    """
    if data.startswith((codecs.BOM_UTF32_BE, codecs.BOM_UTF32_LE)):
        encoding = "utf-32"
    elif data.startswith((codecs.BOM_UTF16_BE, codecs.BOM_UTF16_LE)):
        encoding = "utf-16"
    elif data[:2] == b"\0\0":
        encoding = "utf-32-be"
    elif data[:1] == b"\0":
        encoding = "utf-16-be"
    elif data[1:4] == b"\0\0\0":
        encoding = "utf-32-le"
    elif data[1:2] == b"\0":
        encoding = "utf-16-le"
    else:
        return data
    return data.decode(encoding, "replace").encode()


def outline_of(data: bytes) -> bytes:
    """Return JSON in UTF-8 without its white space, and with only quotes for its strings."""
    unescaped = data.replace(b"\\\\", b"").replace(b'\\"', b"")

    outside_strings: list[bytes] = []
    is_in_string = False
    for start in range(0, len(unescaped), _SLICE_BYTES):
        pieces = unescaped[start : start + _SLICE_BYTES].split(b'"')
        first_outside = 1 if is_in_string else 0
        outside_strings.append(b'"'.join(pieces[first_outside::2]))

        quotes = len(pieces) - 1
        if quotes % 2:
            is_in_string = not is_in_string
        if is_in_string:
            outside_strings.append(b'"')

    return b"".join(outside_strings).translate(None, b" \t\r\n")


def is_deeper(outline: bytes, levels: int) -> bool:
    """Tell whether more than `levels` brackets are open at some point of an outline."""
    steps = memoryview(outline.translate(_STEPS, _OTHERS)).cast("b")
    return levels + 1 in accumulate(steps)
