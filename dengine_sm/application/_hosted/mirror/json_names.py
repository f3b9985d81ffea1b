"""Finds the user's objects that read the removed field of a nested record, and so get NULL.

No database knows that an object depends on a name within JSON, so its definition is searched.
"""

import re
from collections.abc import Mapping

from dengine_sm.application._hosted.mirror.database import Database, mentions
from dengine_sm.application._model.stored_schema import earlier_schemas_in
from dengine_sm.application._types.shapes import RecordShape, Shape, parse_shape
from dengine_sm.storage._rows import Rows

_TEXT = re.compile(r"""([>\[]?)\s*'((?:[^']|'')*)'""")
"""Matches a text in SQL, and the end of an operator such as `->>` before it."""


def removed_names(rows: Rows, field: str, part: str | None, shape: Shape) -> set[str]:
    """Return the names that the JSON of a column has lost within the present version.

    Args:
        rows: the state.
        field: the stored name of the machine's field.
        part: the field of its records that the column has; None if that has whole values.
        shape: the present shape of the column.
    """
    earlier: set[str] = set()
    for schema, _ in earlier_schemas_in(rows):
        if entry := schema["fields"].get(field):
            values = parse_shape(entry["types"][-1])
            parts = values.fields if isinstance(values, RecordShape) else {}
            if column := parts.get(part) if part else values:
                earlier |= _names_in(column)
    return earlier - _names_in(shape)


def _names_in(shape: Shape) -> set[str]:
    records = [one for one in shape.reachable() if isinstance(one, RecordShape)]
    return {name for one in records for name in one.fields}


def readers(database: Database, table: str, names: Mapping[str, set[str]]) -> dict[str, str]:
    """Name the objects that read each `table.column.name`, given the names of each column."""
    definitions = database.definitions(table) if any(names.values()) else {}
    found = {}
    for column, removed in names.items():
        paths = {one: _paths_in(sql) for one, sql in definitions.items() if mentions(sql, column)}
        for name in removed:
            if users := sorted(one for one in paths if mentions(paths[one], name)):
                found[f"{table}.{column}.{name}"] = ", ".join(users)
    return found


def _paths_in(sql: str) -> str:
    texts = _TEXT.findall(sql)
    return " ".join(text for before, text in texts if before or text.startswith(("$", "{")))
