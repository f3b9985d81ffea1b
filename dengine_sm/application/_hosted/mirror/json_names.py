"""Finds the user's objects that read the removed field of a nested record, and so get NULL.

No database knows that an object depends on a name within JSON, so its definition is searched.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from dengine_sm.application._hosted.mirror.database import Database, mentions
from dengine_sm.application._model.stored_schema import earlier_schemas_in
from dengine_sm.application._types.shapes import RecordShape, Shape, parse_shape
from dengine_sm.storage._rows import Rows

_TOKEN = re.compile(r"""--.*|/\*(?s:.*?)\*/|(\w+)|([>\[]?)\s*'((?:[^']|'')*)'""")
"""Matches a comment, a word, or a text with the end of an operator such as `->>` before it."""


def removed_names(rows: Rows, field: str, part: str | None, shape: Shape) -> set[str]:
    """Return the names that the JSON of a column has lost within the present version.

    Args:
        rows: the state.
        field: the stored name of the machine's field.
        part: the record field that the column holds; None if the column holds whole values.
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
    records = [nested for nested in shape.reachable() if isinstance(nested, RecordShape)]
    return {name for record in records for name in record.fields}


def readers(database: Database, table: str, names: Mapping[str, set[str]]) -> dict[str, str]:
    """Map each `table.column.name` to the objects that read it, given the names of each column."""
    definitions = database.definitions(table) if any(names.values()) else {}
    users: dict[str, set[str]] = defaultdict(set)
    for user, sql in definitions.items():
        for column, path in _paths_in(sql, names):
            for name in filter(partial(mentions, path), names[column]):
                users[f"{table}.{column}.{name}"].add(user)
    return {place: ", ".join(sorted(objects)) for place, objects in users.items()}


def _paths_in(sql: str, columns: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each text in `sql` that may be a path into JSON, with the column that it may read.

    That is the column just before the text, or else each of the `columns` that `sql` mentions.
    """
    used = {column.lower(): column for column in columns if mentions(sql, column)}
    last_word = ""
    for word, operator, text in _TOKEN.findall(sql):
        last_word = word.lower() or last_word
        if operator or text.startswith(("$", "{")):
            for column in [used[last_word]] if last_word in used else used.values():
                yield column, text
