"""Names the place of a value that cannot be encoded, as in `Order.lines[2].price`.

Each codec adds its field or index to the path while the error passes through it, so a valid value
costs nothing.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, NamedTuple

IS_REPLAYING = ContextVar("is_replaying", default=False)
"""True while the node replays the calls in a log of `machine NAME/1`.

Such a call has to store the same data, and give the same answer or error message, as it did then.
"""

_LONGEST_PATH = 200


class Place(NamedTuple):
    """A field of a class, as the message about a wrong value names it."""

    owner: str
    name: str
    is_hidden: bool
    """Whether the path in the message ends at this field, because the keys within it are secret."""


def at_item(error: TypeError, key: Any) -> None:
    """Note in an error the index or key of the wrong item; `at_field` adds it to the message."""
    vars(error)["_path"] = f"[{key!r:.40}]{vars(error).get('_path', '')}"


def at_field(error: TypeError, place: Place) -> None:
    """Prefix an error's message with the field at `place`, and the path noted within that field.

    While `IS_REPLAYING` is set, the message stays as it is.
    """
    if IS_REPLAYING.get():
        return
    notes = vars(error)
    text = notes.setdefault("_text", str(error))
    notes["_path"] = path = f".{place.name}{'' if place.is_hidden else notes.get('_path', '')}"
    if len(path) > _LONGEST_PATH:
        path = f"{path[: _LONGEST_PATH // 2]} ... {path[-_LONGEST_PATH // 2 :]}"
    error.args = (f"{place.owner}{path}: {text}",)
