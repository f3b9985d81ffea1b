"""The statements with which `export` and a mirror create and widen the table of a field.

`table` is a quoted name, which in PostgreSQL includes its schema. A column's name is not quoted.
"""

from collections.abc import Mapping

from dengine_sm._base.text.sql_names import quoted


def create_table(table: str, columns: Mapping[str, str]) -> str:
    """Return the statement that creates a table; `columns` has the type of each column."""
    declarations = [f"{quoted(name)} {type}" for name, type in columns.items()]
    return f"CREATE TABLE {table} ({', '.join(declarations)})"


def add_column(table: str, name: str, type: str) -> str:
    """Return the statement that adds a column to a table."""
    return f"ALTER TABLE {table} ADD COLUMN {quoted(name)} {type}"
