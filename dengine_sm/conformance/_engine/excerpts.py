"""Picks the few calls that explain an engine's failure from thousands of calls."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby

from dengine_sm.conformance._harness.findings import MOST_LINES
from dengine_sm.storage._model import WriteCall, brief

_MOST_WRITES, _MOST_REMARKS = 2, 4
_COUNTED = "write", "flush", "open", "view"
_REMARK = re.compile(r" |[^(]*($|\([a-z]+ )")
"""Matches a line in words, such as `View.scan(continued after later writes)`."""


def calls_about(key: bytes | None, opening: str | None, calls: Sequence[str]) -> list[str]:
    """Return the calls that concern a failure, and count the others in their places.

    These are the nearest writes of the key, the latest flush, restart and remarks, and the failed
    call. A short history stays whole.

    Args:
        key: the key of the wrong row. With None, every write counts.
        opening: the very line of `calls` that has opened the view, if a view has failed.
        calls: the whole history.
    """
    if len(calls) <= MOST_LINES:
        return [*calls]
    writes = [at for at, call in enumerate(calls) if _writes(call, key)]
    viewed = next((at for at, call in enumerate(calls) if call is opening), len(calls))
    earlier = sum(at < viewed for at in writes)
    writes = writes[max(earlier - _MOST_WRITES, 0) : earlier + _MOST_WRITES]
    remarks = {call[:20]: at for at, call in enumerate(calls) if _REMARK.match(call)}
    latest = {_method(call): at for at, call in enumerate(calls) if call[0] != " "}
    kept = {0, viewed, max(latest.values()), *writes, *sorted(remarks.values())[-_MOST_REMARKS:]}
    if latest.get("flush", 0) > min(writes, default=0):
        kept.add(latest["flush"])
    if restart := latest.get("open"):
        kept |= {restart - 1, restart}
    lines: list[str] = []
    for is_kept, run in groupby(range(len(calls)), kept.__contains__):
        part = [calls[at] for at in run]
        lines += (_with_key(one, key) for one in part) if is_kept else [_left_out(part)]
    if key is not None:
        shown = "its nearest writes are shown" if writes else "no write has it"
        lines.insert(1, f"  (the wrong row has the key {brief(key)}; {shown})")
    return lines


def _method(call: str) -> str:
    return call.partition("(")[0].rpartition(".")[2]


def _writes(call: str, key: bytes | None) -> bool:
    return isinstance(call, WriteCall) and (key is None or key in call.keys)


def _with_key(call: str, key: bytes | None) -> str:
    is_hidden = key is not None and _writes(call, key) and brief(key) not in call
    return f"{call}, with {brief(key)}" if is_hidden else call


def _left_out(calls: Iterable[str]) -> str:
    """Describe some calls in one line. Reads have no count, since a history omits many of them."""
    counts = Counter(map(_method, calls))
    parts = [f"{counts[name]} of {name}()" for name in _COUNTED if counts[name]]
    parts += ["reads"] * any(counts[name] for name in ("get", "get_many", "scan"))
    return f"  (calls left out: {', '.join(parts) or counts.total()})"
