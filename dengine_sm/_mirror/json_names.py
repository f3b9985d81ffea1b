"""Finds the user's views and other SQL objects that read a removed field from a JSON column.

A mirror stores a nested record as JSON. If a field of that record is removed, such an object gets
NULL. No database tracks a dependency on a name within JSON, so the object's SQL is searched.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from dengine_sm._mirror.database import Database, mentions
from dengine_sm.application._model.stored_schema import earlier_schemas_in
from dengine_sm.application._types.shapes import RecordShape, Shape, parse_shape
from dengine_sm.storage._rows import Rows

_TOKEN = re.compile(r"""--.*|/\*(?s:.*?)\*/|(\w+)|([>\[]?)\s*'((?:[^']|'')*)'""")
"""Matches one token of SQL: a comment, a word, or a string literal.

The groups are the word, any `>` or `[` before a literal (as in `->>'name'`), and the text of the
literal.
"""


def removed_names(rows: Rows, field: str, part: str | None, shape: Shape) -> set[str]:
    """Return the names of the nested fields that deploys have removed from a JSON column.

    Only the earlier schemas of the class's present version are considered.

    Args:
        rows: the state.
        field: the stored name of the machine's field.
        part: the record field that the column holds; None if the column holds whole values.
        shape: the stored description of the column's present type.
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
    """Find the user's SQL objects that read removed names from the JSON columns of `table`.

    `names` has the removed names of each column. The result maps each `table.column.name` that is
    still read to the names of the objects that read it, joined by commas.
    """
    definitions = database.definitions(table) if any(names.values()) else {}
    users: dict[str, set[str]] = defaultdict(set)
    for user, sql in definitions.items():
        for column, path in _paths_in(sql, names):
            for name in filter(partial(mentions, path), names[column]):
                users[f"{table}.{column}.{name}"].add(user)
    return {place: ", ".join(sorted(objects)) for place, objects in users.items()}


def _paths_in(sql: str, columns: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each string literal in `sql` that may be a path into JSON, as `(column, path)`.

    The column is the one just before the literal. If none of `columns` stands there, the literal is
    yielded once for each of the `columns` that `sql` mentions.
    """
    used = {column.lower(): column for column in columns if mentions(sql, column)}
    last_word = ""
    for word, operator, text in _TOKEN.findall(sql):
        last_word = word.lower() or last_word
        if operator or text.startswith(("$", "{")):
            for column in [used[last_word]] if last_word in used else used.values():
                yield column, text
