"""Picks the few calls that explain an engine's failure from thousands of calls.

A *history* has a line of text for each call of the engine. A *remark* is a line that explains
something in words. A *rollover* is the start of a new file, such as the next segment of a journal.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from pathlib import Path

from dengine_sm.conformance._faults.file_changes import effect_on, files_in, shown_effect, upkeep_in
from dengine_sm.conformance._harness.findings import MOST_LINES
from dengine_sm.storage._model import WriteCall, brief

_MOST_WRITES = 2
_MOST_REMARKS = 4
_MOST_UPKEEP = 3
_COUNTED = "write", "flush", "open", "view"
_REMARK = re.compile(r" |[^(]*($|\([a-z]+ )")
"""Matches a remark: a line in words, such as `View.scan(continued after later writes)`."""


class Upkeep(str):
    """A line of a history that says that the preceding call made a compaction or a rollover."""


def noting_upkeep(note: Callable[[str], None], directory: Path) -> Callable[[str], None]:
    """Wrap `note`, which adds an engine's calls to a history, so that it also adds `Upkeep` lines.

    The wrapper is slower, because it lists `directory` after each call that may change a file.
    """
    files = files_in(directory)
    previous = ""

    def note_with_upkeep(line: str) -> None:
        nonlocal files, previous
        if method_of(previous) in ("write", "flush", "open", "close"):
            files_before = files
            files = files_in(directory)
            effect = effect_on(files_before, files)
            if upkeep := upkeep_in(effect):
                note(Upkeep(f"  which {shown_effect(upkeep)}"))

        previous = line
        note(line)

    return note_with_upkeep


def calls_about(key: bytes | None, opening: str | None, calls: Sequence[str]) -> list[str]:
    """Shorten a history to the calls that concern its failure.

    The calls that stay are the nearest writes of the key, the compactions and rollovers that may
    have lost it, the latest flush, restart and remarks, and the failed call. Each run of other
    calls becomes one line that counts them. A short history stays whole.

    Args:
        key: the key of the wrong row. With None, every write counts.
        opening: if a view has failed, the line of `calls` that opened it, found by identity.
        calls: the whole history.
    """
    if len(calls) <= MOST_LINES:
        return [*calls]

    writes = [position for position, call in enumerate(calls) if _writes(call, key)]
    viewed = next((position for position, call in enumerate(calls) if call is opening), len(calls))
    earlier = sum(position < viewed for position in writes)
    writes = writes[max(earlier - _MOST_WRITES, 0) : earlier + _MOST_WRITES]

    remarks = {call[:20]: position for position, call in enumerate(calls) if _is_remark(call)}
    latest = {method_of(call): position for position, call in enumerate(calls) if call[0] != " "}
    kept = {0, viewed, max(latest.values()), *writes, *sorted(remarks.values())[-_MOST_REMARKS:]}
    if latest.get("flush", 0) > min(writes, default=0):
        kept.add(latest["flush"])
    if restart := latest.get("open"):
        kept |= {restart - 1, restart}
        if isinstance(calls[restart - 1], Upkeep):
            kept.add(restart - 2)

    for position in _suspect_upkeep(calls, max(writes, default=0)):
        kept |= {position - 1, position}

    lines: list[str] = []
    for is_kept, run in groupby(range(len(calls)), kept.__contains__):
        part = [calls[position] for position in run]
        lines += (_with_key(call, key) for call in part) if is_kept else [_left_out(part)]

    if key is not None:
        shown = "its nearest writes are shown" if writes else "no write has it"
        lines.insert(1, f"  (the wrong row has the key {brief(key)}; {shown})")

    return lines


def _suspect_upkeep(calls: Sequence[str], written: int) -> list[int]:
    """Return the positions in `calls` of the `Upkeep` lines that may explain a lost write.

    These are the first such line after the position `written`, and the last occurrence of each of
    the `_MOST_UPKEEP` most recent distinct lines.
    """
    places = [position for position, call in enumerate(calls) if isinstance(call, Upkeep)]
    latest = {calls[position]: position for position in places}
    following = [position for position in places if position > written]
    return following[:1] + sorted(latest.values())[-_MOST_UPKEEP:]


def _is_remark(call: str) -> bool:
    return bool(_REMARK.match(call)) and not isinstance(call, Upkeep)


def method_of(call: str) -> str:
    """Return the name of the method in a line of a history."""
    return call.partition("(")[0].rpartition(".")[2]


def _writes(call: str, key: bytes | None) -> bool:
    return isinstance(call, WriteCall) and (key is None or key in call.keys)


def _with_key(call: str, key: bytes | None) -> str:
    is_hidden = key is not None and _writes(call, key) and brief(key) not in call
    return f"{call}, with {brief(key)}" if is_hidden else call


def _left_out(calls: Iterable[str]) -> str:
    """Return one line that counts the calls that are left out of a history, by method.

    Reads are mentioned without a count, since a history does not record all of them.
    """
    counts = Counter(map(method_of, calls))
    parts = [f"{counts[name]} of {name}()" for name in _COUNTED if counts[name]]
    if any(counts[name] for name in ("get", "get_many", "scan")):
        parts.append("reads")
    return f"  (calls left out: {', '.join(parts) or counts.total()})"
