"""Formats the calls that led to a finding, under the method names that the machine's author wrote.

The list of those calls is the finding's *history*. The author of a `SimpleStateMachine`, which has
the four methods, sees `apply` in it, and other authors see `apply_chunk`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from traceback import walk_tb
from types import FrameType

import attrs

from dengine_sm._adapters.simple.deadlines import deadline_of, wake
from dengine_sm.conformance._commands.times import shown_time
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.contract import Entry

_OF_FOUR_METHODS = {
    "apply_chunk": "apply",
    "handle_query": "query",
    "generate_snapshot_data": "save",
    "apply_snapshot_from_file": "load",
    "start()": "__init__()",
    "reset()": "__init__() again",
    "stop()": "the object is discarded",
    "stop fails": "close fails",
    "at its last_applied()": "after the same entries",
    "at last_applied()": "after entry",
    "between two last_applied()": "beside commands",
}
"""What each call of the adapter means to the author of a class with four methods."""
_OF_THE_ADAPTER = re.compile(rf"(?<![\w./'])({'|'.join(map(re.escape, _OF_FOUR_METHODS))})(?!\w)")
_AUTHORS_TEXT = re.compile(r"""\bb['"]|\bapply\(|without the rejected |' applies |\Z""")
"""Matches where a line begins to quote a command, a query or an answer, or else its end."""
_DEADLINE_CALLERS = {wake.__code__: "on_deadline", deadline_of.__code__: "next_deadline"}


def with_four_methods(finding: Finding) -> Finding:
    """Return a finding that names the author's methods in place of the adapter's.

    The author's own texts stay as they are, even if they have a word such as `start()`.
    """
    return attrs.evolve(
        finding,
        what=_renamed(finding.what),
        expected=_with_query(finding.expected),
        observed=_with_query(finding.observed),
        history=[*map(_renamed, finding.history)],
    )


def _renamed(line: str) -> str:
    end = next(_AUTHORS_TEXT.finditer(line)).start()
    return _OF_THE_ADAPTER.sub(lambda call: _OF_FOUR_METHODS[call[0]], line[:end]) + line[end:]


def _with_query(answer: str) -> str:
    """Rename the read with which an answer may begin. The rest may be any text of the author."""
    return re.sub(r"\Ahandle_query\(", "query(", answer)


def deadline_method_in(stack: Iterable[FrameType]) -> str:
    """Return `on_deadline` or `next_deadline` if the node calls it in a stack; or else empty."""
    names = (_DEADLINE_CALLERS.get(frame.f_code, "") for frame in stack)
    return next(filter(None, names), "")


def deadline_method_raising(error: BaseException) -> str:
    """Return the one of those two methods from which an error, or its cause, comes; or empty."""
    tracebacks = error.__traceback__, getattr(error.__cause__, "__traceback__", None)
    return deadline_method_in(frame for one in tracebacks for frame, _ in walk_tb(one))


class ChunkCall(str):
    """The line in a history that says that one chunk was applied.

    It keeps the chunk's entries, which `spelled_out` describes only when there is a finding.
    """

    entries: Sequence[Entry]
    prefix: str
    has_four_methods: bool

    @classmethod
    def of(cls, entries: Sequence[Entry], has_four_methods: bool, prefix: str = "") -> ChunkCall:
        """Return the history line for a chunk of entries; `prefix` names the machine."""
        method = "apply" if has_four_methods else "apply_chunk"
        line = cls(f"{prefix}{method}(entries {entries[0].index} to {entries[-1].index})")
        line.entries = entries
        line.prefix = prefix
        line.has_four_methods = has_four_methods
        return line


def spelled_out(history: Iterable[str], describe: Callable[[bytes], str]) -> Iterator[str]:
    """Yield the lines of a history, with each `ChunkCall` expanded into its commands.

    For a machine with the four methods, the time is shown whenever it changes. For other machines,
    each entry shows its elapsed time, and the term and wall-clock time appear when either jumps.
    """
    now: tuple[int, int] | None = None
    for line in history:
        if not isinstance(line, ChunkCall):
            yield line
            continue

        if not line.has_four_methods:
            yield str(line)

        for entry in line.entries:
            time = shown_time(entry.time_ms)
            elapsed_ms = entry.elapsed_ms
            if line.has_four_methods:
                if now != (entry.time_ms, elapsed_ms):
                    now = entry.time_ms, elapsed_ms
                    yield f"at {time}, elapsed_ms {elapsed_ms}:"
                call = f"apply({describe(entry.data)})" if entry.data else "an entry without data"
                yield line.prefix + call
            else:
                offset_and_term = entry.time_ms - elapsed_ms, entry.term
                has_jumped = offset_and_term != now
                now = offset_and_term
                when = f"  (term {entry.term}, {time})" if has_jumped else ""
                yield f"  {entry.index} at {elapsed_ms} ms: {describe(entry.data)}{when}"
