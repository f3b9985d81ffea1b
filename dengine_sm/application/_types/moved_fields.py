"""Remembers which record fields were removed or filled by migrations.

The converter of a new version counts as a migration that replaces whole records.

These facts cannot be kept in a `Type`, because each annotation that names a record's class gets a
`Type` of its own. Nor can they be kept in the machine, because tasks need them too, and a task
belongs to no machine. So they are kept in `MOVED`, keyed by the record's class. They are added when
the machine's class is defined.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

import attrs

REMEDY = "read it with the new code, or give the parameter of a task or timer the old class"
TOMBSTONE_TEXT = "a migration has moved this field: use the new code"
TOMBSTONES = (TOMBSTONE_TEXT.encode(), [TOMBSTONE_TEXT.encode()], {"|": TOMBSTONE_TEXT.encode()})
"""The *tombstones*: values that a call's answer holds in place of a field that was migrated away.

There are three, so that one can be chosen which the field's old type refuses. A caller whose class
still has the field then fails, instead of using the field's default. Any other caller ignores the
tombstone.
"""


class MovedFieldError(TypeError):
    """A record's data and the code that reads it are from different sides of a migration."""


@attrs.frozen
class RemovedField:
    """A field that a migration has removed from a record."""

    migration: str
    tombstone: object
    json_keys: frozenset[str]
    is_of_replaced_record: bool
    """Whether the migration replaces whole records, so that `fills` names the place of the record
    and none of its fields.
    """


@attrs.frozen
class MovedFields:
    """What migrations have done to one class of records, by the stored names of its fields."""

    removed: dict[str, RemovedField] = attrs.field(factory=dict)
    filled: dict[str, list[str]] = attrs.field(factory=dict)
    """The names of the migrations that fill each field."""


MOVED: WeakKeyDictionary[type, MovedFields] = WeakKeyDictionary()
_NOTHING = MovedFields()


def moved_in(cls: type) -> MovedFields:
    """Return what migrations have done to a record's class; callers must not change the result."""
    return MOVED.get(cls, _NOTHING)


def is_tombstone(data: object) -> bool:
    """Tell whether the data of a field is a tombstone."""
    # Text is never compared with bytes, because `python -b` warns of that.
    inner = (
        data.get("|") if type(data) is dict else data[0] if type(data) is list and data else data
    )
    return type(inner) is bytes and data in TOMBSTONES


def from_before(record: str, field: str, migration: str) -> MovedFieldError:
    """Return the error for a record from before a migration, with no value for a filled field."""
    return MovedFieldError(
        f"this {record} is from before the migration {migration}, and has no value for {field}; "
        + REMEDY
    )
