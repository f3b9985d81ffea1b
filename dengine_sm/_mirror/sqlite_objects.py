"""Finds the user's views, indexes and triggers that depend on a table or column in SQLite.

SQLite does not record such dependencies.
"""

from collections import Counter
from contextlib import suppress
from uuid import uuid4

from dengine_sm._base.text.sql_names import quoted
from dengine_sm._mirror.database import Database, mentions
from dengine_sm.errors import ConfigError

_PROBE = "_mirror_probe"
_OBJECTS = """SELECT type || ' ' || name, sql FROM sqlite_master
    WHERE type != 'table' AND sql NOT NULL"""
_VIEWS = "SELECT name FROM sqlite_master WHERE type = 'view'"


def dependents(database: Database, table: str, column: str = "") -> list[str]:
    """Name the objects that need a table or column, by renaming it and seeing which ones change.

    The caller must undo the renaming.
    """
    views = [name for (name,) in database.run(_VIEWS)] if column else []
    before = {view: _texts_in(database, view) for view in views}

    try:
        database.run(f"ALTER TABLE {quoted(table)} RENAME {column and quoted(column)} TO {_PROBE}")
        names = {name for name, sql in database.run(_OBJECTS) if _PROBE in sql}
        # If a view gets the column through `SELECT *` and names it in double quotes, SQLite does
        # not rename it there, but now reads the name as a string. So look for new strings.
        names |= {f"view {view}" for view in views if _texts_in(database, view) - before[view]}
        if column and database.tables()[table].count(_PROBE) > 1:
            names.add("a generated column")
        return [*names]
    except ConfigError as exc:
        # A view is broken, or the new name has broken it. Search the SQL for the name instead.
        reached = definitions(database, table)
        suspects = {name for name, sql in reached.items() if mentions(sql, column or table)}
        broken_views = {f"view {view}" for view in views if f"error in view {view}:" in str(exc)}
        return [*suspects | broken_views] if suspects else []


def _texts_in(database: Database, view: str) -> Counter[str]:
    """Count the string constants in a view, as SQLite has compiled it; none if it is broken."""
    # The unique SQL comment bypasses the statement cache. A cached EXPLAIN would not notice a
    # change of the schema.
    with suppress(ConfigError):
        steps = database.run(f"EXPLAIN SELECT * FROM {quoted(view)} -- {uuid4()}")
        return Counter(text for _, opcode, _, _, _, text, *_ in steps if opcode == "String8")
    return Counter()


def definitions(database: Database, table: str) -> dict[str, str]:
    """Return the SQL of the objects that mention a table, directly or through other objects."""
    others = dict(database.run(_OBJECTS))
    sql_by_name = {}
    reached = [table]
    for used in reached:
        for name in [name for name, sql in others.items() if mentions(sql, used)]:
            sql_by_name[name] = others.pop(name)
            reached.append(name.partition(" ")[2])
    return sql_by_name
