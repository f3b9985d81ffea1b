"""Keeps the last calls of an application for its status page."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application._inspect.browse import _SHOWN_CHARACTERS, Json, _cut, _shown
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._runtime import calls
from dengine_sm.application._types.scalars import EPOCH
from dengine_sm.application._types.secret import secret_parameters

RECENT_CALLS = 50
_KEPT_BYTES = 2048
"""A larger argument is not kept."""


class _Long(str):
    """The placeholder of an argument that was too large to keep."""


class RecentCalls:
    """The last calls that effects name, whether they succeeded or not; only in memory."""

    def __init__(self, newest: MachineClass) -> None:
        self._newest = newest
        self._calls: deque[tuple[int, int, list[Any]]] = deque(maxlen=RECENT_CALLS)

    def add(self, effects: Sequence[tuple[int, bytes]]) -> None:
        """Keep the calls of some effects, given the index and the notes of each."""
        for index, notes in effects[-RECENT_CALLS:]:
            self._add(index, notes)

    def _add(self, index: int, notes: bytes) -> None:
        with suppress(ValueError, TypeError, LookupError):  # applying must not depend on notes
            time_ms, _, commands = decode_any(notes)
            if calls.ERASE in notes and any(
                type(one) is bytes and one.startswith(calls.ERASE) for one in commands
            ):
                self._calls.clear()
                return
            # Other commands, such as `SetUsers` and the reports of tasks, are bytes.
            called = [one for one in commands if type(one) is list][-RECENT_CALLS:]
            if len(notes) > 4 * _KEPT_BYTES:
                for one in called:
                    one[2] = [*map(_kept, one[2])]
            self._calls.extend([(index, time_ms, one) for one in called])

    def shown(self) -> list[Json]:
        """Describe the calls, the newest first; in any thread."""
        return [
            {
                "index": index,
                "time": (EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="seconds"),
                "name": _cut(call.name),
                "arguments": self._arguments(call),
                "key": call.key,
            }
            for index, time_ms, fields in reversed(self._calls.copy())
            if (call := calls.call_in(fields))
        ]

    def _arguments(self, call: calls.Call) -> dict[str, str]:
        try:
            operation = calls.caller_of(self._newest, call.version, call.name)
        except TypeError:  # of a version that this program does not have
            return {}
        shown, secrets = {}, secret_parameters(operation.function, operation.names)
        for name, type_, value in zip(
            operation.arguments, operation.types, call.values, strict=False
        ):
            try:
                if type(value) is not _Long:
                    value = _shown(type_, call.codec_of(type_).decode(value), name in secrets)
                shown[name] = value
            except Exception:  # the class was edited; constructors may raise anything
                shown[name] = "(unknown type)"
        return shown


def _kept(value: Any) -> Any:
    size = len(encode(value))
    if size <= _KEPT_BYTES:
        return value
    return value[: _SHOWN_CHARACTERS + 1] if type(value) is str else _Long(f"({size} bytes)")
