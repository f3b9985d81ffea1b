"""Keeps the last calls of an application for its status page.

The status page lists rejected and repeated calls too, but no results, queries or timers. Arguments
are converted to JSON like the results of calls, so a pydantic model's excluded fields and
serializers apply.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application._inspect.browse import _SHOWN_CHARACTERS, Json, _cut, _shown
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.marks import Marks, declared_marks
from dengine_sm.application._runtime import calls
from dengine_sm.application._types.scalars import EPOCH

RECENT_CALLS = 50
_KEPT_BYTES = 2048
"""The size of the largest encoded argument that is kept whole for the status page."""
_UNREAD_BYTES = 1 << 18
"""How many bytes of commit metadata, which lists each commit's calls, may stay undecoded.

The metadata is decoded only when the status page asks for it, or when this size is exceeded. That
saves work, because by then most of the calls are too old to be shown and need no decoding.
"""

_Recent: TypeAlias = tuple[int, int, list[Any]]
"""The log index, the time in ms, and the encoded fields of a call."""


class _Long(str):
    """The placeholder of an argument that was too large to keep."""


class RecentCalls:
    """The last calls that were committed, whether they succeeded or not; kept only in memory."""

    def __init__(self, newest: MachineClass) -> None:
        self._newest = newest
        self._kept: tuple[list[_Recent], list[tuple[int, bytes]]] = [], []
        """A pair of lists, kept in one tuple so that other threads read both in one step.

        The first list has the decoded calls, newest first. The second has the log index and the
        still encoded metadata of each later commit.
        """
        self._unread_bytes = 0

    def add(self, effects: Sequence[tuple[int, bytes]]) -> None:
        """Remember the calls of some commits, given as pairs of log index and encoded metadata."""
        purges = [effect for effect in effects[:-RECENT_CALLS] if calls.ERASE in effect[1]]
        for index, notes in (*purges, *effects[-RECENT_CALLS:]):
            self._kept[1].append((index, notes))
            self._unread_bytes += len(notes)
            if self._unread_bytes > _UNREAD_BYTES or calls.ERASE in notes:
                self._kept = (self._latest(), [])
                self._unread_bytes = 0

    def _latest(self) -> list[_Recent]:
        """Return the last `RECENT_CALLS` calls, newest first, but none from before a purge."""
        earlier, unread = self._kept
        latest: list[_Recent] = []
        for index, notes in unread[::-1]:
            # Malformed metadata is skipped. This runs while entries are applied, and applying must
            # not depend on the metadata.
            with suppress(ValueError, TypeError, LookupError):
                time_ms, _, commands = decode_any(notes)
                if any(
                    type(command) is bytes and command.startswith(calls.ERASE)
                    for command in commands
                ):
                    return latest[:RECENT_CALLS]
                # Only calls are lists. Other commands, such as `SetUsers` and the requests that
                # store the outcomes of tasks, are bytes.
                called = [command for command in commands if type(command) is list][-RECENT_CALLS:]
                if len(notes) > 4 * _KEPT_BYTES:
                    for call in called:
                        call[2] = [*map(_kept, call[2])]
                latest += [(index, time_ms, call) for call in reversed(called)]

            if len(latest) >= RECENT_CALLS:
                break

        return (latest + earlier)[:RECENT_CALLS]

    def shown(self, marks: Collection[str] = ()) -> list[Json]:
        """Describe the calls, the newest first. Any thread may call this method.

        `marks` names secret places in addition to those of the class.
        """
        all_marks = declared_marks(self._newest).union(marks)
        descriptions: list[Json] = []
        for index, time_ms, fields in self._latest():
            if call := calls.call_in(fields):
                time = EPOCH + timedelta(milliseconds=time_ms)
                descriptions.append(
                    {
                        "index": index,
                        "time": time.isoformat(timespec="seconds"),
                        "name": _cut(call.name),
                        "arguments": self._arguments(call, all_marks),
                        "key": call.key,
                    }
                )
        return descriptions

    def _arguments(self, call: calls.Call, marks: Marks) -> dict[str, str]:
        try:
            operation = calls.caller_of(self._newest, call.version, call.name)
        except TypeError:  # The call has a version that this program does not have.
            return {}

        shown = {}
        for name, type_, value in zip(
            operation.arguments, operation.types, call.values, strict=False
        ):
            try:
                if type(value) is not _Long:
                    decoded = call.codec_of(type_).decode(value)
                    value = _shown(type_, decoded, f"{operation.name}({name})", marks)
                shown[name] = value
            # The argument's class may have been edited, and its constructor may raise anything.
            except Exception:
                shown[name] = "(unknown type)"

        return shown


def _kept(value: Any) -> Any:
    size = len(encode(value))
    if size <= _KEPT_BYTES:
        return value
    return value[: _SHOWN_CHARACTERS + 1] if type(value) is str else _Long(f"({size} bytes)")
