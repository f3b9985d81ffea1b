"""Shows the fields of an application as JSON, a page at a time.

Containers are opened without an identity map, which would keep every mutable value that was read.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from dengine_sm.application._containers.containers import StateDict, StateList, StateSet
from dengine_sm.application._containers.table import Table
from dengine_sm.application._json.text import dumps
from dengine_sm.application._json.writing import json_of
from dengine_sm.application._model.scope import Scope
from dengine_sm.application.failures import Rejected

Json: TypeAlias = dict[str, Any]
Items: TypeAlias = tuple[list[tuple[Any, Any]], str | None]
"""Keys and values, and the cursor of the next page."""

PAGE_ITEMS = 20
_SHOWN_CHARACTERS = 500
_MOST_POSITIONS = 10_000
"""One page of a dict looks at no more positions than this."""


def _shown(value: Any) -> str:
    """Return a value as JSON text, cut; JavaScript would round large numbers."""
    try:
        return _cut(dumps(json_of(value)))
    except (TypeError, ValueError, RecursionError) as exc:
        return _cut(f"(cannot be shown: {exc})")


def _cut(text: str) -> str:
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"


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
