"""The settings that statements run with, whatever the role, database or server has."""

from __future__ import annotations

_PLANNING = {
    "search_path": "pg_catalog, pg_temp",
    "row_security": "off",  # a policy then causes an error, instead of silently hiding rows
    # A plan that was cached while a table was small would go on scanning all of it.
    "enable_seqscan": "off",
    "enable_indexscan": "on",
    "jit": "off",
}
_RUNNING = {
    "client_min_messages": "warning",
    "default_table_access_method": "heap",
    "lock_timeout": "0",
}

OF_FUNCTIONS = " ".join(f"SET {name} = {value}" for name, value in _PLANNING.items())
"""The planning settings, as clauses of `CREATE FUNCTION`."""
HEARD = "(SELECT set_config('client_min_messages', 'warning', true) <> '')"
"""An SQL condition that is always true, and makes the server send its warnings to the node.

The log's statements include it, because only a warning tells that the standbys may lack a commit.
The setting lasts for the transaction, so it holds through a pooler, and with the SQL functions of
any release.
"""
SYNCED = """(SELECT set_config('synchronous_commit', CASE
    WHEN current_setting('synchronous_commit') = 'remote_apply' THEN 'remote_apply' ELSE 'on'
    END, true) <> '')"""
"""A condition that sets `synchronous_commit` to at least `on` for the transaction.

It runs before the SQL function `verify`, which refuses a level that could lose a commit.
"""
FSYNC_OFF_ALLOWED = "set_config('dengine_sm.allow_fsync_off', 'on', true)"
"""An SQL expression that tells the SQL function `verify` to accept `fsync = off`.

It lasts for one transaction, and is sent only by a node with the option `allow_fsync_off`.
"""


def for_session(version: int) -> str:
    """Return the statements that prepare a direct connection to a server of a major version."""
    settings = {
        # An append has to see what was committed while it waited for its lock.
        "default_transaction_isolation": "'read committed'",
        "idle_in_transaction_session_timeout": "0",
    }
    if version >= 14:
        settings["idle_session_timeout"] = "0"
    return _statements("SET", version, settings)


def for_transaction(version: int) -> str:
    """Return the statements that begin a transaction, and set the settings for it alone.

    This is for connections through a pooler, whose sessions other clients use afterwards.
    """
    # A node that freezes before its COMMIT must not keep the lock from the others.
    settings = {"idle_in_transaction_session_timeout": "'5s'"}
    return "BEGIN ISOLATION LEVEL READ COMMITTED; " + _statements("SET LOCAL", version, settings)


def _statements(verb: str, version: int, more: dict[str, str]) -> str:
    # This timeout is turned off first, or it could cancel the statements after it.
    settings = {"statement_timeout": "0"}
    if version >= 17:
        settings["transaction_timeout"] = "0"
    settings |= _RUNNING | _PLANNING | more
    return "; ".join(f"{verb} {name} = {value}" for name, value in settings.items())
