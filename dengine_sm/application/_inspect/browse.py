"""Shows an application's state as JSON's data: its fields, recent calls and tasks.

Containers are opened without loans, which would keep every mutable value that was read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application._containers.containers import StateDict, StateList, StateSet
from dengine_sm.application._containers.table import Table
from dengine_sm.application._json.text import dumps
from dengine_sm.application._json.writing import json_of, stored_json_of
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.tasks import Tasks, stored_call
from dengine_sm.application._runtime import calls
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._types.scalars import EPOCH
from dengine_sm.application.failures import Rejected
from dengine_sm.storage._rows import STATE

Json: TypeAlias = dict[str, Any]
Items: TypeAlias = tuple[list[tuple[Any, Any]], str | None]
"""Keys and values, and the cursor of the next page."""

PAGE_ITEMS = 20
RECENT_CALLS = 50
_SHOWN_CHARACTERS = 500
_KEPT_BYTES = 2048
"""Of an argument of a recent call."""
_MOST_POSITIONS = 10_000
"""That one page of a dict looks at."""


def _shown(value: Any) -> str:
    """Return a value as JSON text, cut; JavaScript would round large numbers."""
    try:
        return _cut(dumps(json_of(value)))
    except (TypeError, ValueError, RecursionError) as exc:
        return _cut(f"(cannot be shown: {exc})")


def _cut(text: str) -> str:
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"


# Fields


def _container(scope: Scope, name: str) -> Any:
    return scope.binding.container(name, scope.rows)


def fields(scope: Scope) -> list[Json]:
    """Describe each field, with the size of a container or else its value."""
    described: list[Json] = []
    for name, field in scope.binding.cls.fields.items():
        types = ", ".join(map(str, field.types))
        if field.container is None:
            described.append({"name": name, "type": types, "value": _shown(scope.read(name))})
        else:
            kind, size = field.container.__name__, len(_container(scope, name))
            described.append({"name": name, "type": f"{kind}[{types}]", "size": size})
    return described


def page(scope: Scope, name: str, after: str) -> Json:
    """Return some items of a container, in a time that does not depend on its size.

    Raises:
        Rejected: no container has the name, or `after` is no cursor.
    """
    field = scope.binding.cls.fields.get(name)
    if field is None or field.container is None:
        raise Rejected(f"expected the name of a table, dict, set or list, observed {name!r:.80}")
    held = _container(scope, name)
    if isinstance(held, Table):
        found = held.range().page(PAGE_ITEMS, after)
        items, cursor = found.items, found.cursor
    elif isinstance(held, StateList):
        items, cursor = _list_page(held, _position(after))
    elif isinstance(held, StateSet):
        items, cursor = _dict_page(held._items, _position(after))  # type: ignore[arg-type]  # stored
        return {"items": [{"value": _shown(key)} for key, _ in items], "cursor": cursor}
    else:
        items, cursor = _dict_page(held, _position(after))
    return {"items": [{"key": _shown(k), "value": _shown(v)} for k, v in items], "cursor": cursor}


def _position(cursor: str) -> int:
    if cursor and not (cursor.isascii() and cursor.isdecimal() and len(cursor) < 19):
        raise Rejected(f"expected the cursor of a page, observed {cursor!r:.80}")
    return int(cursor or 0)


def _list_page(held: StateList[Any], start: int) -> Items:
    stop = start + PAGE_ITEMS
    return [*enumerate(held[start:stop], start)], str(stop) if stop < len(held) else None


def _dict_page(held: StateDict[Any, Any], start: int) -> Items:
    items, resume = held._page(start, _MOST_POSITIONS, PAGE_ITEMS)
    return items, None if resume is None else str(resume)


def dump(scope: Scope, prefix: str = "") -> Iterator[bytes]:
    """Yield a line about the state, then one for each item of the fields with a prefix."""
    cls = scope.binding.cls
    chosen = {name: one for name, one in cls.fields.items() if name.startswith(prefix)}
    sizes = {name: len(_container(scope, name)) if chosen[name].container else 1 for name in chosen}
    index = Progress.unpack(scope.rows.get(STATE)).index
    yield _line(machine=cls.data_name, version=cls.version, last_applied=index, fields=sizes)
    for name, field in chosen.items():
        if field.container is None:
            yield _line(field=name, value=stored_json_of(scope.read(name)))
        elif field.container is set:
            yield from (
                _line(field=name, value=stored_json_of(one)) for one in _container(scope, name)
            )
        else:
            held = _container(scope, name)
            for key, value in held.items() if field.has_keys else enumerate(held):
                yield _line(field=name, key=stored_json_of(key), value=stored_json_of(value))


def _line(**members: Any) -> bytes:
    return dumps(members).encode() + b"\n"


# Tasks


def tasks(scope: Scope, after: str) -> Json:
    """Return the number of tasks and a page of them, the failing ones first.

    Raises:
        Rejected: `after` is no cursor.
    """
    stored = Tasks(scope.rows)
    rows, cursor = stored.page(PAGE_ITEMS, after)
    signatures = stored.signatures()
    counts = {"pending": len(stored.new) + len(stored.failing), "failing": len(stored.failing)}
    return counts | {"items": [_task(row, signatures) for _, row in rows], "cursor": cursor}


def _task(stored: list[Any], signatures: list[list[Any]]) -> Json:
    id, _, name, values, failures, error = stored
    try:
        arguments = {k: _shown(v) for k, v in stored_call(stored, signatures)[1].items()}
    except Exception:  # the function has changed or is gone, which its error will say
        arguments = dict.fromkeys(values, "(unknown type)")
    failed = {"failures": failures, "error": _cut(error)}
    return {"id": id, "name": name, "arguments": arguments, **failed}


# Recent calls


class _Long(str):
    """Stands for an argument that is not kept."""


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
            if any(type(one) is bytes and one.startswith(calls.ERASE) for one in commands):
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
        except TypeError:  # of a version that this program lacks
            return {}
        shown = {}
        for name, type_, value in zip(
            operation.arguments, operation.types, call.values, strict=False
        ):
            try:
                is_kept = type(value) is not _Long
                shown[name] = _shown(call.codec_of(type_).decode(value)) if is_kept else value
            except Exception:  # the class was edited; constructors may raise anything
                shown[name] = "(unknown type)"
        return shown


def _kept(value: Any) -> Any:
    size = len(encode(value))
    if size <= _KEPT_BYTES:
        return value
    return value[: _SHOWN_CHARACTERS + 1] if type(value) is str else _Long(f"({size} bytes)")
