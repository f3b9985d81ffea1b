"""Runs the query of a four-method machine in its caller's thread, for `local_queries=True`.

A `sqlite3` connection works only in the thread that has opened it, unless it was opened with
`check_same_thread=False`. A machine that has such a *bound* connection gets no local queries.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from dengine_sm._adapters.simple.runner import Runner
from dengine_sm.errors import ConfigError, QueryError

_SQLITE_SAYS = "SQLite objects created in a thread"


class LocalQueries:
    """Answers the queries of one machine in their callers' threads.

    Args:
        handle_query: the bound method `handle_query` of the machine's `Adapter`.
    """

    def __init__(self, handle_query: Any) -> None:
        self._runner: Runner = handle_query.__self__.runner
        self.answer: Callable[[bytes, float], bytes | None]
        self.answer = partial(self._runner.thread.call_as_guest, self._answer)
        """Takes a query and a deadline in `time.monotonic` seconds, and returns the answer. The
        result is None if the machine is busy until the deadline. It raises `ConfigError` if the
        machine has a connection that works only in one thread.
        """

    def refuse_bound(self) -> None:
        """Raise `ConfigError` if the machine has a `sqlite3` connection that needs its own thread.

        This tries each connection, so the caller must not be the machine's own thread.
        """
        if names := _bound_among(_connections_among(self._runner.attributes())):
            raise _refusal(self._runner, names[0])

    def _answer(self, query: bytes) -> bytes:
        # Each query checks anew, because `apply` or `load` may have opened a connection.
        runner = self._runner
        before = runner.attributes()
        known = _connections_among(before) if "sqlite3" in sys.modules else {}
        if known and (names := _bound_among(known)):
            raise _refusal(runner, names[0])

        try:
            return runner.answer(query)
        except QueryError as exc:
            if _SQLITE_SAYS in str(exc):  # the connection is inside another object
                raise _refusal(runner, "query") from exc.__cause__
            raise
        finally:
            if (
                "sqlite3" in sys.modules
                and (after := _connections_among(runner.attributes())) != known
            ):
                _undo_bound(runner, after, before)


def _undo_bound(runner: Runner, connections: dict[str, Any], before: dict[str, Any]) -> None:
    """Close the thread-bound `sqlite3` connections that a query has opened, and raise if any exist.

    A machine may open its connection at the first use. If that connection stayed bound to the
    thread of the query's caller, the next `apply` would raise, and stop the node. So each such
    attribute is reset to its value in `before`, or deleted if it is new. The error is
    `ConfigError`.
    """
    names: list[str] = []
    other_thread = threading.Thread(target=lambda: names.extend(_bound_among(connections)))
    other_thread.start()
    other_thread.join()

    for name in names:
        connections[name].close()
        if name in before:
            setattr(runner.machine(), name, before[name])
        else:
            delattr(runner.machine(), name)

    if names:
        raise _refusal(runner, names[0])


def _connections_among(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the connection of each attribute that is a connection or a cursor."""
    connections = {}
    sqlite3: Any = sys.modules.get("sqlite3")
    if hasattr(sqlite3, "Cursor"):  # it has none yet while another thread imports it
        kinds = sqlite3.Connection, sqlite3.Cursor
        for name, value in attributes.items():
            if isinstance(value, kinds):
                connections[name] = value.connection if isinstance(value, sqlite3.Cursor) else value
    return connections


def _bound_among(connections: dict[str, Any]) -> list[str]:
    """Return the names of the connections that refuse the calling thread."""
    names = []
    for name, db in connections.items():
        try:
            # No attribute shows `check_same_thread`, so this calls a method, which checks it.
            db.getlimit(0)
        except db.ProgrammingError as exc:
            if _SQLITE_SAYS in str(exc):  # otherwise the connection is closed
                names.append(name)
    return names


def _refusal(runner: Runner, name: str) -> ConfigError:
    return ConfigError(
        f"local_queries: {runner.cls.__name__}.{name} uses a sqlite3 connection that works only in "
        "one thread; open it with check_same_thread=False, or remove local_queries=True"
    )
