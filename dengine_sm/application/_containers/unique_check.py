"""Enforces the unique indexes of a `Table`.

An assignment is checked at once. A change in place is checked when the outermost call ends, so that
two rows can swap their values.
"""

from typing import Any

from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._containers.containers import Detached
from dengine_sm.application._containers.spans import END
from dengine_sm.application._containers.table_reader import index_entry, sort_key_in
from dengine_sm.application.failures import Rejected


class UniqueViolation(Rejected):
    """A unique index has another row with the same value; nothing was changed."""

    index: str
    """The fields of the index, with commas between them."""

    def __str__(self) -> str:
        return f"another row has the same {self.index}"


def require_free(table: Any, name: str, tree: Tree, fields: bytes, entry: bytes) -> None:
    """Raise `UniqueViolation` if a unique index has an entry for `fields` other than `entry`.

    `fields` is the sort key of the indexed values.
    """
    for other in tree.walk(fields, fields + END):
        if other != entry:
            # The command may have changed the other row in place, so that it no longer conflicts.
            # Note that row, so that `Table.__setitem__` saves it and tries again.
            if table._identity_map is not None:
                table._identity_map.note_indexed(table._key, sort_key_in(other))
            raise UniqueViolation(index=table._in_force[name].label)


def require_unique(table: Any, name: str, fields: bytes, sort: bytes) -> None:
    """Raise `UniqueViolation` if a changed row shares its value in a unique index with another.

    `fields` is the sort key of that value, and `sort` is the sort key of the row's key. This runs
    when the command ends. It passes if the row no longer has the value, or if an assignment to the
    field has replaced the whole table.
    """
    if not isinstance(table._rows, Detached) and (prefix := table._trees()[0].get(name)):
        entries = [*table._tree(prefix, {}).walk(fields, fields + END)]
        if len(entries) > 1 and index_entry(fields, sort) in entries:
            raise UniqueViolation(index=table._in_force[name].label)
