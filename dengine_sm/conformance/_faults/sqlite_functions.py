"""Replaces SQLite's clock and random functions with ones that report their calls.

SQLite calls a replaced function wherever it is named, also in a `DEFAULT`, a trigger or a view.
"""

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any
from weakref import WeakValueDictionary

_TIME_VALUES = dict.fromkeys(["date", "time", "datetime", "julianday", "unixepoch"], slice(1))
"""Maps each date function of SQLite to the slice of its arguments that are times. A call without
such an argument reads the clock.
"""
_TIME_VALUES |= {"strftime": slice(1, 2), "timediff": slice(2)}
_KEYWORDS = "current_date", "current_time", "current_timestamp"
_NAMES = {*_TIME_VALUES, *_KEYWORDS, "random", "randomblob"}
_REPLACED: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""Marks the connections whose functions are replaced, by their ids.

Each value is a function that its connection owns, so the entry is freed with the connection.
"""
_plain_connection = cache(partial(sqlite3.connect, ":memory:", check_same_thread=False))


def replace_functions(db: sqlite3.Connection, notice: Callable[[str], None]) -> None:
    """Make a connection report each nondeterministic call to `notice`.

    Only built-in functions are replaced. Those that the connection's user has defined stay.
    """
    if id(db) not in _REPLACED:
        with suppress(sqlite3.Error):  # it is closed, or belongs to another thread
            rows = sqlite3.Cursor(db).execute("PRAGMA function_list").fetchall()
            # Ignore `PRAGMA trusted_schema` from now on. If it were turned off, SQLite would refuse
            # to call the Python replacements from a `DEFAULT`, a trigger or a view.
            db.set_authorizer(
                lambda _, name, *__: (
                    sqlite3.SQLITE_IGNORE if name == "trusted_schema" else sqlite3.SQLITE_OK
                )
            )
            _REPLACED[id(db)] = mark = partial(int)
            db.create_function("dengine_sm_mark", 0, mark)
            for name in _NAMES - {name for name, is_built_in, *_ in rows if not is_built_in}:
                call = partial(_call, name, notice)
                # An index or a generated column accepts only deterministic functions.
                db.create_function(name, -1, call, deterministic=name in _TIME_VALUES)


def _call(name: str, notice: Callable[[str], None], *args: object) -> Any:
    times = {repr(value).lower().lstrip("b") for value in args[_TIME_VALUES.get(name, slice(0))]}
    if (now := times & {"'now'", "'subsec'", "'subsecond'"}) or not times:
        notice(name.upper() if name in _KEYWORDS else f"{name}({', '.join(now)})")
    sql = f"SELECT [{name}]({','.join('?' * len(args))})"
    return _plain_connection().execute(sql, args).fetchone()[0]
