"""Erases deleted values from the files of PostgreSQL: those of tables, and then of statistics.

Erasing the statistics can take days, while it waits for a replication slot or a superuser. The
line in `_mirror.warning` then names the transaction or file that it waits for. A restarted mirror
continues from that line, and rewrites no table again.
"""

import re
from collections.abc import Iterator, Sequence

from dengine_sm._base.text.sql_names import quoted
from dengine_sm._mirror.database import BusyError, Database, RefusedError
from dengine_sm._mirror.warning import Topic, Warnings

_STATISTICS = "pg_statistic, pg_statistic_ext_data"
_STATISTICS_FILE = "SELECT pg_relation_filenode('pg_statistic')::text"
_HAS_STATISTICS = """SELECT 1 FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = to_regclass($1) AND (relrowsecurity
        OR EXISTS (SELECT FROM pg_stats WHERE (schemaname, tablename) = (nspname, relname)))"""
_IS_OWNER = """SELECT 1 FROM pg_database
    WHERE datname = current_database() AND pg_has_role(datdba, 'USAGE')"""
# A running vacuum has an old snapshot too, but it is ignored, since no deleted row is kept for it.
_OLDER_TRANSACTIONS = """SELECT 'the transaction of process ' || pid FROM pg_stat_activity
    WHERE pid != pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    AND (age(backend_xid) > age($1::xid)
        OR coalesce(datname = current_database(), true) AND age(backend_xmin) > age($1::xid))
    UNION SELECT 'the replication slot ' || slot_name FROM pg_replication_slots
    WHERE age(xmin) > age($1::xid)
    UNION SELECT 'the prepared transaction ' || gid FROM pg_prepared_xacts
    WHERE age(transaction) > age($1::xid)"""
# The age of `$1` is negative after a restore to another server, where that id is in the future.
_OLDER_SLOTS = """SELECT 'the replication slot ' || slot_name FROM pg_replication_slots
    WHERE age(catalog_xmin) > age($1::xid) AND age($1::xid) >= 0 ORDER BY 1"""


def erase(database: Database, tables: Sequence[str], warnings: Warnings) -> Iterator[str]:
    """Remove deleted values from the tables' files, and then begin to erase the old statistics.

    Whenever this has to wait, it yields what it waits for.
    """
    for table in tables:
        while reason := _analyze(database, table):
            yield reason

    # A rewritten table still has each deleted row that an older transaction could see.
    with database.transaction():
        [(newest,)] = database.run("SELECT pg_current_xact_id()::xid::text")
    while older := database.run(_OLDER_TRANSACTIONS, newest):
        yield ", ".join(sorted(name for (name,) in older))

    remaining = [*tables]
    while remaining:
        try:
            _rewrite_table(database, remaining[-1])
            remaining.pop()
        except BusyError as exc:
            yield str(exc)

    _await_slots(database, warnings, newest)


def _analyze(database: Database, table: str) -> str:
    """Compute a table's statistics anew, because the old ones may hold deleted values.

    Return an empty text, or else what the mirror has to wait for.
    """
    name = database.qualified(table)
    if table not in database.tables():  # The user has dropped it meanwhile.
        return ""

    # ANALYZE keeps the old statistics if it finds no row, so an empty table gets a blank row.
    try:
        with database.transaction():
            database.run(f"ANALYZE {name}")
            is_empty = not database.run(f"SELECT 1 FROM {name} LIMIT 1")
            if is_empty and database.run(_HAS_STATISTICS, name):
                database.run(f"INSERT INTO {name} (_id) VALUES (''); ANALYZE {name}")
                if not database.run(f"DELETE FROM {name} RETURNING 1"):
                    raise RefusedError("a trigger has skipped the row")
    except RefusedError:
        return f"a row in {table!r}, or for your triggers and constraints to accept a row of NULLs"
    return ""


def _rewrite_table(database: Database, table: str) -> None:
    if key := database.tables().get(table):  # The user may have dropped the table meanwhile.
        # CLUSTER does the work of VACUUM FULL, but may run in a transaction.
        with database.transaction(), database.altering(table):
            database.run(f"CLUSTER {database.qualified(table)} USING {quoted(key)}")


def continue_with_statistics(database: Database, warnings: Warnings) -> None:
    """Continue to erase old statistics, if a warning says that this is unfinished."""
    if transaction := re.search(r"transaction (\d+)", warnings.get(Topic.SLOT)):
        _await_slots(database, warnings, transaction[1])
    elif file := re.search(r"file (\d+)", warnings.get(Topic.STATISTICS)):
        _rewrite_statistics(database, warnings, file[1])


def _await_slots(database: Database, warnings: Warnings, transaction: str) -> None:
    """Rewrite the files of the statistics, or warn that a replication slot is in the way.

    A logical slot keeps the old rows of the statistics until it has passed `transaction`.
    """
    if slots := ", ".join(name for (name,) in database.run(_OLDER_SLOTS, transaction)):
        text = f"erasing old statistics waits for {slots} to pass transaction {transaction}"
        warnings.set(Topic.SLOT, f"{text}; run its consumer, or drop it")
        return

    [(file,)] = database.run(_STATISTICS_FILE)
    _rewrite_statistics(database, warnings, file)
    warnings.set(Topic.SLOT, "")


def _rewrite_statistics(database: Database, warnings: Warnings, file: str) -> None:
    if database.run(_IS_OWNER):
        database.run(f"VACUUM (FULL, SKIP_LOCKED) {_STATISTICS}")

    remains = database.run(_STATISTICS_FILE) == [(file,)]
    text = f"old statistics remain in file {file}; as a superuser, run VACUUM FULL {_STATISTICS}"
    warnings.set(Topic.STATISTICS, text if remains else "")
