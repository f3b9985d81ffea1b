"""Finds the user's objects that need a table or column, which SQLite does not record."""

from collections import Counter
from contextlib import suppress
from uuid import uuid4

from dengine_sm._base.sql_names import quoted
from dengine_sm.application._hosted.mirror.database import Database, mentions
from dengine_sm.errors import ConfigError

_PROBE = "_mirror_probe"
_OBJECTS = """SELECT type || ' ' || name, sql FROM sqlite_master
    WHERE type != 'table' AND sql NOT NULL"""
_VIEWS = "SELECT name FROM sqlite_master WHERE type = 'view'"


def dependents(database: Database, table: str, column: str = "") -> list[str]:
    """Rename a table or column, and name the objects that change; the caller undoes that."""
    views = [name for (name,) in database.run(_VIEWS)] if column else []
    before = {view: _texts_in(database, view) for view in views}

    try:
        database.run(f"ALTER TABLE {quoted(table)} RENAME {column and quoted(column)} TO {_PROBE}")
        found = {name for name, sql in database.run(_OBJECTS) if _PROBE in sql}
        # A quoted name that comes through `SELECT *` is not renamed, and turns into a text.
        found |= {f"view {one}" for one in views if _texts_in(database, one) - before[one]}
        if column and database.tables()[table].count(_PROBE) > 1:
            found.add("a generated column")
        return [*found]
    except ConfigError as exc:
        # A view is broken, or the new name has broken it. Then the words decide.
        reached = definitions(database, table)
        suspects = {name for name, sql in reached.items() if mentions(sql, column or table)}
        broken = {f"view {one}" for one in views if f"error in view {one}:" in str(exc)}
        return [*suspects | broken] if suspects else []


def _texts_in(database: Database, view: str) -> Counter[str]:
    """Count the constant texts in a view, as SQLite has compiled it."""
    # The comment avoids the cache, whose EXPLAIN would not notice a change of the schema.
    with suppress(ConfigError):
        steps = database.run(f"EXPLAIN SELECT * FROM {quoted(view)} -- {uuid4()}")
        return Counter(text for _, opcode, _, _, _, text, *_ in steps if opcode == "String8")
    return Counter()


def definitions(database: Database, table: str) -> dict[str, str]:
    """Return the SQL of the objects that mention a table, or mention one of those."""
    others = dict(database.run(_OBJECTS))
    found = {}
    reached = [table]
    for used in reached:
        for name in [name for name, sql in others.items() if mentions(sql, used)]:
            found[name] = others.pop(name)
            reached.append(name.partition(" ")[2])
    return found
