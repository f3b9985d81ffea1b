"""Gives a table in PostgreSQL the grants of the tables that it replaces."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dengine_sm._base.text.sql_names import quoted
from dengine_sm._mirror.database import Database

_GRANTS = """SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
        privilege_type, name, is_grantable
    FROM pg_class c, LATERAL (
        SELECT '' AS name, c.relacl AS acl
        UNION ALL SELECT attname::text, attacl FROM pg_attribute
        WHERE attrelid = c.oid AND NOT attisdropped
    ) AS acls, aclexplode(acl)
    WHERE c.oid = to_regclass($1) AND grantee != c.relowner"""
_HAS_ROW_SECURITY = "SELECT 1 FROM pg_class WHERE oid = to_regclass($1) AND relrowsecurity"


class _Grant(NamedTuple):
    role: str
    """The role's name, quoted as a statement needs it."""
    privilege: str
    column: str
    """The column that the grant is limited to; empty for the whole table."""
    is_grantable: bool


def inherit(database: Database, table: str, sources: Sequence[str]) -> None:
    """Replace the grants of a table with those that all `sources` have, which may include itself.

    If a source has row security, the table gets it too, without a policy. So it shows no row until
    the user has written the policies for its columns.
    """
    name = database.qualified(table)
    of_sources = [_grants_on(database, source) for source in sources]
    for role in {grant.role for grant in _grants_on(database, table)}:
        database.run(f"REVOKE ALL ON {name} FROM {role} CASCADE")

    columns = {"", *database.columns(table)}
    for grant in sorted(set().union(*of_sources)):
        if grant.column in columns and all(_covers(grants, grant) for grants in of_sources):
            limit = f"({quoted(grant.column)})" if grant.column else ""
            option = "WITH GRANT OPTION" if grant.is_grantable else ""
            database.run(f"GRANT {grant.privilege} {limit} ON {name} TO {grant.role} {option}")

    if any(database.run(_HAS_ROW_SECURITY, database.qualified(source)) for source in sources):
        with database.altering(table):
            database.run(f"ALTER TABLE {name} ENABLE ROW LEVEL SECURITY")


def _grants_on(database: Database, table: str) -> set[_Grant]:
    return {_Grant(*row) for row in database.run(_GRANTS, database.qualified(table))}


def _covers(grants: set[_Grant], wanted: _Grant) -> bool:
    return any(
        (grant.role, grant.privilege) == (wanted.role, wanted.privilege)
        and grant.column in ("", wanted.column)
        and grant.is_grantable >= wanted.is_grantable
        for grant in grants
    )
